"""Store gaps (periods in which outbox rows may have been skipped) in the table `<outbox>_gap`.

A gap goes through three states:

1. Ongoing: the cause, such as a missing replication slot, still exists.
2. Ended: the cause has been repaired, but rows may be missing from Kafka.
3. Closed: an audit has confirmed that no row is missing.

An "open" gap is one that is ongoing or ended.

`outboxctl apply` creates the table, and every command that detects a gap records the gap in it.
Gaps therefore survive restarts and are visible to all `outboxctl watch` processes. Recording a gap
needs only SELECT, INSERT and UPDATE on the table.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, LiteralString

import psycopg
from psycopg import sql
from psycopg.rows import TupleRow

from outbox_connectors.definition import Definition, TableName
from outbox_pipeline import sql as statements
from outbox_pipeline.ids.gaps import Gap, read_gap
from outbox_pipeline.servers import postgres, slots, trust

Connection = psycopg.Connection[TupleRow]
POLL_SECONDS = 0.1
_NO_LATER = 2**62  # higher than any transaction id
Read = tuple[Any, ...] | None


@dataclass(frozen=True, slots=True)
class AuditedMoment:
    """The start of an audit: the server's time, and which transactions may still have been open.

    Transactions with an id below `oldest` had ended, so the audit sees all their rows. It may miss the rows
    of later transactions. `next` is the first transaction id that had not been assigned yet.
    """

    at: float  # epoch seconds, the server's clock
    oldest: int  # every transaction before this one has ended
    next: int  # neither this transaction nor a later one has begun


def relation(table: TableName) -> dict[str, str]:
    """Return the query parameters that identify the table `<table>_gap`: its schema and its name."""
    return {"schema": table.schema, "gap": f"{table.name}_gap"}


def name_of(table: TableName) -> sql.Identifier:
    """Return the quoted name of `<table>_gap`, the table that records periods of possible event loss."""
    return sql.Identifier(table.schema, f"{table.name}_gap")


def create(conn: Connection, definition: Definition) -> bool:
    """Create the table that records gaps (periods of possible event loss), unless it exists.

    Returns whether the table was created. Database errors propagate as psycopg errors.
    """
    if exists(conn, definition):
        return False
    # If two sessions create the table at once, the second can fail despite IF NOT EXISTS.
    with suppress(psycopg.errors.UniqueViolation, psycopg.errors.DuplicateTable), conn.transaction():
        _run(conn, definition, "gap_create")
        _run(conn, definition, "gap_create_index")
    trust.refuse_first(trust.find_untrusted_of_outbox(conn, definition.outbox.table, definition.outbox.owner))
    return True


def exists(conn: Connection, definition: Definition) -> bool:
    """Return whether the table `<outbox>_gap` exists. Runs one query.

    The table records the periods in which events may have been lost.
    """
    return conn.execute(statements.get("gap_find"), relation(definition.outbox.table)).fetchone() is not None


def usable(conn: Connection, definition: Definition) -> bool:
    """Return whether the table `<outbox>_gap` exists and is safe to use. Runs two queries.

    A table controlled by an untrusted role is unsafe: that role could add a trigger, for example, which would
    run with this session's privileges.
    """
    table = name_of(definition.outbox.table).as_string(conn)
    return exists(conn, definition) and not trust.find_untrusted(conn, [table])


def open_gaps(conn: Connection, definition: Definition) -> tuple[Gap, ...]:
    """Return the open gaps, oldest first within each shard.

    A gap is a period in which events may have been lost. It stays open until an audit finds all of
    those events.

    The result is empty if the table of gaps is missing, is controlled by an untrusted role, or is not
    readable by the current role.
    """
    try:
        shards = definition.shards if usable(conn, definition) else ()
        rows = [_run(conn, shard, "gap_read_open") for shard in shards]
    except psycopg.errors.InsufficientPrivilege:
        return ()
    return tuple(read_gap(raw) for row in rows if row for raw in row[0])


def diverged_offsets(conn: Connection, definition: Definition) -> frozenset[int]:
    """Return the connector offsets known to point into WAL that a restore or failover discarded.

    The offsets are read from the open gaps (periods of possible event loss) in `<outbox>_gap`.
    """
    return frozenset(gap.position for gap in open_gaps(conn, definition) if gap.position is not None)


def begin(conn: Connection, definition: Definition, gap: Gap, seen_at: float) -> None:
    """Record that a gap has begun, that is, a period in which outbox rows may be skipped.

    `seen_at` is the time at which the gap was detected, on the database server's clock.
    """
    _run(
        conn,
        definition,
        "gap_begin",
        code=gap.code,
        cause=gap.cause,
        began_after=gap.began_after,
        inserted_before=gap.inserted_before,
        position=gap.position,
        seen_at=seen_at,
    )


def end(conn: Connection, definition: Definition, gap: Gap) -> None:
    """Record the end time and row count of an ongoing gap (a period of possible event loss)."""
    _run(conn, definition, "gap_end", code=gap.code, ended_at=gap.ended_at, events=gap.events)


def add(conn: Connection, definition: Definition, gap: Gap, *, closed_by: str | None = None) -> None:
    """Record a gap (a period in which rows may have been skipped) that has already ended.

    The gap is normally reported until an audit closes it. If it is certain that no row was skipped, pass the
    reason in `closed_by`: the gap is then closed from the start.
    """
    _run(
        conn,
        definition,
        "gap_add",
        code=gap.code,
        cause=gap.cause,
        began_after=gap.began_after,
        ended_at=gap.ended_at,
        inserted_before=gap.inserted_before,
        events=gap.events,
        closed_by=closed_by,
    )


def add_late_publication(conn: Connection, definition: Definition) -> None:
    """Record a gap (a period of possible event loss) if the publication is newer than the slot's LSN.

    If a publication was created or changed recently, the slot may still have older WAL to decode.
    PostgreSQL 18 and later can silently skip the rows in that WAL. Earlier versions report an error
    instead, so this function does nothing on those versions.
    """
    if postgres.server_major(conn) < 18 or not usable(conn, definition):
        return
    publication = definition.postgres.publication
    if not slots.publication_newer_than_slot(conn, publication, definition.postgres.slot):
        return
    cause = f"publication {publication} was created or changed while its slot still had older rows to read"
    _run(conn, definition, "gap_add_late", publication=publication, cause=cause)


def settle(conn: Connection, definition: Definition, gap: Gap) -> None:
    """Store the final count of the outbox rows that were written during a gap.

    A gap is a period in which events may have been lost. A first count of zero is unreliable, because
    PostgreSQL's statistics report inserts late. The caller therefore counts again and passes the new
    count in `gap.events`.

    - If the count is positive, it is stored and the gap stays open.
    - If the count is zero and all transactions from that period have ended, the gap is closed.
    - Otherwise the count is stored as unknown, and the gap stays open.
    """
    _run(conn, definition, "gap_settle", id=gap.id, events=gap.events)


def moment(conn: Connection) -> AuditedMoment:
    """Return the server's current time and the range of transaction ids that may still be open.

    `outboxctl audit` calls this at the start, to learn which transactions have already ended.
    """
    row = conn.execute(statements.get("gap_read_moment")).fetchone()
    assert row is not None  # a SELECT without FROM
    return AuditedMoment(*row)


def end_all(conn: Connection, definition: Definition) -> None:
    """Set the end time of every ongoing gap to now.

    A gap is a recorded period in which events may have been lost. Call this after the causes of the
    gaps have been repaired. Does nothing if the table of gaps does not exist.
    """
    if usable(conn, definition):
        for shard in definition.shards:
            _run(conn, shard, "gap_end_all")


def move(conn: Connection, old: Definition, successor: Definition) -> None:
    """Reassign the open gaps of the shard `old` to the shard `successor`, before `old` is removed.

    A gap is a recorded period in which events may have been lost. If the period has no end time yet,
    it ends now. The reassigned gaps stay open until an audit closes them.
    """
    if open_gaps(conn, old):
        end_all(conn, old)
        _run(conn, old, "gap_move", successor=successor.postgres.slot)


def await_writers(
    conn: Connection,
    definition: Definition,
    seconds: float,
    *,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> None:
    """Wait up to `seconds` for the transactions that may have written rows during a gap to finish.

    A gap is a period in which rows may have been skipped. An audit can check it only after all transactions
    from that period have ended.
    """
    if not usable(conn, definition):
        return
    deadline = clock() + seconds
    for shard in definition.shards:
        last = _run(conn, shard, "gap_read_last_end")
        while last and moment(conn).oldest < last[0] and clock() < deadline:
            sleep(POLL_SECONDS)


def close(
    conn: Connection,
    definition: Definition,
    upto: AuditedMoment,
    by: str,
    *,
    since: datetime | None = None,
) -> int:
    """Close the gaps that a successful audit has covered, and return how many were closed.

    A gap is a period in which outbox rows may not have reached Kafka. An audit searches Kafka for the
    rows. `upto` is the moment at which the audit started. `by` is stored as the reason for closing.

    A gap is closed if all of the following are true:

    - The gap ended before the audit started.
    - Every transaction that was open during the gap also ended before the audit started.
    - If the audit checked only events from `since` on, the gap cannot have affected older events.

    Does nothing if the table that stores the gaps does not exist. Raises psycopg errors.
    """
    if not usable(conn, definition):
        return 0
    values = {"since": since, "at": upto.at, "oldest": upto.oldest, "next": upto.next, "by": by}
    return sum(len(_execute(conn, shard, "gap_close", **values).fetchall()) for shard in definition.shards)


def close_all(conn: Connection, definition: Definition, by: str) -> None:
    """Close all gaps without checking for lost events, so that the gaps are no longer reported.

    A gap is a period in which outbox rows may not have reached Kafka. Call this only if you are about
    to publish every row that is missing from Kafka. `by` is stored as the reason for closing.
    """
    end_all(conn, definition)
    close(conn, definition, replace(moment(conn), oldest=_NO_LATER), by)


def session(definition: Definition, application_name: str) -> Connection:
    """Open an autocommit connection as the administrator, to record gaps (possible event loss).

    Raises Refused if the outbox's tables carry code of an untrusted role. See `postgres.as_admin`.
    """
    return postgres.as_admin(definition, application_name)


def _run(conn: Connection, definition: Definition, name: LiteralString, **values: object) -> Read:
    cursor = _execute(conn, definition, name, **values)
    return cursor.fetchone() if cursor.description else None


def _execute(
    conn: Connection, definition: Definition, name: LiteralString, **values: object
) -> psycopg.Cursor[TupleRow]:
    table = definition.outbox.table
    places = {"gap": name_of(table), "gap_index": sql.Identifier(f"{table.name}_gap_under_way")}
    query = sql.SQL(statements.get(name)).format(**places)
    return conn.execute(query, {"slot": definition.postgres.slot, **values})
