"""Consumers of other outboxes' records: each event once, also after parking, a dead letter and a retry."""

from __future__ import annotations

import asyncio
import json
import re
import threading
from collections.abc import Iterator
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from io import BytesIO
from typing import Any

import fastavro
import psycopg
import pytest
from aiokafka import ConsumerRecord
from confluent_kafka import Message

from fixtures.consumer import Bench, running, write_effect
from fixtures.stack import Database
from outbox_connectors.shared.service.signals import Interruption
from outbox_consumers import DurableInbox, Event, RecordLayout, Reject, claim, claim_async
from outbox_consumers.errors import UsageError
from outbox_consumers.inbox import job_tables, schema
from outbox_pipeline import cli
from support import pages
from support.secret_files import from_file
from support.waiting import until

GUIDE = pages.read("how-to/consume/consume-other-outboxes")
IN_VALUE = RecordLayout(
    id="value:id", type="value:type", key="value:of", version="value:v", data="value:body"
)
FIELDS = {"id": "long", "type": "string", "n": "int"}
AVRO = {"type": "record", "name": "Order", "fields": [{"name": n, "type": t} for n, t in FIELDS.items()]}


def documented(name: str, registry: str = "") -> RecordLayout:
    """Run the guide's example that defines a layout."""
    (code,) = [block for block in re.findall(r"```python\n(.*?)```", GUIDE, re.S) if f"\n{name} = " in block]
    names: dict[str, Any] = {"RecordLayout": RecordLayout}
    exec(code.replace('"http://registry:8081"', f'"{registry}", "max.retries": 0'), names)
    layout: RecordLayout = names[name]
    return layout


def send(bench: Bench, *values: bytes) -> None:
    for value in values:
        bench.producer.produce(bench.topic, value, partition=0)
    bench.flush()


def placed(number: int, key: str = "a") -> bytes:
    return json.dumps({"id": number, "type": "Placed", "of": key, "v": 2, "body": {"n": number}}).encode()


def retry(bench: Bench, *selection: str) -> None:
    assert cli.run(["dead-letters", "retry", "--dsn", from_file(bench.dsn), *selection], Interruption()) == 0


def test_events_from_a_third_party_outbox_keep_their_fields_and_order_across_retries(bench: Bench) -> None:
    app = bench.app(record=IN_VALUE)
    errors = {10: RuntimeError("later"), 30: Reject("no")}
    app.upcast("Placed", from_version=2)(lambda data: {"n": data["n"] * 10})

    @app.handler("Placed", on_failure="park", version=3)
    def handle(conn: psycopg.Connection[Any], event: Event) -> None:
        if error := errors.get(event.data["n"]):
            raise error
        write_effect(conn, event)

    send(bench, placed(1), placed(2), placed(3, "b"), placed(1), placed(4, "c"))
    with running(app):
        until(lambda: bench.effects() == [40])
        errors.clear()
        until(lambda: app.counters.processed == 3)
        retry(bench, "--key", "b")
        until(lambda: app.counters.processed == 4)
    effects = bench.query("SELECT key, n FROM effect JOIN inbox USING (event_id) ORDER BY place")
    assert effects == [("c", 40), ("a", 10), ("a", 20), ("b", 30)]


def test_unreadable_records_are_deduplicated_when_retried_with_a_fixed_decoder(bench: Bench) -> None:
    send(bench, placed(1), b"#" + placed(1), b"#" + placed(2), b"#" + placed(2), b"never JSON")
    app = bench.app(record=IN_VALUE)
    app.handler("Placed", version=2)(write_effect)
    with running(app):
        until(lambda: app.counters.dead_letters == 4)
    repaired = RecordLayout(
        id="value:id", type="value:type", data="value:body", decode=lambda raw: json.loads(raw.lstrip(b"#"))
    )
    retry(bench, "--error", "not JSON")
    with running(bench.applying(record=repaired)) as app:
        until(lambda: not bench.query("SELECT FROM inbox_job"))
    assert (bench.effects(), app.counters.duplicates) == ([1, 2], 2)
    assert bench.query("SELECT payload FROM inbox_dead_letter") == [(b"never JSON",)]


