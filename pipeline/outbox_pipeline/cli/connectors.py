"""`outboxctl connectors ...`: register, inspect and control connectors on Kafka Connect."""

from __future__ import annotations

import os

import click

from outbox_connectors.errors import ExitCode
from outbox_pipeline.cli import Invocation, checked_url, output
from outbox_pipeline.cli.connect_target import (
    ConnectTarget,
    dry_run_option,
    each_shard,
    force_option,
    name_argument,
    pass_connect_target,
    status_document,
    wait_option,
)
from outbox_pipeline.cli.connectors_offsets import offsets
from outbox_pipeline.cli.connectors_register import register, validate
from outbox_pipeline.cli.options import yes_option
from outbox_pipeline.cli.output import CommandResult, Lines
from outbox_pipeline.connect import control, registration
from outbox_pipeline.connect.client import ConnectorStatus
from outbox_pipeline.connect.control import Target


@click.group()
@click.option(
    "--url",
    help="Override the address of Kafka Connect. $OUTBOX_CONNECT_URL is used if there is no definition file.",
)
@click.pass_context
def connectors(ctx: click.Context, url: str | None) -> None:
    """Register, inspect and control connectors on Kafka Connect.

    NAME defaults to the connector in the definition file. For a sharded pipeline, it defaults to all shard
    connectors. With --url or $OUTBOX_CONNECT_URL, no definition file is needed. The commands then use libpq's
    PG* variables to connect to PostgreSQL.
    """
    invocation = ctx.find_object(Invocation)
    assert invocation is not None  # created by the root group
    url = checked_url(url) or invocation.url
    if url is None and not invocation.file.exists():
        url = os.environ.get("OUTBOX_CONNECT_URL") or None
    ctx.obj = ConnectTarget(invocation, url)


connectors.add_command(offsets)
connectors.add_command(register)
connectors.add_command(validate)


@connectors.command("list")
@pass_connect_target
def list_(connect: ConnectTarget) -> CommandResult:
    """List every connector with its state, version and tasks."""
    with connect.open_client() as client:
        statuses = client.statuses()

    rows = []
    for connector in statuses:
        task_states = " ".join(task.state for task in connector.tasks)
        rows.append([connector.name, connector.state, task_states or "-", connector.version or "-"])
    table = output.table(rows, ["NAME", "STATE", "TASKS", "VERSION"])
    return CommandResult(
        [status_document(connector) for connector in statuses],
        table if statuses else [output.hint("no connectors")],
    )


@connectors.command()
@name_argument
@pass_connect_target
@each_shard
def status(connect: ConnectTarget, name: str | None) -> CommandResult:
    """Show a connector and its tasks.

    If the connector or a task has failed, shows the cause from the stack trace and exits with code 5.
    If the connector is not delivering events for another reason, exits with code 4.
    """
    with connect.open_target(name) as target:
        connector = target.status()

    lines, problem = _status_lines(connector), registration.explain(connector)
    if target.definition and target.definition.shard:  # one line for each shard
        tasks = [f"task {task.state} on {task.worker_id or 'no worker'}" for task in connector.tasks]
        lines = [f"{connector.name}: {', '.join(filter(None, (connector.state, *tasks, problem)))}"]

    if connector.failed:
        code = ExitCode.CRITICAL
    elif problem:
        code = ExitCode.WARNING
    else:
        code = ExitCode.OK
    return CommandResult(status_document(connector), lines, code)


@connectors.command()
@name_argument
@dry_run_option
@pass_connect_target
@each_shard
def pause(connect: ConnectTarget, name: str | None, dry_run: bool) -> CommandResult:
    """Pause a connector.

    The connector's replication connection stays open, and the slot keeps WAL.

    Pausing cannot lose rows, because the task keeps its position in memory.
    """
    with connect.open_target_to_change(name) as target:
        before = target.status()
        if not dry_run:
            target.client.pause(target.name)
        return _read_outcome(target, "pause", before, dry_run)


@connectors.command()
@name_argument
@dry_run_option
@force_option
@wait_option
@pass_connect_target
@each_shard
def resume(
    connect: ConnectTarget, name: str | None, dry_run: bool, force: bool, wait_seconds: float
) -> CommandResult:
    """Resume a paused or stopped connector.

    For a stopped connector, first compares the stored offset with the slot. The command is refused (exit code
    7) if the connector would fail or could lose events when it starts from that offset. Use --force to resume
    anyway.
    """
    with connect.open_target_to_change(name) as target:
        before = target.status()
        control.resume(target, before, dry_run=dry_run, force=force)
        return _read_outcome(target, "resume", before, dry_run, wait_seconds)


