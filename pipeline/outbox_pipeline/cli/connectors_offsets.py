"""`outboxctl connectors offsets show | set | reset`: manage a connector's stored offset."""

from __future__ import annotations

from typing import Any

import click

from outbox_connectors.errors import Unreachable
from outbox_connectors.findings import Finding
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.cli import output
from outbox_pipeline.cli.connect_target import (
    ConnectTarget,
    dry_run_option,
    each_shard,
    name_argument,
    pass_connect_target,
)
from outbox_pipeline.cli.options import yes_option
from outbox_pipeline.cli.output import CommandResult, Lines
from outbox_pipeline.connect import control
from outbox_pipeline.connect import offsets as reading
from outbox_pipeline.connect.client import OFFSET_NOT_OFFERED, SourceOffset
from outbox_pipeline.connect.control import Target
from outbox_pipeline.connect.offsets import OffsetChange, Positions, plan_reset, plan_set
from outbox_pipeline.connect.transport import NotOffered
from outbox_pipeline.servers.postgres import lsn
from outbox_pipeline.servers.postgres.catalog import Slot

accept_loss_option = click.option(
    "--accept-loss", is_flag=True, help="Continue even if events may be skipped."
)


@click.group()
def offsets() -> None:
    """Show and change the offset from which a connector resumes."""


@offsets.command()
@name_argument
@pass_connect_target
@each_shard
def show(connect: ConnectTarget, name: str | None) -> CommandResult:
    """Show the stored offset and the slot.

    Positions are printed as X/Y, as in PostgreSQL. The verdict shows whether the connector can resume from
    the stored offset.

    Exits 5 if the connector would fail or skip events when it starts, and 4 for a warning.
    """
    with connect.open_target(name) as target:
        positions = target.read_positions(target.config())
        if not positions.offset_known:
            raise NotOffered(
                OFFSET_NOT_OFFERED, where=target.client.where, remedy=f"see {outboxctl('status')}"
            )
    verdicts = reading.verdicts(positions)
    lines = _lines(target.name, positions, verdicts)
    return CommandResult(_document(target.name, positions, verdicts), lines, findings=verdicts)


@offsets.command("set")
@click.argument("position", metavar="X/Y")
@name_argument
@accept_loss_option
@dry_run_option
@yes_option
@pass_connect_target
def set_(
    connect: ConnectTarget, position: str, name: str | None, accept_loss: bool, dry_run: bool, yes: bool
) -> CommandResult:
    """Set the stored offset of a STOPPED connector.

    X/Y is the new offset, as a WAL position. The command first counts the rows that would be skipped or sent
    again. Counting reads the slot but does not advance it.

    The change is refused (exit code 7) if rows would be skipped or cannot be counted. Use --accept-loss to
    change the offset anyway.
    """
    wanted = lsn.parse(position)
    with connect.open_target_to_change(name) as target:
        positions = target.read_positions(target.config())
        with target.open_database(positions.database) as conn:
            change = plan_set(conn, target.client.status(target.name), positions, wanted, accept_loss)
        if _confirm(connect, target, change, dry_run, yes):
            control.set_offset(target, positions, wanted, change, output.print_warning)
    return _changed(target, change, dry_run)


@offsets.command()
@name_argument
@accept_loss_option
@dry_run_option
@yes_option
@pass_connect_target
def reset(
    connect: ConnectTarget, name: str | None, accept_loss: bool, dry_run: bool, yes: bool
) -> CommandResult:
    """Delete the stored offset of a STOPPED connector.

    The connector then starts at the position of its slot.

    If the slot is missing or lost, the connector would skip the rows written in the meantime. In that case
    the reset is refused (exit code 7) unless --accept-loss is given. If the connector is not in the
    definition file and its database is unreachable, the reset also requires --accept-loss.
    """
    with connect.open_target_to_change(name) as target:
        config = target.config()
        try:
            positions = target.read_positions(config)
        except Unreachable:
            if not accept_loss or target.pipeline is not None:  # a pipeline records the gap in its database
                raise
            positions = None

        change = plan_reset(target.client.status(target.name), positions, accept_loss)
        if _confirm(connect, target, change, dry_run, yes):
            control.reset_offset(target, positions, output.print_warning)
    return _changed(target, change, dry_run)


def _confirm(connect: ConnectTarget, target: Target, change: OffsetChange, dry_run: bool, yes: bool) -> bool:
    output.print_progress(f"{target.name}: {change.text}")
    connect.invocation.confirm("Change the stored offset?", f"offsets {change.action}", yes=yes or dry_run)
    return not dry_run


def _changed(target: Target, change: OffsetChange, dry_run: bool) -> CommandResult:
    document = {"connector": target.name, "action": change.action, "dry_run": dry_run}
    document |= {
        "have": change.have,
        "want": change.want,
        "skipped": change.skipped,
        "repeated": change.repeated,
    }
    line = f"{target.name}: stored offset is {change.want or 'deleted'}; next: connectors resume"
    return CommandResult(document, [] if dry_run else [line])


def _lines(name: str, positions: Positions, verdicts: tuple[Finding, ...]) -> Lines:
    offset, slot = positions.offset, positions.slot
    rows = [["end of the log", lsn.text(positions.log_end), ""]]
    if offset is None:
        rows.append(["stored offset", "-", "nothing stored yet"])
    else:
        kind = f"{offset.message_type or 'type unknown'}{', snapshot under way' if offset.snapshot else ''}"
        rows.append(["stored offset", _text(offset.resume_at), kind])
        rows.append(["  last commit", _text(offset.lsn_commit), ""])
    if slot is None:
        rows.append(["slot", "-", f"{positions.slot_name} does not exist"])
    else:
        rows.append(["confirmed_flush", _text(slot.confirmed_lsn), _slot_text(positions.slot_name, slot)])
        rows.append(["restart_lsn", _text(slot.restart_lsn), f"wal_status {slot.wal_status or 'unknown'}"])
    yield name
    yield from output.table(rows, ["POSITION", "LSN", ""])
    for verdict in verdicts:
        yield f"{verdict.severity}: {verdict.cause}."
        for label, part in verdict.next_step.labelled():
            yield f"  {label}: {part}"


def _slot_text(name: str, slot: Slot) -> str:
    holder = f"held by pid {slot.active_pid}" if slot.active else "not in use"
    return f"slot {name}, {holder}"


def _text(position: int | None) -> str:
    return "-" if position is None else lsn.text(position)


def _document(name: str, positions: Positions, verdicts: tuple[Finding, ...]) -> dict[str, Any]:
    return {
        "connector": name,
        "offset": _offset_document(positions.offset),
        "slot": _slot_document(positions.slot_name, positions.slot),
        "log_end": lsn.text(positions.log_end),
        "findings": [found.document() for found in verdicts],
    }


def _offset_document(offset: SourceOffset | None) -> dict[str, Any] | None:
    if offset is None:
        return None
    return {
        "lsn": _text(offset.lsn),
        "lsn_proc": _text(offset.lsn_proc),
        "lsn_commit": _text(offset.lsn_commit),
        "message_type": offset.message_type,
        "snapshot": offset.snapshot,
        "raw": dict(offset.raw),
    }


def _slot_document(name: str, slot: Slot | None) -> dict[str, Any]:
    if slot is None:
        return {"name": name, "exists": False}
    return {
        "name": name,
        "exists": True,
        "active_pid": slot.active_pid,
        "wal_status": slot.wal_status,
        "invalidation_reason": slot.invalidation_reason,
        "restart_lsn": lsn.shown(slot.restart_lsn),
        "confirmed_flush_lsn": lsn.shown(slot.confirmed_lsn),
    }
