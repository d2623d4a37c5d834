"""The change events of ordinary tables, from the real connector: each change has one id of its own."""

from __future__ import annotations

import json
import re
from collections import Counter
from typing import Any

import psycopg
import pytest
from confluent_kafka import Consumer as KafkaConsumer
from confluent_kafka import Message

from fixtures.consumer import running
from fixtures.existing_outbox import ExistingOutbox, tables_connector
from outbox_connectors.connector.record_format import JSON_CONVERTER
from outbox_consumers import Consumer, Event, claim
from outbox_consumers.inbox import schema
from support.waiting import until

pytestmark = pytest.mark.slow

TABLES = """
CREATE TABLE customer (id int PRIMARY KEY, name text);
CREATE TABLE visit (page text);
CREATE TABLE effect (seq bigint GENERATED ALWAYS AS IDENTITY, "table" text, op text, "row" text);
INSERT INTO customer SELECT n, 'old' FROM generate_series(1, 5) AS n;
INSERT INTO visit VALUES ('a'), ('b')
"""
Change = tuple[str, str, str]


def change_everything(conn: psycopg.Connection[Any], first: int) -> list[Change]:
    """Make each kind of change, and return the table, operation and row of each."""
    copied = range(first, first + 40)
    with conn.cursor().copy("COPY customer FROM STDIN") as copy:  # the rows of a page share an LSN
        for n in copied:
            copy.write_row((n, "copied"))
    with conn.cursor().copy("COPY visit FROM STDIN") as copy:
        for page in "cd":
            copy.write_row((page,))
    with conn.transaction():
        for _ in range(2):  # equal changes of one row in one transaction
            conn.execute("UPDATE customer SET name = 'same' WHERE id = 1")
            conn.execute("DELETE FROM customer WHERE id = 2")
            conn.execute("INSERT INTO customer VALUES (2, 'back')")
    conn.execute("UPDATE customer SET id = -id WHERE id = %s", (first,))
    return [
        *(("customer", "c", str(n)) for n in copied),
        *(("visit", "c", page) for page in "cd"),
        *[("customer", "u", "1"), ("customer", "d", "2"), ("customer", "c", "2")] * 2,
        *(("customer", "d", str(first)), ("customer", "c", str(-first))),
    ]


def records_of(existing: ExistingOutbox, topics: list[str]) -> list[Message]:
    settings = {"group.id": existing.name, "auto.offset.reset": "earliest", "enable.auto.commit": False}
    with KafkaConsumer({"bootstrap.servers": existing.database.server.kafka, **settings}) as reader:
        reader.subscribe(topics)
        found: list[Message] = []

        def complete() -> bool:
            found.extend(one for one in reader.consume(1000, 0.5) if not one.error())
            return (
                sum(
                    b'"last"' in (one.value() or b"") and b'"op":"c"' in (one.value() or b"") for one in found
                )
                >= 2
            )

        until(complete, "the last change of both tables")
    return found


@pytest.mark.parametrize("schemas", ["true", "false"])
def test_consumer_applies_each_debezium_change_event_once_even_if_it_is_redelivered(
    existing: ExistingOutbox, schemas: str
) -> None:
    converters = {f"{part}.converter": JSON_CONVERTER for part in ("key", "value")}
    converters |= {f"{part}.converter.schemas.enable": schemas for part in ("key", "value")}
    name, stack = existing.name, existing.database.server
    topics = [f"{name}.public.{table}" for table in ("customer", "visit")]
    # The slot stays behind, so that the changes can be delivered again whenever the test wants it.
    more = {"table.include.list": r"public\.(customer|visit)", "lsn.flush.mode": "manual"}
    existing.start_tables(
        TABLES, tables_connector(**converters, **more, **{"topic.creation.default.partitions": "1"})
    )
    expected = [*(("customer", "r", str(n)) for n in range(1, 6)), ("visit", "r", "a"), ("visit", "r", "b")]
    with existing.database.connect() as conn:
        schema.apply(conn, schema.steps())
        conn.execute("UPDATE customer SET name = 'first' WHERE id = 5")
        before = until(
            lambda: (one := existing.client.offsets(name)) and one.message_type == "UPDATE" and one
        )
        assert before
        expected += [("customer", "u", "5"), *change_everything(conn, 100)]
        until(lambda: existing.client.offsets(name) != before, "a later offset")
        existing.client.stop(name)
        existing.client.set_offset(name, (before.resume_at or 0) + 1)
        existing.client.resume(name)
        expected += change_everything(conn, 200)
        if schemas == "false":
            stack.kill("connect")
            stack.start("connect")
        conn.execute("INSERT INTO customer VALUES (0, 'last'); INSERT INTO visit VALUES ('last')")
        expected += [("customer", "c", "0"), ("visit", "c", "last")]
        records = records_of(existing, topics)
        assert sum(one.value() is not None for one in records) > len(expected), "nothing was repeated"

        check_effects(existing, conn, topics, expected)
        with conn.transaction():
            events = claim(conn, "other", records, record="debezium-changes")
        assert len(events) == len(expected)
        assert all(re.fullmatch(r'\{"id":-?\d+\}|', event.key) for event in events)


