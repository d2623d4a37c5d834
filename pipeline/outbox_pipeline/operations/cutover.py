"""Establish the cutover: the point at which the connector takes over publishing.

The cutover divides the outbox rows by their `position` column. The relay or `recover` publishes the rows up
to the cutover, and the connector publishes all later rows. No transaction has rows on both sides.
"""

from __future__ import annotations

from collections.abc import Callable

import psycopg
from psycopg import sql
from psycopg.rows import TupleRow

from outbox_connectors.clients import table_locks
from outbox_connectors.definition import Definition
from outbox_pipeline import sql as statements
from outbox_pipeline.errors import Refused
from outbox_pipeline.provision import tables
from outbox_pipeline.servers import outbox_shape, postgres


def establish(
    conn: psycopg.Connection[TupleRow],
    definition: Definition,
    note: Callable[[int], None] = lambda _: None,
    *,
    say: Callable[[str], None] = lambda _: None,
) -> int:
    """Make the connector skip all existing outbox rows, and return the last row's `position`.

    The function blocks writes to the outbox and advances the slots to the end of the WAL. Writes stay
    blocked while it waits for open outbox transactions (see `table_locks`), plus a few tens of milliseconds.

    The callback `note` is called with the last row's position before writes are unblocked. It can
    store the position in the same transaction.

    Raises TableBusy if an outbox transaction stays open, Refused if a slot is in use, and
    Unreachable if PostgreSQL does not respond.
    """
    shape = outbox_shape.read(conn, definition.outbox)
    shape.require("the cutover", "position")

    def advance(other: psycopg.Connection[TupleRow]) -> int:
        block_writers(conn, definition)
        ends = shape.statement("cutover_read_positions")
        until, end = conn.execute(ends, {}).fetchone() or (0, "0/0")
        # A separate commit flushes the WAL up to here; a slot cannot be advanced beyond the flushed WAL.
        other.execute(statements.get("cutover_flush_log"))
        for shard in definition.shards:
            conn.execute(statements.get("cutover_advance_slot"), {"slot": shard.postgres.slot, "lsn": end})
        note(until)
        return int(until)

    try:
        with postgres.as_admin(definition, "outboxctl fence") as other:
            table = tables.identifier(definition.outbox.table)
            return table_locks.run(conn, [table], lambda: advance(other), say=say)
    except psycopg.errors.ObjectInUse as error:
        raise Refused(
            "another client reads the slot",
            where=f"slot {definition.postgres.slot}",
            remedy="stop that client (outboxctl connectors stop), then run this command again",
        ) from error


def block_writers(conn: psycopg.Connection[TupleRow], definition: Definition) -> None:
    """Wait for open outbox transactions to finish, then block writers for the rest of this transaction.

    Call it inside `table_locks.run`.
    """
    table = tables.identifier(definition.outbox.table)
    conn.execute(sql.SQL(statements.get("cutover_lock_outbox")).format(table=table))
