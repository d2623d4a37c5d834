"""Store gaps (see `gaps`) in the table `<outbox>_gap`, which `outboxctl apply` creates.

Reading needs SELECT on it, recording INSERT, closing UPDATE.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextlib import suppress
from typing import LiteralString

import psycopg
from psycopg import sql
from psycopg.rows import TupleRow

from outbox_connectors.definition import Definition, TableName
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection, auxiliary_tables, trust
from outbox_pipeline.servers.gaps import RECOVERY_UNFINISHED, Gap, read_gap

POLL_SECONDS = 0.1


def relation(table: TableName) -> dict[str, str]:
    """Return the query parameters that identify the gap table: its schema and its name."""
    return {"schema": table.schema, "gap": f"{table.name}_gap"}


def name_of(table: TableName) -> sql.Identifier:
    """Return the quoted name of the gap table."""
    return sql.Identifier(table.schema, f"{table.name}_gap")


def create(conn: Connection, definition: Definition) -> None:
    """Create the gap table, unless it exists. Raises psycopg errors."""
    if exists(conn, definition):
        return
    # If two sessions create the table at once, the second can fail despite IF NOT EXISTS.
    with suppress(psycopg.errors.UniqueViolation, psycopg.errors.DuplicateTable), conn.transaction():
        for statement in auxiliary_tables.ddl(definition.outbox.table, "gap"):
            conn.execute(statement)
    trust.refuse_first(trust.find_untrusted_of_outbox(conn, definition.outbox.table, definition.outbox.owner))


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
    gaps, deadline = open_gaps(conn, definition), time.monotonic() + seconds
    if not gaps:
        return ()
    ((_, first_later),) = conn.execute(statements.get("gap_read_transactions"))
    while next(conn.execute(statements.get("gap_read_transactions")))[0] < first_later:
        if time.monotonic() >= deadline:
            return ()
        time.sleep(POLL_SECONDS)
    return gaps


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
    query = sql.SQL(statements.get(name)).format(gap=name_of(definition.outbox.table))
    return conn.execute(query, {"slot": definition.postgres.slot, **values})