def test_job_queue_handles_both_third_party_outbox_records_and_directly_added_jobs(bench: Bench) -> None:
    kafka = {"bootstrap.servers": bench.server.kafka, "group.id": bench.topic}
    durable = DurableInbox("billing", kafka=kafka, topics=[bench.topic], dsn=bench.dsn, record=IN_VALUE)
    rejected = {2}

    @durable.handler("Placed", version="any")
    def handle(conn: psycopg.Connection[Any], event: Event) -> None:
        if event.data["n"] in rejected:
            raise Reject("no")
        write_effect(conn, event)

    send(bench, placed(1), placed(1), placed(2))
    assert durable._receiver is not None
    with bench.database.connect() as conn:
        schema.apply(conn, job_tables.steps())
        with running(durable._receiver) as receiver:
            until(lambda: receiver.counters.processed == 2)
        durable.put(conn, "Placed", {"n": 3}, key="own", allow_autocommit=True)
        durable._new_worker("one", kill=False).run(lambda: bool(durable.dead(conn)))
        assert [(job.event.key, job.event.data) for job in durable.dead(conn)] == [("a", {"n": 2})]
        rejected.clear()
        retry(bench, "--key", "a")
        durable._new_worker("two", kill=False).run(lambda: durable.counters.done == 3)
    assert bench.query("SELECT key, n FROM effect ORDER BY n") == [("a", 1), ("a", 2), ("own", 3)]


def test_claim_accepts_kafka_records_and_returns_only_new_events(database: Database) -> None:
    value = b'{"meta": {"id": 17, "at": 1767225600000}, "body": {"order": "42"}}'
    layout, message = documented("nested"), Message("shop.Placed", 0, 0, None, value)
    others = [ConsumerRecord(f"shop.{t}", 0, 1, 0, 0, None, value, 0, 0, 0, ()) for t in ("Placed", "Paid")]
    with database.connect() as conn, conn.transaction():
        schema.apply(conn, schema.steps())
        (event,) = claim(conn, "billing", [message, message], record=layout)
        assert claim(conn, "billing", ["17"], scope="shop.Placed") == set()
        with pytest.raises(UsageError, match="a str is not a Kafka record"):
            claim(conn, "billing", ["17"], record="debezium")
    assert (event.type, event.key, event.occurred_at) == ("Placed", "42", datetime(2026, 1, 1, tzinfo=UTC))

    async def new_types() -> list[str]:
        async with await psycopg.AsyncConnection.connect(database.conninfo) as conn:
            return [event.type for event in await claim_async(conn, "billing", others, record=layout)]

    assert asyncio.run(new_types()) == ["Paid"]


@pytest.fixture
def registry_stub() -> Iterator[tuple[str, threading.Event]]:
    """A stub of a Schema Registry's HTTP interface, not a real one. Answers 503 until the event is set."""
    available = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            status = 503 if not available.is_set() else 200 if self.path.startswith("/schemas/ids/7") else 404
            body = {"schema": json.dumps(AVRO)} if status == 200 else {"error_code": status, "message": "no"}
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}", available
        server.shutdown()


def avro(number: int) -> bytes:
    body = BytesIO()
    fastavro.schemaless_writer(body, AVRO, {"id": number, "type": "Placed", "n": number})
    return b"\0\0\0\0\7" + body.getvalue()


@pytest.mark.parametrize("concurrency", [1, 4])
def test_avro_records_are_retried_until_the_schema_registry_is_available(
    bench: Bench, concurrency: int, registry_stub: tuple[str, threading.Event]
) -> None:
    url, available = registry_stub
    send(bench, avro(1), avro(1), b"this is not Avro", avro(2)[:-3], avro(3))
    with running(bench.applying(record=documented("avro", url), concurrency=concurrency)) as app:
        until(lambda: app.counters.failures >= 2)
        assert bench.query("SELECT FROM inbox") == []
        available.set()
        until(lambda: app.counters.processed + app.counters.duplicates + app.counters.dead_letters == 5)
    assert (sorted(bench.effects()), app.counters.duplicates, app.counters.dead_letters) == ([1, 3], 1, 2)
