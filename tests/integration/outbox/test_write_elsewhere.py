"""outbox.add into tables that applications have had before: other names, types and further columns."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import psycopg
import pytest

from fixtures.stack import Database
from outbox_connectors.errors import EventError, UsageError
from outbox_pipeline import outbox
from outbox_pipeline.outbox import OutboxTable

WHEN = datetime(2026, 11, 29, 12, 0, 0, 123456, tzinfo=UTC)
QUOTED = OutboxTable(
    "public.OutboxEntries",
    {
        "id": "Id",
        "aggregate_type": "AggregateType",
        "aggregate_id": "100% Key",
        "event_type": "Type",
        "payload": "Payload",
        "occurred_at": "Timestamp",
    },
)
NUMBERED = OutboxTable(
    "numbered",
    {"aggregate_type": "kind", "aggregate_id": "key", "event_type": "type", "payload": "body"},
    {"source": "shop", "content type": "application/json"},
)
TABLES = """
CREATE TABLE public."OutboxEntries" (
    "Id" uuid PRIMARY KEY, "AggregateType" text NOT NULL, "100% Key" uuid NOT NULL,
    "Type" varchar(20) NOT NULL, "Payload" json, "Timestamp" timestamp NOT NULL
);
CREATE TABLE numbered (
    id serial PRIMARY KEY, kind text NOT NULL, key varchar(20) NOT NULL, type text NOT NULL, body bytea,
    source varchar(10) NOT NULL, "content type" text NOT NULL, at timestamptz NOT NULL DEFAULT now()
)
"""
KEY = "3f2b8c9e-6a51-4d0f-9f4e-2f6f0c1a7b55"


@pytest.fixture
def conn(database: Database) -> Iterator[psycopg.Connection[Any]]:
    with database.connect() as admin:
        admin.execute(TABLES)
    with psycopg.connect(database.conninfo, options="-c TimeZone=Asia/Tokyo") as conn:
        yield conn


def fields(**others: Any) -> Any:
    return {"aggregate_type": "order", "aggregate_id": KEY, "event_type": "OrderPlaced", **others}


def test_event_fields_are_stored_in_the_mapped_columns_of_a_custom_outbox_table(
    conn: psycopg.Connection[Any],
) -> None:
    """Quoted names, a uuid as the key, json, and a time without zone in UTC whatever the session's is."""
    given = outbox.add(conn, **fields(payload={"total": 5}, occurred_at=WHEN), table=QUOTED)
    found = conn.execute('SELECT *, "Timestamp"::text FROM "OutboxEntries"').fetchone()
    assert found is not None
    assert found[0] == given
    assert [str(value) for value in found[1:5]] == ["order", KEY, "OrderPlaced", "{'total': 5}"]
    assert found[6] == "2026-11-29 12:00:00.123456"


def test_extra_columns_of_a_custom_outbox_table_are_filled_with_constants_and_defaults(
    conn: psycopg.Connection[Any],
) -> None:
    """An id from a sequence, binary payloads, a tombstone, and columns that no event has."""
    events = [
        outbox.event(**fields(aggregate_id=key, payload=body)) for key, body in (("a", b"\0x"), ("b", None))
    ]
    outbox.add_many(conn, events, table=NUMBERED)
    rows = conn.execute("SELECT id, kind, key, type, body, source FROM numbered ORDER BY id").fetchall()
    assert rows == [
        (1, "order", "a", "OrderPlaced", b"\0x", "shop"),
        (2, "order", "b", "OrderPlaced", None, "shop"),
    ]


def test_an_event_field_without_a_mapped_column_is_rejected_before_any_query(
    conn: psycopg.Connection[Any],
) -> None:
    """A header that the table cannot hold would be lost silently."""
    with pytest.raises(EventError, match="headers is given, but table numbered has no column for it"):
        outbox.add(conn, **fields(payload=b"", headers={"a": 1}), table=NUMBERED)
    with pytest.raises(UsageError, match="not supported for table numbered"):
        outbox.add(conn, **fields(payload=b""), keep=False, table=NUMBERED)
    assert conn.info.transaction_status == psycopg.pq.TransactionStatus.IDLE
    assert conn.execute("SELECT count(*) FROM numbered").fetchone() == (0,)


def test_an_invalid_column_mapping_for_a_custom_outbox_table_is_rejected() -> None:
    with pytest.raises(UsageError, match="'key' is not a field of an event"):
        OutboxTable("numbered", {"key": "key"})
    with pytest.raises(UsageError, match="column source is given both as a field and as a constant"):
        OutboxTable("numbered", {"event_type": "source"}, {"source": "shop"})


def test_a_custom_outbox_table_works_with_client_cursors_and_async_connections(
    database: Database, conn: psycopg.Connection[Any]
) -> None:
    text, values = outbox.statement(outbox.event(**fields(payload={})), "format", table=QUOTED)
    with psycopg.ClientCursor(conn) as cursor:
        cursor.execute(text.encode(), values)
    conn.commit()

    async def add() -> None:
        async with await psycopg.AsyncConnection.connect(database.conninfo) as other:
            await outbox.add_async(other, **fields(payload={}), table=QUOTED)

    asyncio.run(add())
    assert conn.execute('SELECT count(*) FROM "OutboxEntries"').fetchone() == (2,)
