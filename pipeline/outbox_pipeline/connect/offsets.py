"""Compare a connector's stored offset with its slot, and count the rows that a new offset would skip.

Four WAL positions matter. In a healthy pipeline, they are in this order:

1. The slot's `restart_lsn`: the oldest WAL that the slot keeps.
2. The slot's `confirmed_flush_lsn`: transactions that committed earlier are never sent again.
3. The stored offset: where Debezium asks to resume.
4. The end of the WAL.

PostgreSQL resumes at the later of positions 2 and 3. It sends every transaction whose COMMIT record starts
there or later. Transactions are sent whole, in commit order.

A change that would skip outbox rows is refused, unless the caller accepts the loss.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import psycopg
from psycopg.rows import class_row

from outbox_connectors.connector.config_view import View
from outbox_connectors.connector.versions import MODES_WITHOUT_SNAPSHOT
from outbox_connectors.definition import Capture, Definition
from outbox_connectors.errors import Refused, UsageError
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import sql
from outbox_pipeline.connect.client import ConnectorStatus, SourceOffset
from outbox_pipeline.connect.transport import NotOffered
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.postgres import catalog, lsn, read_rows, server_major
from outbox_pipeline.servers.postgres.catalog import Slot
from outbox_pipeline.servers.postgres.positions import (
    PLUGIN,
    HolderKind,
    LogMark,
    PositionCode,
    SlotAndOffset,
    StoredOffset,
    contradicts,
    expected_plugin,
    holder_kind,
    judge,
    never_started,
)
from outbox_pipeline.servers.postgres.shell_commands import CommandTarget

CLOCK_SECONDS = 2.0  # the clocks of a server and of its replacement may differ by this much


@dataclass(frozen=True, slots=True)
class Positions:
    """The slot, stored offset and configuration that determine where a connector would resume."""

    slot_name: str
    config: Mapping[str, str]
    offset: SourceOffset | None
    slot: Slot | None
    log_end: int
    diverged: bool = False  # the offset is known to predate a restore or failover
    offset_known: bool = True  # False: it cannot be read, and `offset` is None although one may be stored

    @property
    def database(self) -> str:
        return self.config.get("database.dbname", "")

    @property
    def restart(self) -> int | None:
        return self.slot.restart_lsn if self.slot else None

    @property
    def confirmed(self) -> int | None:
        """The slot's confirmed_flush_lsn: the last position that Debezium has acknowledged."""
        return self.slot.confirmed_lsn if self.slot else None


@dataclass(frozen=True, slots=True)
class HeldTransaction:
    """A committed transaction that the replication slot still retains and can send to the connector."""

    commit_at: int  # start of its COMMIT record
    rows: int  # inserted rows, without heartbeats
    rows_up_to_position: int  # rows at or before the requested position
    meets_position: bool  # one of its rows, except the first, is exactly at that position
    rows_delivered: int = 0  # rows already delivered, if the transaction was partly delivered


@dataclass(frozen=True, slots=True)
class ResumeEffect:
    """The number of rows that a connector would skip, or deliver twice, if it resumed at a given position."""

    skipped: int  # not delivered yet, and never will be
    repeated: int  # delivered already, and delivered again


def read(
    conn: psycopg.Connection[Any],
    config: Mapping[str, str],
    stored: Callable[[], SourceOffset | None],
    *,
    diverged: Collection[int],
) -> Positions:
    """Read the slot's position, the stored offset and the end of the WAL, so that they can be compared.

    In a healthy pipeline, slot <= offset <= end of the WAL. All three advance while the connector runs, so
    they are read in that order. In another order, a healthy slot could appear to be ahead of the offset.

    `diverged` lists offsets that a restore or failover is known to have made invalid (see
    `gap_table.read_diverged_offsets`). Runs up to three queries and takes no locks. `stored` fetches the
    offset, usually from Kafka Connect.
    """
    name = config.get("slot.name", "debezium")
    slot = catalog.read_slot(conn, name)
    try:
        offset = stored()
    except NotOffered:
        return Positions(name, config, None, slot, read_log_end(conn), offset_known=False)
    end = read_log_end(conn)
    return Positions(name, config, offset, slot, end, is_diverged(conn, offset, diverged))


def is_diverged(conn: psycopg.Connection[Any], offset: SourceOffset | None, known: Collection[int]) -> bool:
    """Return whether the connector's offset points into WAL that a restore or failover discarded.

    Returns True in two cases:

    - The offset's WAL position is in `known`, the positions already found to be discarded.
    - The server's last checkpoint is later in time than the offset, but earlier in the WAL. This is
      only possible if the WAL was rewound.

    False means only that no evidence was found.
    """
    if offset is None or offset.resume_at is None:
        return False
    if offset.resume_at in known:
        return True
    if offset.committed_at is None:
        return False
    marks = read_rows(conn, LogMark, "read_last_checkpoint")
    return contradicts(offset.resume_at, offset.committed_at, marks, CLOCK_SECONDS)


