"""Store gaps in the table `<outbox>_gap`. A gap is a loss whose events the checkpoint cannot identify.

For example, a lost slot may have held events that were written with `keep=False` and so have no row. After
the repair, the servers show no trace of that loss. The gap therefore stays open until an operator writes it
off, or until an audit has compared every event. Such an audit is possible only if the outbox kept its rows at
the time of the loss. A gap found by an audit stores the ids of its events, and is also closed once those
events are found in Kafka.

Records that expired before a consumer group read them also form a gap. Only a write-off can close such a gap.
Reading, recording and closing gaps require SELECT, INSERT and UPDATE on the table, respectively.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import astuple, dataclass
from datetime import UTC, datetime
from typing import Any, Final, LiteralString
from urllib.parse import quote, unquote

import psycopg
from psycopg import sql
from psycopg.rows import TupleRow

from outbox_connectors.definition import Definition, TableName
from outbox_connectors.errors import Failed
from outbox_connectors.findings import Problem
from outbox_connectors.shared.service import backoff
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import trust
from outbox_pipeline.servers.state.scope import LossKind, ScopePart

POLL_SECONDS = 0.1
# These codes are stored in the table. Most are the key of the verdict that detected the loss.
EVENTS_MISSING: Final = "events_missing"
OFFSET_MOVED: Final = "offset_moved"
RECOVERY_UNFINISHED: Final = "recovery_unfinished"
RECORDS_EXPIRED: Final = "records_expired"  # see `ExpiredRecords`
_LATEST_TIME: Final = 2**37  # epoch seconds, in the year 6325


@dataclass(frozen=True, slots=True)
class Gap:
    """An incident that may have left events missing from Kafka."""

    code: str
    cause: str  # the beginning of a sentence
    seen_at: float | None = None  # epoch seconds on the server's clock; None: not stored yet
    position: int | None = None  # a stored offset that points into WAL which a restore has discarded
    id: int | None = None  # changes when the cause comes back while the gap is open
    server: str | None = None  # the system identifier, for a gap that is stored outside the database
    causes: tuple[str, ...] = ()  # those that `cause` lists, for such a gap that was seen more than once

    @property
    def scope(self) -> ScopePart:
        """The value that identifies this gap in `write-off --scope`."""
        return ScopePart.of(LossKind.GAP, self.id or 0, self.code)

    @property
    def needs_repair(self) -> bool:
        """Whether the connector must not resume until a recovery has run."""
        return self.position is not None or self.code == RECOVERY_UNFINISHED

    @property
    def problem(self) -> Problem:
        seen = self.seen_at and f" (seen {datetime.fromtimestamp(self.seen_at, UTC):%Y-%m-%d %H:%M:%S} UTC)"
        effect = "" if ExpiredRecords.of(self) else "events from that time may not be in any topic"
        return Problem(f"{self.cause}{seen or ''}", reason=effect)

    def __str__(self) -> str:
        return self.problem.cause

    def document(self) -> dict[str, Any]:
        return {"code": self.code, "cause": self.cause, "seen_at": self.seen_at}


@dataclass(frozen=True, slots=True)
class ExpiredRecords:
    """Records that Kafka deleted before a consumer group committed them. Stored in a gap's `code`."""

    group: str
    topic: str
    aggregate_type: str  # empty if the topic's name does not contain it
    records: int  # an upper bound, because deleted transaction markers look like records
    starts: int  # the sum of the partitions' first offsets; distinguishes this loss from a later one
    until: int  # the events occurred before this epoch time; 0: the rows have no time

    @classmethod
    def of(cls, gap: Gap) -> ExpiredRecords | None:
        """Parse the expired records from a gap's code, or return None for any other kind of gap."""
        kind, *parts = map(unquote, gap.code.split(","))
        try:
            group, topic, aggregate_type, records, starts, until = parts
            expired = cls(group, topic, aggregate_type, int(records), int(starts), int(until))
        except ValueError:
            return None
        return expired if kind == RECORDS_EXPIRED and 0 <= expired.until <= _LATEST_TIME else None

    @property
    def subject(self) -> str:
        """The prefix of the gap's code, which identifies the group and the topic."""
        return _code((self.group, self.topic, ""))

    def gap(self) -> Gap:
        records = "1 record" if self.records == 1 else f"{self.records:,} records"
        cause = f"Kafka has deleted up to {records} of {self.topic} that consumer group {self.group}"
        return Gap(_code(astuple(self)), f"{cause} had not committed")


def _code(parts: Iterable[object]) -> str:
    return ",".join((RECORDS_EXPIRED, *(quote(str(part), safe="") for part in parts)))


def parse_gaps(rows: Iterable[Mapping[str, Any]], *, closed: bool = False) -> tuple[Gap, ...]:
    """Convert the rows of `gap_read_open` to gaps: the open ones, or the closed ones if `closed`. Pure.

    A stored time that is not a number or is out of range becomes None.
    """

    def seen_at(value: object) -> float | None:
        return value if isinstance(value, int | float) and 0 <= value <= _LATEST_TIME else None

    return tuple(
        Gap(str(row["code"]), str(row["cause"]), seen_at(row["seen_at"]), row["position"], row["id"])
        for row in rows
        if row["closed"] == closed
    )


