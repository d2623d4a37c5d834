"""Read the events that a test has written, in the test's own transaction. Needs no Kafka.

place_order(session, total=5)
(event,) = written(session)
assert (event.event_type, event.payload) == ("OrderPlaced", {"total": 5})
assert app.test([event], session).processed == 1

Tests that run on SQLite collect the events in a `MemoryOutbox` instead.
"""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta
from typing import Any, Final
from uuid import UUID

from psycopg import errors, sql

from outbox_connectors.errors import MissingAtomicWarning, UsageError
from outbox_connectors.record import COLUMNS, TRACE_TEXTS, WRITTEN, OutboxEvent
from outbox_connectors.shared.postgres.drivers import (
    AsyncConnectionOrSession,
    ConnectionOrSession,
    Steps,
    join_transaction,
    join_transaction_async,
    must_be_awaited,
    run,
    run_async,
    sqlstate_of,
)
from outbox_pipeline import sql as statements
from outbox_pipeline.memory_outbox import MemoryOutbox
from outbox_pipeline.outbox import DEFAULT_TABLE
from outbox_pipeline.outbox_table import name_parts

__all__ = ["MemoryOutbox", "MissingAtomicWarning", "written", "written_async"]

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def written(conn: ConnectionOrSession, *, table: str = DEFAULT_TABLE) -> list[OutboxEvent]:
    """Return the events that `conn` sees in the outbox, in the order in which they were written.

    `conn` is anything that `outbox.add` takes. Payloads are JSON values, or bytes from a bytea column.
    Header columns are returned as strings, and unset columns are omitted. Events written with `keep=False`
    are not in the table. Raises UsageError if there is no such table.
    """
    if hasattr(conn, "in_nested_transaction") and hasattr(conn, "flush") and not hasattr(conn, "run_sync"):
        _begin(conn)
    return run(join_transaction(conn, "written()", allow_autocommit=True), _read_events(table))


@must_be_awaited
async def written_async(conn: AsyncConnectionOrSession, *, table: str = DEFAULT_TABLE) -> list[OutboxEvent]:
    """Asynchronous version of `written`, for an asynchronous connection or session."""
    if hasattr(conn, "sync_session"):
        _begin(conn.sync_session)
    transaction = await join_transaction_async(conn, "written_async()", allow_autocommit=True)
    return await run_async(transaction, _read_events(table))


def _begin(session: Any) -> None:
    """Begin a new transaction if the code under test has committed the session."""
    if not session.in_transaction():
        session.begin()


def _read_events(table: str) -> Steps[list[OutboxEvent]]:
    statement = statements.compose("written_events", table=sql.Identifier(*name_parts(table)))
    try:
        rows = yield statement.as_string(None), {}
    except Exception as error:
        if sqlstate_of(error) != errors.UndefinedTable.sqlstate:
            raise
        raise UsageError(
            f"there is no table {table}", remedy="run your migrations on the test database"
        ) from None
    return [_event(*row) for row in rows]


def _event(text: str, microseconds: int, binary: bool) -> OutboxEvent:
    row = json.loads(text)
    fields = {column.name: row[column.name] for column in WRITTEN}
    fields |= {"id": UUID(row["id"]), "occurred_at": _EPOCH + timedelta(microseconds=microseconds)}
    if binary and row["payload"] is not None:
        fields["payload"] = bytes.fromhex(row["payload"].removeprefix("\\x"))
    for name in TRACE_TEXTS:
        fields[name] = row[name] or None
    if row["headers"] == {}:
        fields["headers"] = None
    standard = {column.name for column in COLUMNS}
    further = {name: value for name, value in row.items() if name not in standard}
    fields["header_columns"] = {
        name: text for name, text in further.items() if text and isinstance(text, str)
    }
    return OutboxEvent(**fields)
