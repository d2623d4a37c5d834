"""`outboxctl connectors offsets show | set | reset`: manage a connector's stored offset."""

from __future__ import annotations

from typing import Any

import click
import psycopg

from outbox_connectors.findings import Finding
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.confirmation import confirm
from outbox_pipeline.cli.connect_target import (
    ConnectTarget,
    Target,
    dry_run_option,
    each_shard,
    name_argument,
    pass_connect_target,
)
from outbox_pipeline.connect import offsets as reading
from outbox_pipeline.connect.client import SourceOffset
from outbox_pipeline.connect.offset_changes import OffsetChange, plan_reset, plan_set
from outbox_pipeline.connect.offsets import Positions
from outbox_pipeline.errors import OutboxError
from outbox_pipeline.servers import gap_table, lsn, postgres
from outbox_pipeline.servers.gaps import OFFSET_MOVED, Gap
from outbox_pipeline.servers.slots import LiveSlot

accept_loss_option = click.option(
    "--accept-loss", is_flag=True, help="Continue even if events would or might be skipped."
)
yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


@click.group()
def offsets() -> None:
    """Show and change the offset from which a connector resumes."""


@offsets.command()
@name_argument
@pass_connect_target
@pass_invocation
@each_shard
def show(invocation: Invocation, connect: ConnectTarget, name: str | None) -> int:
    """Show the stored offset and the slot.

    Positions are printed as X/Y, as in PostgreSQL. The verdict shows whether the connector can resume from
    the stored offset.

    Exit code 5 if the connector would fail or skip events when it starts, 4 for a warning.
    """
    with connect.target(name) as target:
        positions = _positions(target)
    verdicts = reading.verdicts(positions)
    if invocation.json:
        output.json_document(_document(target.name, positions, verdicts))
    else:
        _show(target.name, positions, verdicts)
    return verdicts[0].severity.exit_code


@offsets.command("set")
@click.argument("position", metavar="X/Y")
@name_argument
@accept_loss_option
@dry_run_option
@yes_option
@pass_connect_target
@pass_invocation
def set_(
    invocation: Invocation,
    connect: ConnectTarget,
    position: str,
    name: str | None,
    accept_loss: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Set the stored offset of a STOPPED connector.

    X/Y is the new offset, as a WAL position. The command first counts the rows that the new offset would
    skip, and the rows that it would send again. Counting reads the slot but does not advance it.

    The change is refused (exit code 7) if rows would be skipped or cannot be counted. Use --accept-loss to
    change the offset anyway.
    """
    wanted = lsn.parse(position)
    with connect.target(name) as target:
        positions = _positions(target)
        with target.database(positions.database) as conn:
            change = plan_set(conn, target.client.status(target.name), positions, wanted, accept_loss)
        if _confirmed(invocation, target, change, dry_run, yes):
            target.client.set_offset(target.name, wanted)
            _remember(target, positions, f"was set to {change.want}", change.skipped)
    _report(invocation, target, change, dry_run)


@offsets.command()
@name_argument
@accept_loss_option
@dry_run_option
@yes_option
@pass_connect_target
@pass_invocation
def reset(
    invocation: Invocation,
    connect: ConnectTarget,
    name: str | None,
    accept_loss: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Delete the stored offset of a STOPPED connector.

    The connector then starts at the position of its slot.

    If the slot is missing or lost, the connector would skip the rows written in the meantime. In that case
    the reset is refused (exit code 7) unless --accept-loss is given.
    """
    with connect.target(name) as target:
        positions = _positions(target)
        change = plan_reset(target.client.status(target.name), positions, accept_loss)
        if _confirmed(invocation, target, change, dry_run, yes):
            target.client.reset_offsets(target.name)
            if positions.slot is None or positions.slot.lost:
                _remember(target, positions, "was removed while there was no slot to resume from", None)
    _report(invocation, target, change, dry_run)


def _positions(target: Target) -> Positions:
    return target.positions(target.config())


def _confirmed(
    invocation: Invocation, target: Target, change: OffsetChange, dry_run: bool, yes: bool
) -> bool:
    """Print the planned offset change and return whether to apply it.

    Returns False for a dry run. Otherwise asks for confirmation unless `yes` is set, and raises click.Abort
    if the user declines.
    """
    output.progress(f"{target.name}: {change.text}")
    if dry_run:
        return False
    if not yes and not confirm(invocation, "Change the stored offset?", f"offsets {change.action}"):
        raise click.Abort
    return True


def _remember(target: Target, positions: Positions, change: str, skipped: int | None) -> None:
    """Record that the connector's offset was changed, so that later commands warn about skipped rows.

    `skipped` is the number of skipped rows, or None if unknown.

    Does nothing if the connector does not use the pipeline's replication slot.
    """
    definition = target.definition
    if definition is None or positions.slot_name != definition.postgres.slot or skipped == 0:
        return
    try:
        with postgres.as_admin(definition, "outboxctl connectors") as conn:
            gap_table.record(conn, definition, Gap(OFFSET_MOVED, f"the stored offset {change}"))
    except (OutboxError, psycopg.Error) as error:
        output.warning(f"could not record that rows were skipped: {error}")


def _report(invocation: Invocation, target: Target, change: OffsetChange, dry_run: bool) -> None:
    if invocation.json:
        output.json_document(
            {
                "connector": target.name,
                "action": change.action,
                "dry_run": dry_run,
                "have": change.have,
                "want": change.want,
                "skipped": change.skipped,
                "repeated": change.repeated,
            }
        )
    elif not dry_run:
        output.line(f"{target.name}: stored offset is {change.want or 'deleted'}; next: connectors resume")


def _show(name: str, positions: Positions, verdicts: tuple[Finding, ...]) -> None:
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
        rows.append(
            ["confirmed_flush", slot.confirmed_flush_lsn or "-", _slot_text(positions.slot_name, slot)]
        )
        rows.append(["restart_lsn", slot.restart_lsn or "-", f"wal_status {slot.wal_status or 'unknown'}"])
    output.line(name)
    output.table(rows, ["POSITION", "LSN", ""])
    for verdict in verdicts:
        output.line(f"{verdict.severity}: {verdict.cause}.")
        for label, part in verdict.next_step.labelled():
            output.line(f"  {label}: {part}")


def _slot_text(name: str, slot: LiveSlot) -> str:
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


def _slot_document(name: str, slot: LiveSlot | None) -> dict[str, Any]:
    if slot is None:
        return {"name": name, "exists": False}
    return {
        "name": name,
        "exists": True,
        "active_pid": slot.active_pid,
        "wal_status": slot.wal_status,
        "invalidation_reason": slot.invalidation_reason,
        "restart_lsn": slot.restart_lsn,
        "confirmed_flush_lsn": slot.confirmed_flush_lsn,
    }
