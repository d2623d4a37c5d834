"""Byte for byte: the same rows, once through Debezium's EventRouter and once through the relay.

Values are drawn by hypothesis beside the special ones of `rows`; the seed is printed and
`OUTBOX_SEED` makes the same rows again. Connector and relay are also compared with `record.row_record`.
"""

from __future__ import annotations

import os
import random
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final, LiteralString

import psycopg
import pytest
from psycopg.rows import TupleRow

from conformance import strategies
from conformance.publishers import Arrived, ConnectedPipeline, _arrived, connected_pipeline
from conformance.rows import AGGREGATE_TYPES, json_text, largest, rows
from fixtures.relay import NewRelayed, Relayed
from fixtures.stack import Database, Stack
from outbox_connectors.definition import Kafka
from outbox_connectors.event import jsonb_text
from outbox_connectors.record import HEADERS, Row, partition_of, row_record
from outbox_pipeline import outbox
from outbox_pipeline.servers.postgres import delete_trigger
from support.waiting import until

pytestmark = pytest.mark.core

# As many partitions as a definition has that says nothing. A type with a dot must be listed.
KAFKA = {"defaults": {"partitions": 6}, "aggregates": {"pay.ment-2": {}}}
LISTED = "pay.ment-2: {}"
SPECIAL = 329
DRAWN = 2500
COUNT = SPECIAL + DRAWN + 1
DRAWN_BINARY = 500  # enough for each drawn payload and moment to occur
TYPES = ["uuid", "text", "text", "text", "int4", "PAYLOAD", "timestamptz", "text", "text", "text", "jsonb"]
HEADER_COLUMNS = ("tenant_id", "order")  # one is a keyword of SQL


@pytest.fixture
def from_seed() -> int:
    seed = int(os.environ.get("OUTBOX_SEED", time.time_ns()))
    print(f"OUTBOX_SEED={seed} makes the same rows again")
    return seed


def insert(conn: psycopg.Connection[TupleRow], made: Sequence[Row], payload: str) -> None:
    values = ", ".join(f"%s::{payload if name == 'PAYLOAD' else name}" for name in TYPES)
    columns = ", ".join(f'"{name}"' for name in (*Row._fields[:-1], *HEADER_COLUMNS))
    statement = f"INSERT INTO public.outbox ({columns}) VALUES ({values}, %s, %s)"  # noqa: S608
    with conn.transaction(), conn.cursor() as cursor:
        cursor.executemany(statement.encode(), [(*row[:-1], *row.header_values) for row in made])


STORED: Final[LiteralString] = """
    SELECT id::text, aggregate_type, aggregate_id, event_type, event_version::text, payload,
           occurred_at::text, traceparent, correlation_id, causation_id, headers::text,
           ARRAY[tenant_id, "order"]
    FROM public.outbox
    ORDER BY position
"""


def stored(conn: psycopg.Connection[TupleRow], payload: LiteralString) -> list[Row]:
    """Read the rows back the way the relay does: as text that PostgreSQL prints in UTC."""
    conn.execute("SET TimeZone = 'UTC'")
    conn.execute("SET DateStyle = 'ISO'")
    return [Row(*found) for found in conn.execute(STORED.replace("payload", payload))]


def by_id(arrived: Sequence[Arrived]) -> dict[bytes | None, Arrived]:
    found = {one.record.headers[0][1]: one for one in arrived}
    assert len(found) == len(arrived), "an id came twice"
    return found


def rows_of(seed: int, *, binary: bool) -> list[Row]:
    rng = random.Random(seed)
    drawn = strategies.rows(DRAWN_BINARY if binary else DRAWN, seed, binary=binary)
    made = [*rows(rng, SPECIAL, binary=binary), *drawn]
    return [*made, largest(rng, binary=binary)]


def relay(relayed: Relayed, made: Sequence[Row], payload: LiteralString) -> tuple[list[Row], list[Arrived]]:
    """Insert rows, read them back, relay them, and read the records."""
    with relayed.connect() as conn:
        insert(conn, made, "bytea" if payload == "payload" else "jsonb")
        expected = stored(conn, payload)
    counters = relayed.until_empty("--workers", "2")
    assert counters["published"] == len(made)
    return expected, [_arrived(message) for message in relayed.read()]


def check(kafka: Kafka, expected: Sequence[Row], arrived: Sequence[Arrived]) -> None:
    """Compare the records of a publisher with what the rows say."""
    found = by_id(arrived)
    assert found.keys() == {row.id.encode() for row in expected}
    order: dict[tuple[str, str], list[int]] = defaultdict(list)
    for row in expected:
        one = found[row.id.encode()]
        assert one.record == row_record(row, kafka.topic_of(row.aggregate_type), HEADER_COLUMNS), row
        assert one.partition == partition_of(row.aggregate_id.encode(), kafka.defaults.partitions)
        names = [*HEADERS, "aggregate_type", *HEADER_COLUMNS]
        if row.payload is not None:
            names.append("content-type")
        assert [name for name, value in one.record.headers if value is not None] == names
        order[row.aggregate_type, row.aggregate_id].append(one.offset)
    assert all(offsets == sorted(offsets) for offsets in order.values()), "an aggregate's order was broken"
    assert {one.record.topic for one in arrived} == {kafka.topic_of(name) for name in AGGREGATE_TYPES}
    assert any(one.record.value is None for one in arrived)


