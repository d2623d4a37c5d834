"""Plan changes to the offset that Kafka Connect stores for a connector.

A change that would skip outbox rows is refused, unless the caller accepts the loss.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import psycopg

from outbox_pipeline.connect import offsets
from outbox_pipeline.connect.client import ConnectorStatus
from outbox_pipeline.connect.offsets import Positions, ResumeEffect
from outbox_pipeline.errors import Refused, UsageError
from outbox_pipeline.servers import lsn


@dataclass(frozen=True, slots=True)
class OffsetChange:
    """A planned change to the stored offset that has passed the safety checks.

    `have` and `want` are the current and new LSN in `X/Y` notation. None means no stored offset.
    """

    action: str
    have: str | None
    want: str | None
    skipped: int | None  # None: not known
    repeated: int | None
    text: str


def plan_set(
    conn: psycopg.Connection[Any],
    status: ConnectorStatus | None,
    positions: Positions,
    wanted: int,
    accept_loss: bool,
) -> OffsetChange:
    """Plan a change of the stored offset to the WAL position `wanted`.

    The plan says how many rows the change would skip or deliver twice. Counting them reads the slot but does
    not advance it.

    Raises Refused in these cases:

    - The connector is not STOPPED.
    - `wanted` is before the slot's restart_lsn or beyond the end of the WAL.
    - Rows would be skipped or cannot be counted, and `accept_loss` is False.
    """
    _require_stopped(status)
    _require_startable(positions, wanted)
    effect, obstacle = _effect(conn, positions, wanted)
    if effect is None and not accept_loss:
        raise Refused(
            f"the number of rows that would be skipped is not known: {obstacle}",
            remedy="fix that, or accept the loss with --accept-loss",
        )
    if effect is not None and effect.skipped and not accept_loss:
        raise Refused(
            f"{effect.skipped:,} rows would never be delivered",
            remedy=f"choose a position up to {_safe(positions)}, or accept the loss with --accept-loss",
        )
    return OffsetChange(
        "set",
        _have(positions),
        lsn.text(wanted),
        effect.skipped if effect else None,
        effect.repeated if effect else None,
        f"resume at {lsn.text(wanted)} instead of {_have(positions) or 'the slot'}: {_effect_text(effect)}",
    )


def plan_reset(status: ConnectorStatus | None, positions: Positions, accept_loss: bool) -> OffsetChange:
    """Plan to delete the stored offset. Pure.

    Raises Refused if the connector is not STOPPED. Unless `accept_loss` is set, also raises Refused if the
    slot is missing or lost.

    With a usable slot, a reset loses nothing. The connector resumes at the slot's confirmed_flush_lsn, and
    everything before that position is already in Kafka.
    """
    _require_stopped(status)
    if (positions.slot is None or positions.slot.lost) and not accept_loss:
        state = "does not exist" if positions.slot is None else "is lost"
        raise Refused(
            f"slot {positions.slot_name} {state}: without an offset the connector begins at the end of the "
            "log, and rows written since the stored offset are never sent",
            remedy=f"{offsets.verdicts(positions)[0].next_step}; or accept the loss with --accept-loss",
        )
    start = lsn.text(positions.confirmed) if positions.confirmed is not None else "the end of the log"
    mode = positions.config.get("snapshot.mode", "initial")
    snapshot = "" if mode == "no_data" else f"; snapshot.mode {mode} sends every row of the table again"
    text = f"delete the stored offset ({_have(positions) or 'none'}): "
    text += f"the connector then starts at {start}{snapshot}"
    return OffsetChange("reset", _have(positions), None, None, None, text)


def _effect(
    conn: psycopg.Connection[Any], positions: Positions, wanted: int
) -> tuple[ResumeEffect | None, str]:
    """Count the rows that resuming at `wanted` would skip or repeat.

    Returns (counts, "") on success, or (None, error message) if the slot cannot be read.
    """
    assert positions.slot is not None  # checked by _require_startable
    confirmed = positions.confirmed or 0
    publication = positions.config.get("publication.name", "dbz_publication")
    try:
        held = offsets.peek(conn, positions.slot_name, publication, wanted, positions.offset)
    except psycopg.Error as error:
        return None, str(error).splitlines()[0]
    return offsets.effect(held, wanted, confirmed, positions.offset), ""


def _require_stopped(status: ConnectorStatus | None) -> None:
    if status is None or not status.stopped:
        state = status.state if status else "deleted"
        raise Refused(
            f"offsets can be changed only while the connector is STOPPED; it is {state}",
            remedy="outboxctl connectors stop",
        )


def _require_startable(positions: Positions, wanted: int) -> None:
    if positions.slot is None or positions.slot.lost:
        state = "does not exist" if positions.slot is None else "is lost"
        raise Refused(
            f"slot {positions.slot_name} {state}: there is no position to resume from",
            remedy=str(offsets.verdicts(positions)[0].next_step),
        )
    if positions.restart is not None and wanted < positions.restart:
        raise Refused(
            f"{lsn.text(wanted)} is older than the WAL that the slot keeps: the task would fail on startup",
            remedy=f"choose a position at or after {lsn.text(positions.restart)}",
        )
    if wanted > positions.log_end:
        raise Refused(
            f"{lsn.text(wanted)} lies beyond the end of the log ({lsn.text(positions.log_end)}): "
            "rows would be skipped without an error until the log reaches that position"
        )
    if wanted == 0:
        raise UsageError("0/0 is not a position to resume from", remedy="outboxctl connectors offsets reset")


def _safe(positions: Positions) -> str:
    """Return the latest position from which the connector is known to resume without skipping a row."""
    committed = positions.offset.lsn_commit if positions.offset else None
    return lsn.text(max(positions.confirmed or 0, committed or 0))


def _have(positions: Positions) -> str | None:
    offset = positions.offset
    return lsn.text(offset.resume_at) if offset is not None and offset.resume_at is not None else None


def _effect_text(effect: ResumeEffect | None) -> str:
    if effect is None:
        return "an unknown number of rows are skipped"
    return f"{effect.skipped:,} rows are skipped, {effect.repeated:,} are sent again"
