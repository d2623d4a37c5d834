"""Establish the cutover: the point at which the connector takes over publishing.

The cutover divides the outbox rows by their `position` column. The relay or `recover` publishes the rows up
to the cutover, and the connector publishes all later rows. No transaction has rows on both sides.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import psycopg
from psycopg import sql

from outbox_connectors.shared.clients import table_locks
from outbox_pipeline import sql as statements
from outbox_pipeline.errors import Refused
from outbox_pipeline.handle import Pipeline
from outbox_pipeline.provision import tables
from outbox_pipeline.servers import Connection, outbox_shape, postgres
from outbox_pipeline.servers.outbox_shape import OutboxShape


def establish(
    pipeline: Pipeline,
    note: Callable[[int], None] = lambda _: None,
    *,
    check: Callable[[], None] | None = None,
) -> int:
    """Make the connector skip all existing outbox rows, and return the last `position` given out.

    The function blocks writes to the outbox and advances the slots to the end of the WAL. Writes stay
    blocked while it waits for open outbox transactions (see `table_locks`), plus a few tens of milliseconds.

    The callback `note` is called with that position before writes are unblocked. It can
    store the position in the same transaction.

    If `check` is given, it is called once the position is fixed and writes are unblocked. The slots still
    hold what would be skipped, and are advanced only if it returns.

    Raises TableBusy if an outbox transaction stays open, Refused if a slot is in use, and
    Unreachable if PostgreSQL does not respond.
    """
    conn, definition = pipeline.conn, pipeline.definition
    shape = outbox_shape.read(conn, definition.outbox)
    shape.require("the cutover", "position")
    highest = _highest(conn, shape)

    def advance(end: str) -> None:
        for shard in definition.shards:
            conn.execute(statements.get("cutover_advance_slot"), {"slot": shard.postgres.slot, "lsn": end})

    def fix(other: Connection) -> tuple[int, str]:
        block_writers(pipeline)
        # The sequence spares the writers a scan of the table. It is not used if it was set back.
        until = _last_assigned(conn, shape)
        if until == 0 or until < highest:
            until = _highest(conn, shape)
        ((end,),) = conn.execute(statements.get("cutover_read_log_end"))
        # A separate commit flushes the WAL up to here; a slot cannot be advanced beyond the flushed WAL.
        other.execute(statements.get("cutover_flush_log"))
        if check is None:
            advance(end)
        note(until)
        return until, end

    try:
        with postgres.as_admin(definition, "outboxctl fence") as other:
            table = tables.identifier(definition.outbox.table)
            until, end = table_locks.run(conn, [table], lambda: fix(other), say=pipeline.say)
        if check is not None:
            check()
            advance(end)
    except psycopg.errors.ObjectInUse as error:
        raise Refused(
            "another client reads the slot",
            where=f"slot {definition.postgres.slot}",
            remedy="stop that client (outboxctl connectors stop), then run this command again",
        ) from error
    return until


def _highest(conn: Connection, shape: OutboxShape) -> int:
    ((position,),) = conn.execute(shape.statement("cutover_read_highest_position"), {})
    return int(position)


def _last_assigned(conn: Connection, shape: OutboxShape) -> int:
    """Return the last value of the position's identity sequence, or 0 if it cannot be relied on or read."""
    column = {"table": tables.identifier(shape.table).as_string(None), "column": shape.columns["position"]}
    with suppress(psycopg.errors.InsufficientPrivilege), conn.transaction():
        row = conn.execute(statements.get("relay_last_position"), column).fetchone()
        return int(row[0]) if row else 0
    return 0


def block_writers(pipeline: Pipeline) -> None:
    """Wait for open outbox transactions to finish, then block writers for the rest of this transaction.

    Call it inside `table_locks.run`.
    """
    table = tables.identifier(pipeline.definition.outbox.table)
    pipeline.conn.execute(sql.SQL(statements.get("cutover_lock_outbox")).format(table=table))