def read_log_end(conn: psycopg.Connection[Any]) -> int:
    """Return the current end of the WAL as an integer. Runs one query."""
    ((end,),) = conn.execute(sql.get("read_log_end"))
    return lsn.parse(end)


def config_of(definition: Definition) -> Mapping[str, str]:
    """Build a minimal configuration for checking the offsets of a connector that is not registered yet."""
    return {
        "slot.name": definition.postgres.slot,
        "plugin.name": PLUGIN,
        "database.dbname": definition.postgres.database,
        "snapshot.mode": "no_data",
    }


def peek(
    conn: psycopg.Connection[Any],
    slot: str,
    publication: str,
    position: int,
    offset: SourceOffset | None = None,
) -> tuple[HeldTransaction, ...]:
    """List the transactions that an inactive slot can still send, without advancing the slot.

    `position` and the stored `offset` do not filter the result. They only affect each transaction's counts.

    This function decodes all the WAL that the slot retains. It raises psycopg.Error if:

    - Decoding takes more than time_limits.PEEK_ALL seconds.
    - The slot is active or lost.
    - The publication or a required privilege is missing.
    """
    with conn.transaction(), conn.cursor(row_factory=class_row(HeldTransaction)) as cursor:
        cursor.execute(sql.get("set_statement_timeout"), {"milliseconds": int(time_limits.PEEK_ALL * 1000)})
        parameters = {
            "slot": slot,
            "publication": publication,
            "position": lsn.text(position),
            "stored": lsn.text((offset.lsn if offset else None) or 0),
            "stored_xid": str(offset.raw.get("txId")) if offset else "",
        }
        cursor.execute(sql.get("peek_slot_transactions", server_major(conn)), parameters)
        return tuple(cursor.fetchall())


def effect(
    held: Sequence[HeldTransaction], position: int, confirmed: int, offset: SourceOffset | None
) -> ResumeEffect:
    """Count the rows that the connector would skip, or deliver twice, if it resumed at `position`.

    A row is skipped if it has not been delivered and Debezium would not send it. After resuming, Debezium
    sends every row except these (measured on Debezium 3.7.0.Final):

    - The rows of transactions that committed before `position`.
    - If `position` is exactly at the second or a later row of a transaction, that transaction's rows up to
      and including that row.
    """
    delivered_up_to = max(confirmed, (offset.lsn_commit if offset else None) or 0)
    skipped = repeated = 0
    for transaction in held:
        gone = _gone(transaction, position)
        known = transaction.rows if transaction.commit_at < delivered_up_to else transaction.rows_delivered
        skipped += max(0, gone - known)
        repeated += max(0, known - gone)
    return ResumeEffect(skipped, repeated)


def _gone(transaction: HeldTransaction, position: int) -> int:
    if transaction.commit_at < position:
        return transaction.rows
    return transaction.rows_up_to_position if transaction.meets_position else 0


def verdicts(positions: Positions) -> tuple[Finding, ...]:
    """Check whether the connector can start safely, and return the findings, most severe first. No I/O.

    There is always at least one finding.
    """
    state = state_of(positions)
    findings = judge(state)
    if "connector.class" not in positions.config or View(positions.config).is_for_outbox:
        return findings

    # For ordinary tables, a snapshot or a first start is normal, and changes cannot be republished.
    target = CommandTarget(("--connector",), capture=Capture.TABLES)
    adapted = []
    for finding in findings:
        if finding.code == PositionCode.SNAPSHOT_AHEAD or never_started(state):
            adapted.append(replace(finding, severity=Severity.OK, next_step=NextStep()))
        else:
            adapted.append(replace(finding, next_step=target.address(finding.next_step)))
    return tuple(adapted)


def state_of(positions: Positions) -> SlotAndOffset:
    """Convert `positions` to the input of `positions.judge`, which compares offset and slot."""
    slot, offset, config = positions.slot, positions.offset, positions.config
    # An offset that cannot be read must not look like a first start, with a snapshot and no slot yet.
    return SlotAndOffset(
        positions.slot_name,
        positions.database,
        slot,
        None if offset is None else StoredOffset(offset.resume_at),
        positions.log_end,
        expected_plugin(config),
        config.get("snapshot.mode", "initial") if positions.offset_known else "no_data",
        config.get("offset.mismatch.strategy", "no_validation"),
        slot_existed=not positions.offset_known,
        diverged=positions.diverged,
        holder=holder_kind(slot.sender, config) if slot and slot.sender else HolderKind.UNKNOWN,
    )