def described(gaps: Sequence[Gap]) -> Problem:
    """Describe the first gap, followed by the number of other gaps."""
    others = len(gaps) - 1
    more = f"and {others} more such {'gap' if others == 1 else 'gaps'}" if others else ""
    return gaps[0].problem.explained(more)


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

    The table is unsafe if an untrusted role controls it; see `trust`.
    """
    table = name_of(definition.outbox.table).as_string(conn)
    return exists(conn, definition) and not trust.find_untrusted(conn, [table])


def read_open_gaps(conn: Connection, definition: Definition, *, of_groups: bool = False) -> tuple[Gap, ...]:
    """Return the open gaps, oldest first within each shard.

    The result is empty if the table is unusable or unreadable. Gaps of consumer groups do not affect delivery
    to Kafka, and are included only if `of_groups` is set.
    """
    try:
        shards = definition.shards if usable(conn, definition) else ()
        rows = [_execute(conn, shard, "gap_read_open").fetchone() for shard in shards]
    except psycopg.errors.InsufficientPrivilege:
        return ()
    gaps = (gap for row in rows if row for gap in parse_gaps(row[0]))
    return tuple(gap for gap in gaps if of_groups or not ExpiredRecords.of(gap))


def read_diverged_offsets(conn: Connection, definition: Definition) -> frozenset[int]:
    """Return the connector offsets known to point into WAL that a restore or failover discarded."""
    return frozenset(gap.position for gap in read_open_gaps(conn, definition) if gap.position is not None)


def record(conn: Connection, shard: Definition, gap: Gap, event_ids: list[str] | None = None) -> int | None:
    """Store a gap and return its id, or None if the table cannot be used.

    `event_ids` lists all events of the gap, if they are known. If the same gap is already open, the events
    are added to that gap. The gap then gets a new id, so that a process with an outdated copy cannot close
    it.

    A gap for expired records supersedes and closes the earlier gaps for the same consumer group and topic.
    Raises Failed if the table stays locked. Other psycopg errors propagate.
    """
    if not usable(conn, shard):
        return None
    row = _execute(
        conn, shard, "gap_record", code=gap.code, cause=gap.cause, position=gap.position, event_ids=event_ids
    ).fetchone()
    if expired := ExpiredRecords.of(gap):
        _execute(conn, shard, "gap_close_earlier", prefix=expired.subject, code=gap.code)
    return row[0] if row else None


def read_event_ids(conn: Connection, definition: Definition, gap: Gap) -> list[str] | None:
    """Return the ids of all events of a stored gap, or None if they are not known."""
    row = _execute(conn, definition, "gap_read_event_ids", id=gap.id).fetchone()
    return list(map(str, row[0])) if row and row[0] else None


def await_checkable(conn: Connection, definition: Definition, seconds: float) -> tuple[Gap, ...] | None:
    """Read the open gaps, wait for all currently open transactions to finish, and return the gaps.

    A comparison that begins afterwards sees every row that was written during these gaps. Returns None if a
    transaction is still open after `seconds`.
    """
    gaps = read_open_gaps(conn, definition)
    if not gaps:
        return ()

    ((_, first_later_xid),) = conn.execute(statements.get("gap_read_transactions"))
    for _ in backoff.pace_attempts(seconds, POLL_SECONDS):
        oldest_open_xid, _ = next(iter(conn.execute(statements.get("gap_read_transactions"))))
        if oldest_open_xid >= first_later_xid:
            return gaps
    return None


def close(conn: Connection, definition: Definition, gaps: Iterable[Gap], by: str) -> None:
    """Close the given gaps, recording `by` as the reason. psycopg errors propagate."""
    if ids := [gap.id for gap in gaps]:
        _execute(conn, definition, "gap_close", ids=ids, by=by)


def mark_repaired(conn: Connection, definition: Definition) -> None:
    """Close the gaps that mark an unfinished recovery. Other gaps stay open, with their offsets cleared."""
    for shard in definition.shards:
        unfinished = (gap for gap in read_open_gaps(conn, shard) if gap.code == RECOVERY_UNFINISHED)
        close(conn, shard, unfinished, "repaired")
        move(conn, shard, shard)  # the gaps stay with this shard, and only lose their offsets


def move(conn: Connection, old: Definition, successor: Definition) -> None:
    """Reassign the open gaps of the shard `old` to `successor`, and clear their stored offsets."""
    if read_open_gaps(conn, old, of_groups=True):
        _execute(conn, old, "gap_move", successor=successor.postgres.slot)


def _execute(
    conn: Connection, definition: Definition, name: LiteralString, **values: object
) -> psycopg.Cursor[TupleRow]:
    """Run the statement `name` on the gap table, with the definition's slot as the parameter `slot`.

    Outside a transaction, the statement is committed immediately, and Failed is raised after waiting 10 s for
    a lock. Inside a transaction, the caller's lock timeout applies.
    """
    query = statements.compose(name, gap=name_of(definition.outbox.table))
    parameters = {"slot": definition.postgres.slot, **values}
    if conn.info.transaction_status != psycopg.pq.TransactionStatus.IDLE:
        return conn.execute(query, parameters)

    try:
        with conn.transaction():  # the monitoring role may lock the table
            conn.execute("SET LOCAL lock_timeout = '10s'")
            return conn.execute(query, parameters)
    except psycopg.errors.LockNotAvailable:
        where, remedy = f"table {definition.outbox.table}_gap", "terminate that session (see pg_locks)"
        raise Failed("is locked by another session", where=where, remedy=remedy) from None
