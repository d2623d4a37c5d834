"""`outboxctl connectors pause | resume | stop | restart | delete`: change a connector's state."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click

from outbox_connectors.errors import ExitCode
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.confirmation import confirm
from outbox_pipeline.cli.connect_target import (
    ConnectTarget,
    Target,
    dry_run_option,
    each_shard,
    force_option,
    name_argument,
    pass_connect_target,
    wait_option,
)
from outbox_pipeline.connect import offsets, registration, restart_guard
from outbox_pipeline.connect.client import ConnectorStatus
from outbox_pipeline.errors import Failed, Refused, Unreachable


@click.command()
@name_argument
@dry_run_option
@pass_connect_target
@pass_invocation
@each_shard
def pause(invocation: Invocation, connect: ConnectTarget, name: str | None, dry_run: bool) -> None:
    """Pause a connector.

    Its replication connection stays open, and the slot keeps WAL.

    Pausing cannot lose rows, because the task keeps its position in memory.
    """
    with connect.target(name) as target:
        before = target.status()
        _act(invocation, target, "pause", before, dry_run, lambda: target.client.pause(target.name))


@click.command()
@name_argument
@dry_run_option
@force_option
@wait_option
@pass_connect_target
@pass_invocation
@each_shard
def resume(
    invocation: Invocation,
    connect: ConnectTarget,
    name: str | None,
    dry_run: bool,
    force: bool,
    wait_seconds: float,
) -> int:
    """Resume a paused or stopped connector.

    For a stopped connector, first compares the stored offset with the slot. The command is refused (exit code
    7) if the connector would fail or could lose events when it starts from that offset. Use --force to resume
    anyway.
    """
    with connect.target(name) as target:
        before = target.status()
        if before.state == "STOPPED" and not force:
            _preflight(target, "resume")
        act = _watched(target, lambda: target.client.resume(target.name), wait_seconds)
        return _act(invocation, target, "resume", before, dry_run, act)


@click.command()
@name_argument
@dry_run_option
@force_option
@pass_connect_target
@pass_invocation
@each_shard
def stop(
    invocation: Invocation, connect: ConnectTarget, name: str | None, dry_run: bool, force: bool
) -> None:
    """Stop a connector and disconnect it from its slot.

    The slot continues to keep WAL. Offsets can be changed while the connector is stopped.

    The command is refused (exit code 7) if the connector could lose rows when it is started again. Use
    --force to stop it anyway.
    """
    with connect.target(name) as target:
        before = target.status()
        if before.state != "STOPPED" and not force:
            restart_guard.protect(target.client, target.name, "stop", target.database)
        _act(invocation, target, "stop", before, dry_run, lambda: target.client.stop(target.name))


@click.command()
@name_argument
@click.option("--failed", is_flag=True, help="Restart only the connector or tasks that have FAILED.")
@dry_run_option
@force_option
@wait_option
@pass_connect_target
@pass_invocation
@each_shard
def restart(
    invocation: Invocation,
    connect: ConnectTarget,
    name: str | None,
    failed: bool,
    dry_run: bool,
    force: bool,
    wait_seconds: float,
) -> int:
    """Restart a connector and its task.

    The command is refused (exit code 7) if a restart could lose events, for example because the stored offset
    does not match the slot. An open transaction that has written to the outbox can also make a restart
    unsafe. Use --force to restart anyway.
    """
    with connect.target(name) as target:
        before = target.status()
        if before.state == "STOPPED":
            problem = f"connector {target.name} is STOPPED: a restart does nothing"
            raise Failed(problem, remedy="outboxctl connectors resume")
        if failed and not before.failed:
            return _nothing_failed(invocation, before)
        if not force:
            _preflight(target, "restart")
        act = _watched(target, lambda: _restarted(target, only_failed=failed), wait_seconds)
        return _act(invocation, target, "restart", before, dry_run, act)


@click.command()
@name_argument
@dry_run_option
@force_option
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@pass_connect_target
@pass_invocation
@each_shard
def delete(
    invocation: Invocation, connect: ConnectTarget, name: str | None, dry_run: bool, force: bool, yes: bool
) -> None:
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
        if before.state != "STOPPED" and not force:
            restart_guard.protect(target.client, target.name, "delete", target.database)
        question = f"Delete connector {target.name}?"
        if not dry_run and not yes and not confirm(invocation, question, "connectors delete"):
            raise click.Abort
        _act(invocation, target, "delete", before, dry_run, lambda: target.client.delete(target.name))


def _nothing_failed(invocation: Invocation, status: ConnectorStatus) -> int:
    if invocation.json:
        document = {"connector": status.name, "action": "none", "dry_run": False, "before": status.state}
        output.json_document({**document, "status": status_document(status)})
    else:
        output.line(f"{status.name}: nothing has FAILED, nothing was restarted")
    return ExitCode.OK


def _preflight(target: Target, action: str) -> None:
    """Raise Refused if starting the connector would fail or lose rows.

    Also raises Refused if the check cannot run because PostgreSQL is unreachable.
    """
    config = target.config()
    try:
        restart_guard.protect(target.client, target.name, action, target.database)
        positions = target.positions(config)
    except Unreachable as error:
        raise Refused(
            f"{action} of connector {target.name} refused: slot and offset cannot be compared: {error}",
            remedy=f"make PostgreSQL reachable, or {action} --force",
        ) from error
    offsets.refuse_unsafe_start(action, positions)


def _restarted(target: Target, *, only_failed: bool) -> None:
    """Restart the connector and wait until Connect stops reporting the previous failure."""
    target.client.restart(target.name, only_failed=only_failed)
    registration.await_restart(target.client, target.name)


def _watched(target: Target, act: Callable[[], None], seconds: float) -> Callable[[], None]:
    def acted() -> None:
        act()
        output.progress(f"{target.name}: watching its task for {seconds:g} s")
        registration.watch_start(target.client, target.name, seconds)

    return acted


def _act(
    invocation: Invocation,
    target: Target,
    action: str,
    before: ConnectorStatus,
    dry_run: bool,
    act: Callable[[], None],
) -> int:
    """Call `act` unless this is a dry run, print the connector's state, and return the exit code."""
    if not dry_run:
        act()
    after = before if dry_run else target.client.status(target.name)
    if invocation.json:
        shown = status_document(after) if after else None
        output.json_document(
            {
                "connector": target.name,
                "action": action,
                "dry_run": dry_run,
                "before": before.state,
                "status": shown,
            }
        )
    elif dry_run:
        output.line(f"{target.name}: would {action} (now {before.state})")
    elif after is None:
        output.line(f"{target.name}: deleted")
    else:
        show_status(invocation, after)
    return ExitCode.FAILED if after is not None and after.failed and not dry_run else ExitCode.OK


def show_status(invocation: Invocation, status: ConnectorStatus) -> None:
    """Print a connector, its tasks, and an explanation of their states."""
    if invocation.json:
        output.json_document(status_document(status))
        return
    version = f" ({status.version})" if status.version else ""
    output.line(f"{status.name}{version}: {status.state} on {status.worker_id or 'no worker'}")
    for task in status.tasks:
        output.line(f"  task {task.id}: {task.state} on {task.worker_id or 'no worker'}")
    explanation = registration.explain(status)
    if explanation:
        output.line(f"  {explanation}")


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


def status_code(status: ConnectorStatus) -> ExitCode:
    """Return the exit code for a connector's status.

    The code is 5 if the connector or a task has FAILED, 4 if the connector is not delivering for another
    reason, and 0 otherwise.
    """
    if status.failed:
        return ExitCode.CRITICAL
    return ExitCode.WARNING if registration.explain(status) else ExitCode.OK