def refuse_unsafe_start(action: str, positions: Positions, *, may_force: bool = True) -> None:
    """Raise Refused if starting the connector now would fail or skip events."""
    worst = verdicts(positions)[0]
    if worst.severity is Severity.CRITICAL:
        force = "; --force skips this check" if may_force else ""
        raise Refused(f"{action} refused: {worst.cause}", remedy=f"{worst.next_step}{force}")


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
    - The slot is missing or lost.
    - `wanted` is before the slot's restart_lsn or beyond the end of the WAL.
    - Rows would be skipped or cannot be counted, and `accept_loss` is False.
    """
    _require_stopped(status)
    _require_startable(positions, wanted)

    effect = None
    try:
        effect = effect_of_resuming(conn, positions, wanted)
    except psycopg.Error as error:
        if not accept_loss:
            raise Refused(
                f"the number of rows that would be skipped is not known: {str(error).splitlines()[0]}",
                remedy="fix that error, or accept the loss with --accept-loss",
            ) from error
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


def plan_reset(
    status: ConnectorStatus | None, positions: Positions | None, accept_loss: bool
) -> OffsetChange:
    """Plan to delete the stored offset. `positions` is None if the database is unreachable. No I/O.

    Raises Refused if the connector is not STOPPED. Unless `accept_loss` is set, also raises Refused if the
    slot is missing or lost.

    With a usable slot, a reset loses nothing. The connector resumes at the slot's confirmed_flush_lsn, and
    everything before that position is already in Kafka.
    """
    _require_stopped(status)
    if positions is None:
        text = "delete the stored offset; the slot was not checked, because its database is unreachable"
        return OffsetChange("reset", None, None, None, None, text)

    if (positions.slot is None or positions.slot.lost) and not accept_loss:
        state = "does not exist" if positions.slot is None else "is lost"
        raise Refused(
            f"slot {positions.slot_name} {state}: without an offset the connector starts at the end of the "
            "log, and rows written since the stored offset are never sent",
            remedy=f"{verdicts(positions)[0].next_step}; or accept the loss with --accept-loss",
        )

    start = lsn.text(positions.confirmed) if positions.confirmed is not None else "the end of the log"
    text = f"delete the stored offset ({_have(positions) or 'none'}): the connector then starts at {start}"
    mode = positions.config.get("snapshot.mode", "initial")
    if mode not in MODES_WITHOUT_SNAPSHOT:
        text += f"; snapshot.mode {mode} sends every row of the table again"
    return OffsetChange("reset", _have(positions), None, None, None, text)


def effect_of_resuming(conn: psycopg.Connection[Any], positions: Positions, wanted: int) -> ResumeEffect:
    """Count the rows that resuming at `wanted` would skip or repeat. Raises the same errors as `peek`."""
    publication = positions.config.get("publication.name", "dbz_publication")
    held = peek(conn, positions.slot_name, publication, wanted, positions.offset)
    return effect(held, wanted, positions.confirmed or 0, positions.offset)


def _require_stopped(status: ConnectorStatus | None) -> None:
    if status is None or not status.stopped:
        state = status.state if status else "deleted"
        raise Refused(
            f"offsets can be changed only while the connector is STOPPED; it is {state}",
            remedy=str(outboxctl("connectors stop")),
        )


def _require_startable(positions: Positions, wanted: int) -> None:
    if positions.slot is None or positions.slot.lost:
        state = "does not exist" if positions.slot is None else "is lost"
        raise Refused(
            f"slot {positions.slot_name} {state}: there is no position to resume from",
            remedy=str(verdicts(positions)[0].next_step),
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
        raise UsageError(
            "0/0 is not a position to resume from", remedy=str(outboxctl("connectors offsets reset"))
        )


def _safe(positions: Positions) -> str:
    """Return the latest position from which the connector is known to resume without skipping a row."""
    committed = positions.offset.lsn_commit if positions.offset else None
    return lsn.text(max(positions.confirmed or 0, committed or 0))


def _have(positions: Positions) -> str | None:
    return lsn.shown(positions.offset.resume_at if positions.offset else None)


def _effect_text(effect: ResumeEffect | None) -> str:
    if effect is None:
        return "an unknown number of rows are skipped"
    return f"{effect.skipped:,} rows are skipped, {effect.repeated:,} are sent again"