@pytest.mark.parametrize(
    ("mode", "price", "weight"), [(None, "B88=", {"scale": 2, "value": "B88="}), ("string", "19.99", "19.99")]
)
def test_decimals_and_before_images_in_change_events_match_the_guide(
    existing: ExistingOutbox, mode: str | None, price: str, weight: object
) -> None:
    properties = {"value.converter": JSON_CONVERTER, "value.converter.schemas.enable": "false"}
    properties |= {"table.include.list": r"public\.item", "topic.creation.default.partitions": "1"}
    properties |= {"decimal.handling.mode": mode} if mode else {}
    existing.start_tables(
        "CREATE TABLE item (id int PRIMARY KEY, price numeric(10,2), weight numeric, name text NOT NULL)",
        tables_connector(**properties),
    )
    existing.sql("""
        INSERT INTO item VALUES (1, 19.99, 19.99, 'a'), (2, 1, 1, 'a');
        UPDATE item SET name = 'b' WHERE id = 1;
        DELETE FROM item WHERE id = 2;
        ALTER TABLE item REPLICA IDENTITY FULL;
        UPDATE item SET name = 'c';
        INSERT INTO item VALUES (3, 1, 1, 'last'), (4, 1, 1, 'last')
    """)
    topic = f"{existing.name}.public.item"
    until(lambda: existing.reader.list_topics(re.compile(re.escape(topic))), "the topic")
    values = filter(None, (record.value() for record in records_of(existing, [topic])))
    inserted, _, updated, deleted, updated_in_full, *_ = map(json.loads, values)

    assert inserted["after"] == {"id": 1, "price": price, "weight": weight, "name": "a"}
    assert inserted["before"] is updated["before"] is None
    assert deleted["before"] == {"id": 2, "price": None, "weight": None, "name": ""}
    assert updated_in_full["before"] == updated["after"]


def check_effects(
    existing: ExistingOutbox, conn: psycopg.Connection[Any], topics: list[str], expected: list[Change]
) -> None:
    name, stack = existing.name, existing.database.server
    app = Consumer(
        name,
        kafka={"bootstrap.servers": stack.kafka},
        dsn=existing.database.conninfo,
        topics=topics,
        record="debezium-changes",
    )
    for table in ("customer", "visit"):
        app.handler(f"public.{table}")(write_effect)
    with running(app):
        done = "SELECT FROM effect WHERE \"row\" IN ('0', 'last')"
        until(lambda: len(conn.execute(done).fetchall()) == 2, "the last effects")
    effects = conn.execute('SELECT "table", op, "row" FROM effect ORDER BY seq').fetchall()
    assert Counter(effects) == Counter(expected)
    assert [one for one in effects if one[2] == "2"] == [one for one in expected if one[2] == "2"]


def write_effect(conn: psycopg.Connection[Any], event: Event) -> None:
    row = event.data["after"] or event.data["before"]
    values = (event.data["source"]["table"], event.data["op"], str(row.get("id", row.get("page"))))
    conn.execute('INSERT INTO effect ("table", op, "row") VALUES (%s, %s, %s)', values)
