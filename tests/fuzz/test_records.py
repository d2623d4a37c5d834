"""Any record is handled or becomes a dead letter, the next one follows, and all of it can be shown."""

from __future__ import annotations

import json
import random
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from hypothesis import strategies as st
from psycopg.types.json import Jsonb

from fixtures.consumer import Bench, create_topic, running
from fuzz.hostile_values import BYTES, DOCUMENTS, TEXTS
from fuzz.runner import assert_printable, fuzz, outboxctl
from outbox_connectors.definition_file import loading
from outbox_connectors.record import HEADERS
from outbox_connectors.shared.text.escaping import json_text
from outbox_consumers import Consumer, DeadLetterLimit, DurableInbox, Event, Policies, RetryStrategy
from outbox_consumers.durable import steps
from outbox_consumers.inbox import schema
from outbox_pipeline.cli import tailed_records
from outbox_pipeline.servers.kafka import topic_reader
from support.raw_records import RawRecord, write_raw
from support.waiting import until

RETRY = RetryStrategy(max_attempts=3, exponential_wait=0)
NO_LIMIT = DeadLetterLimit(in_a_row=10**9, ratio=1.0)
PARTS = st.none() | BYTES.map(lambda part: part[:20_000])
JSON = (TEXTS | DOCUMENTS).map(lambda document: json.dumps(document).encode()[:50_000])
NESTED = st.sampled_from((500, 950, 980, 2000)).map(lambda depth: b"[" * depth + b"]" * depth)
NAMES = st.sampled_from([name.encode() for name in HEADERS]) | BYTES.map(lambda name: name[:300])
USUAL = st.tuples(
    st.tuples(st.just(b"id"), st.none() | st.uuids().map(lambda one: str(one).encode()) | PARTS),
    st.tuples(st.just(b"event_type"), st.sampled_from((b"Placed", b"Parked"))),
)
OTHERS = st.lists(st.tuples(NAMES, PARTS | JSON), max_size=3)
RECORDS = st.lists(
    st.builds(
        RawRecord,
        value=st.one_of(JSON, NESTED, PARTS),
        key=PARTS | st.just(random.Random(1).randbytes(3000).hex().encode()),
        headers=st.builds(lambda usual, others: [*usual, *others], USUAL, OTHERS) | OTHERS,
        timestamp=st.sampled_from((None, -1)),
    ),
    min_size=1,
    max_size=4,
)


def handle(conn: psycopg.Connection[Any], event: Event) -> None:
    """Read all of an event and pass it to the database; a payload that is a string becomes the error."""
    if isinstance(event.data, str):
        raise ValueError(event.data)
    read = (event.type, event.key, event.version, event.occurred_at, event.traceparent, event.headers)
    conn.execute("SELECT %s, %s", (Jsonb(event.data), str(read))).fetchall()


def finished(app: Consumer) -> int:
    counters = app.counters
    return counters.processed + counters.dead_letters + counters.duplicates + counters.skipped


def check_output(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    """Check the log and the dead letters, and remove both."""
    log = caplog.text
    caplog.clear()
    assert_printable(log)
    assert "\nerror: forged" not in log, "a log line is forged"
    assert max(map(len, log.split("\n"))) < 10_000, "a log line is too long"
    for command in (("dead-letters", "list"), ("dead-letters", "show"), ("--json", "dead-letters", "show")):
        assert outboxctl(*command) == 0
    assert outboxctl("dead-letters", "discard", "--yes") == 0


@pytest.fixture(autouse=True)
def environment(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {**bench.server.environ, "PGDATABASE": bench.database.name}.items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def reader(bench: Bench) -> Iterator[topic_reader.Reader]:
    example = Path(__file__).parents[2] / "connectors/outbox.yaml"
    with topic_reader.Reader(loading.load(example, bench.server.environ).kafka) as opened:
        until(lambda: opened.follow(re.compile(bench.topic)))
        yield opened


@pytest.mark.slow
def test_fuzzed_records_do_not_block_a_consumer_or_garble_the_tail_output(
    bench: Bench, reader: topic_reader.Reader, caplog: pytest.LogCaptureFixture
) -> None:
    copies = create_topic(bench.server, f"{bench.topic}.dead")
    app = bench.app(
        retry=RETRY,
        policies=Policies(unknown="dead_letter", untyped="dead_letter", dead_letter_limit=NO_LIMIT),
        dead_letter=copies,
    )
    app.handler("Placed", on_failure="dead_letter")(handle)
    app.handler("Parked", on_failure="park")(handle)

    def check(records: list[RawRecord]) -> None:
        written = write_raw(bench.server.kafka, bench.topic, records) + len(records)
        until(lambda: finished(app) >= written, "the end of every record")
        check_output(bench, caplog)
        for arrived in reader.read(0.1):
            assert (
                "".join(tailed_records.row(arrived)) + json_text(tailed_records.document(arrived))
            ).isprintable()

    with running(app):
        fuzz(RECORDS, check, examples=25)


@pytest.mark.slow
def test_fuzzed_records_in_a_durable_inbox_are_handled_or_become_dead_letters(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    with bench.database.connect() as conn:
        schema.apply(conn, steps())
    kafka = {"bootstrap.servers": bench.server.kafka, "group.id": bench.topic}
    inbox = DurableInbox(
        "billing",
        kafka=kafka,
        topics=[bench.topic],
        dsn=bench.dsn,
        retry=RETRY,
        policies=Policies(untyped="dead_letter"),
    )
    for event_type in ("Placed", "Parked"):
        inbox.handler(event_type)(handle)
    receiver = inbox._receiver
    assert receiver is not None
    receiver._limit = NO_LIMIT

    def check(records: list[RawRecord]) -> None:
        written = write_raw(bench.server.kafka, bench.topic, records) + len(records)
        until(lambda: finished(receiver) >= written, "the receipt of every record")
        worker = inbox._new_worker("one", kill=False)
        worker.run(lambda: inbox.counters.done + inbox.counters.dead >= receiver.counters.processed)
        check_output(bench, caplog)

    with running(receiver):
        fuzz(RECORDS, check, examples=15)