@connectors.command()
@name_argument
@dry_run_option
@force_option
@pass_connect_target
@each_shard
def stop(connect: ConnectTarget, name: str | None, dry_run: bool, force: bool) -> CommandResult:
    """Stop a connector and disconnect it from its slot.

    The slot continues to keep WAL. Offsets can be changed while the connector is stopped.

    The command is refused (exit code 7) if the connector could lose rows when it is started again. Use
    --force to stop it anyway.
    """
    with connect.open_target_to_change(name) as target:
        before = target.status()
        control.check_end(target, before, "stop", force=force)
        if not dry_run:
            target.client.stop(target.name)
        return _read_outcome(target, "stop", before, dry_run)


@connectors.command()
@name_argument
@click.option("--failed", is_flag=True, help="Restart only the connector or tasks that have FAILED.")
@dry_run_option
@force_option
@wait_option
@pass_connect_target
@each_shard
def restart(
    connect: ConnectTarget, name: str | None, failed: bool, dry_run: bool, force: bool, wait_seconds: float
) -> CommandResult:
    """Restart a connector and its task.

    The command is refused (exit code 7) if a restart could lose events, for example because the stored offset
    does not match the slot. An open transaction that has written to the outbox can also make a restart
    unsafe. Use --force to restart anyway.
    """
    with connect.open_target_to_change(name) as target:
        before = target.status()
        if control.restart(target, before, only_failed=failed, dry_run=dry_run, force=force):
            return _read_outcome(target, "restart", before, dry_run, wait_seconds)
    line = f"{before.name}: nothing has FAILED, so nothing was restarted"
    return CommandResult(_document("none", False, before, before), [line])


@connectors.command()
@name_argument
@dry_run_option
@force_option
@yes_option
@pass_connect_target
@each_shard
def delete(connect: ConnectTarget, name: str | None, dry_run: bool, force: bool, yes: bool) -> CommandResult:
    """Delete a connector. Its slot, offsets and topics remain.

    If you keep the slot, a new connector with the same name resumes where the deleted connector left off. If
    no connector will read the slot again, drop the slot, because an unused slot keeps WAL until the disk is
    full.

    To delete the stored offset as well, run `connectors stop` and `connectors offsets reset` before deleting
    the connector, because both commands require it to exist.
    """
    with connect.open_target_to_change(name) as target:
        before = target.status()
        slot = target.config().get("slot.name", "debezium")
        output.print_progress(
            f"{target.name}: slot {slot} remains and keeps WAL until you drop it; offsets and topics remain "
            "too. If you keep the slot, a new connector with the same name resumes where this one stops"
        )

        control.check_end(target, before, "delete", force=force)
        if not dry_run:
            connect.invocation.confirm(f"Delete connector {target.name}?", "connectors delete", yes=yes)
            target.client.delete(target.name)
        return _read_outcome(target, "delete", before, dry_run)


def _read_outcome(
    target: Target, action: str, before: ConnectorStatus, dry_run: bool, watch_seconds: float | None = None
) -> CommandResult:
    """Read the connector's status after `action`, and return the command's result.

    Pass `watch_seconds` for an action that starts the task. The task is then monitored for up to that long,
    and the exit code is 1 if the task or the connector has failed. A dry run does not query Kafka Connect.
    """
    if dry_run:
        line = f"{target.name}: would {action} (now {before.state})"
        return CommandResult(_document(action, dry_run, before, before), [line])

    if watch_seconds is not None:
        output.print_progress(f"{target.name}: watching its task for up to {watch_seconds:g} s")
        registration.watch_start(target.client, [target.name], watch_seconds)

    after = target.client.status(target.name)
    lines = _status_lines(after) if after else [f"{target.name}: deleted"]
    failed = watch_seconds is not None and after is not None and after.failed
    return CommandResult(
        _document(action, dry_run, before, after), lines, ExitCode.FAILED if failed else ExitCode.OK
    )


def _document(action: str, dry_run: bool, before: ConnectorStatus, after: ConnectorStatus | None) -> object:
    document = {"connector": before.name, "action": action, "dry_run": dry_run, "before": before.state}
    return {**document, "status": status_document(after) if after else None}


def _status_lines(status: ConnectorStatus) -> Lines:
    version = f" ({status.version})" if status.version else ""
    yield f"{status.name}{version}: {status.state} on {status.worker_id or 'no worker'}"
    for task in status.tasks:
        yield f"  task {task.id}: {task.state} on {task.worker_id or 'no worker'}"
    if explanation := registration.explain(status):
        yield f"  {explanation}"
