"""Gaps: losses that were seen where the checkpoint cannot name the events, in the table `<outbox>_gap`.

A lost slot, for example, may have held events that were written with `keep=False` and have no row. Once the
cause is repaired, the servers show no trace of it. So it is stored until an audit has compared every event,
or an operator writes it off. Reading needs SELECT on the table, recording INSERT, closing UPDATE.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final, LiteralString

import psycopg
from psycopg import sql
from psycopg.rows import TupleRow

from outbox_connectors.definition import Definition, TableName
from outbox_connectors.shared.service import backoff
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection, trust

POLL_SECONDS = 0.1
# Codes are stored. Most are the key of the verdict that saw the loss.
EVENTS_MISSING: Final = "events_missing"
OFFSET_MOVED: Final = "offset_moved"
RECOVERY_UNFINISHED: Final = "recovery_unfinished"


@dataclass(frozen=True, slots=True)
class Gap:
    """A cause for which events may be missing from Kafka."""

    code: str
    cause: str  # the beginning of a sentence
    seen_at: float | None = None  # epoch seconds on the server's clock; None: not stored yet
    position: int | None = None  # a stored offset that points into WAL which a restore has discarded
    id: int | None = None

    @property
    def needs_repair(self) -> bool:
        """Whether the gap also says that the connector must not resume, which only a recovery changes."""
        return self.position is not None or self.code == RECOVERY_UNFINISHED

    def __str__(self) -> str:
        seen = self.seen_at and f" (seen {datetime.fromtimestamp(self.seen_at, UTC):%Y-%m-%d %H:%M:%S} UTC)"
        return f"{self.cause}{seen or ''}: events of that time may not be in any topic"

    def document(self) -> dict[str, Any]:
        return {"code": self.code, "cause": self.cause, "seen_at": self.seen_at}


def read_gap(raw: Mapping[str, Any]) -> Gap:
    """Build a Gap from a row of the gap table, given as a JSON object."""
    return Gap(str(raw["code"]), str(raw["cause"]), raw["seen_at"], raw["position"], raw["id"])


def described(gaps: Sequence[Gap]) -> str:
    """Describe the first gap, and say how many others there are."""
    others = len(gaps) - 1
    return f"{gaps[0]}; and {others} more such {'gap' if others == 1 else 'gaps'}" if others else str(gaps[0])


def relation(table: TableName) -> dict[str, str]:
    """Return the query parameters that identify the gap table: its schema and its name."""
    return {"schema": table.schema, "gap": f"{table.name}_gap"}


def name_of(table: TableName) -> sql.Identifier:
    """Return the quoted name of the gap table."""
    return sql.Identifier(table.schema, f"{table.name}_gap")


def exists(conn: Connection, definition: Definition) -> bool:
    """Return whether the gap table exists. Runs one query."""
    return conn.execute(statements.get("gap_find"), relation(definition.outbox.table)).fetchone() is not None


def usable(conn: Connection, definition: Definition) -> bool:
    """Return whether the gap table exists and is safe to use. Runs two queries.

    A table controlled by an untrusted role is unsafe: that role could add a trigger, for example, which would
    run with this session's privileges.
    """
    table = name_of(definition.outbox.table).as_string(conn)
    return exists(conn, definition) and not trust.find_untrusted(conn, [table])


def open_gaps(conn: Connection, definition: Definition) -> tuple[Gap, ...]:
    """Return the open gaps, oldest first within each shard; none if the table cannot be used or read."""
    try:
        shards = definition.shards if usable(conn, definition) else ()
        rows = [_execute(conn, shard, "gap_read_open").fetchone() for shard in shards]
    except psycopg.errors.InsufficientPrivilege:
        return ()
    return tuple(read_gap(raw) for row in rows if row for raw in row[0])


def diverged_offsets(conn: Connection, definition: Definition) -> frozenset[int]:
    """Return the connector offsets known to point into WAL that a restore or failover discarded."""
    return frozenset(gap.position for gap in open_gaps(conn, definition) if gap.position is not None)


def record(conn: Connection, shard: Definition, gap: Gap) -> None:
    """Store a gap, unless an equal one is open or the table cannot be used. Raises psycopg errors."""
    if usable(conn, shard):
        _execute(conn, shard, "gap_record", code=gap.code, cause=gap.cause, position=gap.position)


def checkable(conn: Connection, definition: Definition, seconds: float) -> tuple[Gap, ...]:
    """Return the open gaps once every transaction that is open now has ended; none after `seconds`.

    A comparison that begins afterwards sees every row that was written during these gaps.
    """
    gaps = open_gaps(conn, definition)
    if not gaps:
        return ()
    ((_, first_later),) = conn.execute(statements.get("gap_read_transactions"))
    for _ in backoff.attempts(seconds, POLL_SECONDS):
        if next(iter(conn.execute(statements.get("gap_read_transactions"))))[0] >= first_later:
            return gaps
    return ()


def close(conn: Connection, definition: Definition, gaps: Iterable[Gap], by: str) -> None:
    """Close stored gaps, and keep `by` as the reason. Raises psycopg errors."""
    if ids := [gap.id for gap in gaps]:
        _execute(conn, definition, "gap_close", ids=ids, by=by)


def mark_repaired(conn: Connection, definition: Definition) -> None:
    """Record that no connector resumes from an old offset any more. Gaps that stand for a loss stay open."""
    for shard in definition.shards:
        unfinished = (gap for gap in open_gaps(conn, shard) if gap.code == RECOVERY_UNFINISHED)
        close(conn, shard, unfinished, "repaired")
        move(conn, shard, shard)


def move(conn: Connection, old: Definition, successor: Definition) -> None:
    """Assign the open gaps of the shard `old` to `successor`, and forget the offsets that they hold."""
    if open_gaps(conn, old):
        _execute(conn, old, "gap_move", successor=successor.postgres.slot)


def _execute(
    conn: Connection, definition: Definition, name: LiteralString, **values: object
) -> psycopg.Cursor[TupleRow]:
    query = statements.compose(name, gap=name_of(definition.outbox.table))
    return conn.execute(query, {"slot": definition.postgres.slot, **values})
