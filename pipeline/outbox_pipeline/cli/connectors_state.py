"""`outboxctl connectors pause | resume | stop | restart | delete`: change a connector's state."""

from __future__ import annotations

from typing import Any

import click

from outbox_connectors.errors import ExitCode
from outbox_pipeline.cli import output
from outbox_pipeline.cli.connect_target import (
    ConnectTarget,
    dry_run_option,
    each_shard,
    force_option,
    name_argument,
    pass_connect_target,
    wait_option,
)
from outbox_pipeline.cli.options import yes_option
from outbox_pipeline.cli.output import Lines, Result
from outbox_pipeline.connect import control, registration
from outbox_pipeline.connect.client import ConnectorStatus
from outbox_pipeline.connect.control import Target


@click.command()
@name_argument
@dry_run_option
@pass_connect_target
@each_shard
def pause(connect: ConnectTarget, name: str | None, dry_run: bool) -> Result:
    """Pause a connector.

    Its replication connection stays open, and the slot keeps WAL.

    Pausing cannot lose rows, because the task keeps its position in memory.
    """
    with connect.target(name) as target:
        before = target.status()
        if not dry_run:
            target.client.pause(target.name)
        return _changed(target, "pause", before, dry_run)


@click.command()
@name_argument
@dry_run_option
@force_option
@wait_option
@pass_connect_target
@each_shard
def resume(
    connect: ConnectTarget, name: str | None, dry_run: bool, force: bool, wait_seconds: float
) -> Result:
    """Resume a paused or stopped connector.

    For a stopped connector, first compares the stored offset with the slot. The command is refused (exit code
    7) if the connector would fail or could lose events when it starts from that offset. Use --force to resume
    anyway.
    """
    with connect.target(name) as target:
        before = target.status()
        control.resume(target, before, dry_run=dry_run, force=force)
        return _changed(target, "resume", before, dry_run, wait_seconds)


@click.command()
@name_argument
@dry_run_option
@force_option
@pass_connect_target
@each_shard
def stop(connect: ConnectTarget, name: str | None, dry_run: bool, force: bool) -> Result:
    """Stop a connector and disconnect it from its slot.

    The slot continues to keep WAL. Offsets can be changed while the connector is stopped.

    The command is refused (exit code 7) if the connector could lose rows when it is started again. Use
    --force to stop it anyway.
    """
    with connect.target(name) as target:
        before = target.status()
        control.check_end(target, before, "stop", force=force)
        if not dry_run:
            target.client.stop(target.name)
        return _changed(target, "stop", before, dry_run)


@click.command()
@name_argument
@click.option("--failed", is_flag=True, help="Restart only the connector or tasks that have FAILED.")
@dry_run_option
@force_option
@wait_option
@pass_connect_target
@each_shard
def restart(
    connect: ConnectTarget, name: str | None, failed: bool, dry_run: bool, force: bool, wait_seconds: float
) -> Result:
    """Restart a connector and its task.

    The command is refused (exit code 7) if a restart could lose events, for example because the stored offset
    does not match the slot. An open transaction that has written to the outbox can also make a restart
    unsafe. Use --force to restart anyway.
    """
    with connect.target(name) as target:
        before = target.status()
        if control.restart(target, before, only_failed=failed, dry_run=dry_run, force=force):
            return _changed(target, "restart", before, dry_run, wait_seconds)
    line = f"{before.name}: nothing has FAILED, nothing was restarted"
    return Result(_document("none", False, before, before), [line])


@click.command()
@name_argument
@dry_run_option
@force_option
@yes_option
@pass_connect_target
@each_shard
def delete(connect: ConnectTarget, name: str | None, dry_run: bool, force: bool, yes: bool) -> Result:
    """Delete a connector. Its slot, offsets and topics remain.

    If you keep the slot, a new connector with the same name resumes where the deleted connector left off. If
    no connector will read the slot again, drop it: an unused slot keeps WAL until the disk is full.

    To delete the stored offset as well, run `connectors stop` and `connectors offsets reset` first: both need
    the connector to exist.
    """
    with connect.target(name) as target:
        before = target.status()
        slot = target.config().get("slot.name", "debezium")
        output.progress(
            f"{target.name}: slot {slot} remains and keeps WAL until you drop it; offsets and topics remain "
            "too. If you keep the slot, a new connector with the same name resumes where this one stops"
        )
        control.check_end(target, before, "delete", force=force)
        if not dry_run:
            connect.invocation.confirm(f"Delete connector {target.name}?", "connectors delete", yes=yes)
            target.client.delete(target.name)
        return _changed(target, "delete", before, dry_run)


def _changed(
    target: Target, action: str, before: ConnectorStatus, dry_run: bool, watch_seconds: float | None = None
) -> Result:
    """Return the state after an action. One that starts the task watches it first, and fails with it."""
    if dry_run:
        line = f"{target.name}: would {action} (now {before.state})"
        return Result(_document(action, dry_run, before, before), [line])
    if watch_seconds is not None:
        output.progress(f"{target.name}: watching its task for {watch_seconds:g} s")
        registration.watch_start(target.client, target.name, watch_seconds)
    after = target.client.status(target.name)
    lines = status_lines(after) if after else [f"{target.name}: deleted"]
    failed = watch_seconds is not None and after is not None and after.failed
    return Result(
        _document(action, dry_run, before, after), lines, ExitCode.FAILED if failed else ExitCode.OK
    )


def _document(action: str, dry_run: bool, before: ConnectorStatus, after: ConnectorStatus | None) -> object:
    document = {"connector": before.name, "action": action, "dry_run": dry_run, "before": before.state}
    return {**document, "status": status_document(after) if after else None}


def status_lines(status: ConnectorStatus) -> Lines:
    """Describe a connector, its tasks, and why they do not deliver."""
    version = f" ({status.version})" if status.version else ""
    yield f"{status.name}{version}: {status.state} on {status.worker_id or 'no worker'}"
    for task in status.tasks:
        yield f"  task {task.id}: {task.state} on {task.worker_id or 'no worker'}"
    if explanation := registration.explain(status):
        yield f"  {explanation}"


def status_document(status: ConnectorStatus) -> dict[str, Any]:
    """Return a connector's status as a JSON object, with an explanation in the `why` field."""
    return {
        "name": status.name,
        "state": status.state,
        "worker": status.worker_id,
        "version": status.version,
        "tasks": [
            {"id": t.id, "state": t.state, "worker": t.worker_id, "why": t.trace_line} for t in status.tasks
        ],
        "why": registration.explain(status),
    }