def compare(debezium: Sequence[Arrived], relayed: Sequence[Arrived], count: int = COUNT) -> None:
    """Compare the records of the publishers with each other, except for the topic's prefix and the offset."""
    others = by_id(relayed)
    assert len(debezium) == len(relayed) == count
    for one in debezium:
        other = others[one.record.headers[0][1]]
        assert replace(one.record, topic="") == replace(other.record, topic="")
        assert one.partition == other.partition


def add_without_keeping(conn: psycopg.Connection[TupleRow]) -> Row:
    """Write an event whose row never stays; only the log has it."""
    with delete_trigger.allow_deletes(conn):
        event_id = outbox.add(
            conn,
            aggregate_type=AGGREGATE_TYPES[0],
            aggregate_id="gone",
            event_type="Gone",
            payload={"a": 1.50},
            occurred_at=datetime(2026, 11, 30, 1, 2, 3, tzinfo=UTC),
            keep=False,
        )
    moment = "2026-11-30 01:02:03+00"
    unset = (None, None, None, None, (None, None))
    return Row(str(event_id), AGGREGATE_TYPES[0], "gone", "Gone", "1", '{"a": 1.5}', moment, *unset)


def test_relay_and_debezium_write_identical_records_for_jsonb_rows(
    new_relayed: NewRelayed,  # in front, so that its roles go after all databases
    stack: Stack,
    new_database: Callable[[Stack], Database],
    pipeline_name: str,
    from_seed: int,
) -> None:
    made = rows_of(from_seed, binary=False)
    relayed = new_relayed(outbox={"header_columns": list(HEADER_COLUMNS)}, kafka=KAFKA)
    expected, by_relay = relay(relayed, made, "payload::text")
    check(relayed.definition.kafka, expected, by_relay)
    extra = "outbox: {header_columns: [tenant_id, order]}\n"
    with connected_pipeline(stack, new_database(stack), pipeline_name, extra, LISTED) as other:
        insert(other.conn, made, "jsonb")
        assert stored(other.conn, "payload::text") == expected
        gone = add_without_keeping(other.conn)
        *by_debezium, last = sorted(
            other.read(COUNT + 1), key=lambda one: one.record.headers[0][1] == gone.id.encode()
        )
        check(other.definition.kafka, expected, by_debezium)
        assert last.record == row_record(
            gone, other.definition.kafka.topic_of(gone.aggregate_type), HEADER_COLUMNS
        )
        assert len(stored(other.conn, "payload::text")) == COUNT
    compare(by_debezium, by_relay)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_relay_and_debezium_write_identical_records_for_a_partitioned_bytea_outbox(
    new_relayed: NewRelayed,  # in front, so that its roles go after all databases
    stack: Stack,
    new_database: Callable[[Stack], Database],
    pipeline_name: str,
    from_seed: int,
) -> None:
    made = rows_of(from_seed, binary=True)
    relayed = new_relayed(
        outbox={"payload": "bytea", "partition": "daily", "header_columns": list(HEADER_COLUMNS)}, kafka=KAFKA
    )
    expected, by_relay = relay(relayed, made, "payload")
    check(relayed.definition.kafka, expected, by_relay)
    extra = "outbox: {payload: bytea, partition: daily, header_columns: [tenant_id, order]}\n"
    extra += "watch: {heartbeat_interval: off}\n"
    quick = "  config: {heartbeat.interval.ms: 1000}\n"  # 10 s in the profile, which would be a long test
    with connected_pipeline(stack, new_database(stack), pipeline_name, quick + extra, LISTED) as other:
        insert(other.conn, made, "bytea")
        assert stored(other.conn, "payload") == expected
        by_debezium = other.read(len(made))
        check(other.definition.kafka, expected, by_debezium)
        other.conn.execute("CREATE TABLE public.unrelated AS SELECT generate_series(1, 1000)")
        position = other.conn.execute("SELECT pg_current_wal_lsn()").fetchone()
        assert position is not None
        slot_passes(other, position[0])
    compare(by_debezium, by_relay, len(made))


def slot_passes(made: ConnectedPipeline, lsn: str) -> None:
    """Wait until the slot has moved past a position that no captured row has, by heartbeats alone."""
    query = "SELECT confirmed_flush_lsn >= %s::pg_lsn FROM pg_replication_slots WHERE slot_name = %s"
    values = (lsn, made.definition.postgres.slot)
    until(lambda: made.conn.execute(query, values).fetchone() == (True,), "a move of the slot")


def test_python_jsonb_formatting_matches_the_output_of_postgresql(database: Database, from_seed: int) -> None:
    rng = random.Random(from_seed)
    texts = [json_text(rng) for _ in range(3000)] + list(strategies.drawn(strategies.JSON, 500, from_seed))
    with database.connect() as conn:
        query = "SELECT t, t::jsonb::text FROM unnest(%s::text[]) AS t"
        for text, printed in conn.execute(query, (texts,)):
            assert jsonb_text(text) == printed
