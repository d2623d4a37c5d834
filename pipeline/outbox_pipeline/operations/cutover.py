"""Establish the cutover: the point at which the connector takes over publishing.

The cutover divides the outbox rows by their `position` column. The relay or `recover` publishes the rows up
to the cutover, and the connector publishes all later rows. No transaction has rows on both sides.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import psycopg
from psycopg import sql
from psycopg.rows import TupleRow

from outbox_connectors.definition import Definition
from outbox_pipeline import sql as statements
from outbox_pipeline.errors import Failed, Refused
from outbox_pipeline.servers import logical_messages, outbox_shape, postgres

LOCK_MILLISECONDS = "10000"


def establish(
    conn: psycopg.Connection[TupleRow], definition: Definition, note: Callable[[int], None] = lambda _: None
) -> int:
    """Make the connector skip all existing outbox rows, and return the last row's `position`.

    The function blocks writes to the outbox and advances the slots to the end of the WAL. Writes stay
    blocked until all open outbox transactions have finished, plus a few tens of milliseconds.

    The callback `note` is called with the last row's position before writes are unblocked. It can
    store the position in the same transaction.

    Raises Failed if an outbox transaction is still open after 10 s, Refused if a slot is in use, and
    Unreachable if PostgreSQL does not respond.
    """
    shape = outbox_shape.read(conn, definition.outbox)
    shape.require("the cutover", "position")
    try:
        with (
            postgres.as_admin(definition, "outboxctl fence") as other,
            transaction(conn, definition),
        ):
            block_writers(conn, definition)
            ends = shape.statement("cutover_read_positions")
            until, end = conn.execute(ends, {}).fetchone() or (0, "0/0")
            # A separate commit flushes the WAL up to here; a slot cannot be advanced beyond the flushed WAL.
            logical_messages.emit(other, definition.heartbeat_prefix, "fence", transactional=True)
            for shard in definition.shards:
                conn.execute(
                    statements.get("cutover_advance_slot"), {"slot": shard.postgres.slot, "lsn": end}
                )
            note(until)
    except psycopg.errors.ObjectInUse as error:
        raise Refused(
            "another client reads the slot",
            where=f"slot {definition.postgres.slot}",
            remedy="stop that client (outboxctl connectors stop), then run this command again",
        ) from error
    return int(until)


@contextmanager
def transaction(conn: psycopg.Connection[TupleRow], definition: Definition) -> Iterator[None]:
    """Run a block in a transaction. Raises Failed if it has to wait for a lock for more than 10 s."""
    try:
        with conn.transaction():
            conn.execute(statements.get("set_transaction_lock_timeout"), {"milliseconds": LOCK_MILLISECONDS})
            yield
    except psycopg.errors.LockNotAvailable as error:
        raise Failed(
            "a transaction that has written to the outbox is still open",
            where=f"table {definition.outbox.table}",
            remedy="end that transaction (outboxctl status shows it), then run this command again",
        ) from error


def block_writers(conn: psycopg.Connection[TupleRow], definition: Definition) -> None:
    """Wait for open outbox transactions to finish, then block writers for the rest of this transaction."""
    table = sql.Identifier(definition.outbox.table.schema, definition.outbox.table.name)
    conn.execute(sql.SQL(statements.get("cutover_lock_outbox")).format(table=table))
