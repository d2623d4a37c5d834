"""Whatever a stranger writes into a record becomes an effect or a dead letter, and the next one follows."""

from __future__ import annotations

import logging
import random
from typing import Any

import psycopg
import pytest
from confluent_kafka import Consumer as KafkaConsumer
from confluent_kafka import Message, TopicPartition
from confluent_kafka.admin import NewTopic
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from uuid_utils.compat import uuid7

from fixtures.consumer import QUICK, Bench, create_topic, running, write_effect
from outbox_connectors.shared.kafka.record_headers import read_headers
from outbox_consumers import Consumer, DurableInbox, Event, Reject, RetryStrategy
from outbox_consumers.durable import steps
from outbox_consumers.event_ids import position_id
from outbox_consumers.failures import dead_letter
from outbox_consumers.inbox.key_order import queue_of
from outbox_consumers.inbox.schema import apply
from outbox_pipeline.cli.json_log import JsonLines
from support.kafka_admin import administrator
from support.raw_records import NOT_UTF8, RawRecord, write_raw
from support.run_length import LONG
from support.waiting import PATIENCE_SECONDS, until

LONG_KEY = random.Random(1).randbytes(3000).hex().encode()
UNREADABLE = "Reject: the headers of the record cannot be read: a header name is not UTF-8"


def event(n: int, *headers: tuple[bytes, bytes | None], key: bytes = b"k", value: bytes = b"") -> RawRecord:
    usual = [(b"id", str(uuid7()).encode()), (b"event_type", b"Placed")]
    return RawRecord(value or b'{"n": %d}' % n, key, [*usual, *headers])


def write(bench: Bench, *records: RawRecord) -> None:
    write_raw(bench.server.kafka, bench.topic, records)


def letters(bench: Bench) -> list[dict[str, Any]]:
    with bench.database.connect() as conn:
        return dead_letter.find(conn, dead_letter.DeadLetterFilter(), "inbox")


def committed(bench: Bench) -> int:
    client = KafkaConsumer({"bootstrap.servers": bench.server.kafka, "group.id": f"{bench.topic}.billing"})
    (place,) = client.committed([TopicPartition(bench.topic, 0)], timeout=PATIENCE_SECONDS)
    client.close()
    return int(place.offset)


@pytest.fixture
def traced(monkeypatch: pytest.MonkeyPatch) -> None:
    provider = TracerProvider()
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)


@pytest.fixture
def json_lines(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> pytest.LogCaptureFixture:
    """Write every line as JSON too, as `consume --log-format json` does."""
    monkeypatch.setattr(caplog.handler, "formatter", JsonLines())  # all tests share this handler
    caplog.set_level(logging.INFO)
    return caplog


def test_a_header_name_that_is_not_utf_8_makes_a_dead_letter(
    bench: Bench, traced: None, json_lines: pytest.LogCaptureFixture
) -> None:
    write(bench, event(1), event(2, (NOT_UTF8, b"x")), event(3))
    with running(bench.applying()) as app:
        until(lambda: app.counters.processed == 2 and app.counters.dead_letters == 1)
    assert bench.effects() == [1, 3]
    assert committed(bench) == 3
    (letter,) = letters(bench)
    assert letter["event_id"].bytes[6:] == position_id(bench.topic, 0, 1)[6:]
    assert (letter["error"], letter["headers"], letter["payload"]) == (UNREADABLE, [], b'{"n": 2}')
    assert "dead letter <Event" in json_lines.text


def test_a_redelivered_unreadable_record_does_not_create_a_second_dead_letter(bench: Bench) -> None:
    write(bench, event(1, (NOT_UTF8, b"x")))
    with running(bench.applying()) as app:
        until(lambda: app.counters.dead_letters == 1)
    with running(bench.applying(kafka={"group.id": f"{bench.topic}.again"})) as again:
        until(lambda: again.counters.duplicates == 1)
    assert len(letters(bench)) == 1


def test_offsets_are_committed_after_a_batch_of_only_unreadable_records(bench: Bench) -> None:
    write(bench, *(event(n, (NOT_UTF8, None)) for n in range(40)), event(40))
    with running(bench.applying()) as app:
        until(lambda: app.counters.processed == 1 and app.counters.dead_letters == 40)
    assert committed(bench) == 41


def test_an_unreadable_record_is_copied_to_the_dead_letter_topic(bench: Bench) -> None:
    copies = create_topic(bench.server, f"{bench.topic}.dead")
    write(bench, event(1, (NOT_UTF8, b"x")))
    with running(bench.applying(dead_letter=copies)) as app:
        until(lambda: app.counters.dead_letters == 1)
    copy = first_of(bench, copies)
    headers = dict(read_headers(copy) or [])
    assert copy.value() == b'{"n": 1}'
    assert headers["kafka_dlt-original-topic"] == bench.topic.encode()
    assert headers["outbox_event_id"] == str(letters(bench)[0]["event_id"]).encode()


def first_of(bench: Bench, topic: str) -> Message:
    client = KafkaConsumer({"bootstrap.servers": bench.server.kafka, "group.id": topic})
    client.assign([TopicPartition(topic, 0, 0)])
    message = client.poll(PATIENCE_SECONDS)
    client.close()
    assert message is not None
    return message


def test_a_retried_unreadable_record_becomes_a_dead_letter_with_the_same_id(bench: Bench) -> None:
    write(bench, event(1, (NOT_UTF8, b"x")))
    with running(bench.applying()) as app:
        until(lambda: app.counters.dead_letters == 1)
        (letter,) = letters(bench)
        with bench.database.connect() as conn:
            dead_letter.retry(conn, [letter["position"]], "inbox", rate=0)
        until(lambda: app.counters.dead_letters == 2)
    (again,) = letters(bench)
    assert again["event_id"] == letter["event_id"]
    assert again["error"] == "Reject: the record has no readable event type"


def test_an_unreadable_record_waits_behind_an_event_of_its_key_that_is_awaiting_retry(bench: Bench) -> None:
    """Parking keeps bytes and id as well; when its turn comes it is given up."""
    mended: list[bool] = []
    app = bench.app(retry=QUICK)

    @app.handler("Placed", on_failure="park")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        if event.data["n"] == 1 and not mended:
            raise RuntimeError("not yet")
        write_effect(conn, event)

    write(bench, event(1))
    with running(app):
        until(lambda: app.counters.parked == 1)
        write(bench, event(2, (NOT_UTF8, b"x")), event(3, key=b"other"))
        until(lambda: app.counters.processed == 1 and app.counters.parked == 2)
        mended.append(True)
        until(lambda: app.counters.dead_letters == 1)
    assert bench.effects() == [3, 1]
    assert letters(bench)[0]["event_id"].bytes[6:] == position_id(bench.topic, 0, 1)[6:]


def test_a_durable_inbox_continues_after_an_unreadable_record(bench: Bench) -> None:
    with psycopg.connect(bench.dsn, autocommit=True) as conn:
        apply(conn, steps())
    kafka = {"bootstrap.servers": bench.server.kafka, "group.id": f"{bench.topic}.billing"}
    durable = DurableInbox("billing", kafka=kafka, topics=[bench.topic], dsn=bench.dsn)

    @durable.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        write_effect(conn, event)

    write(bench, event(1), event(2, (NOT_UTF8, b"x")), event(3))
    assert durable._receiver is not None
    with running(durable._receiver) as receiver:
        until(lambda: receiver.counters.processed == 2 and receiver.counters.dead_letters == 1)
    durable._new_worker("one", kill=False).run(lambda: durable.counters.done == 2)
    assert sorted(bench.effects()) == [1, 3]
    assert letters(bench)[0]["error"] == UNREADABLE


def test_a_retried_dead_letter_with_a_long_key_is_queued_under_that_key(bench: Bench) -> None:
    app = bench.app()

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        raise Reject("never")

    write(bench, event(1, key=LONG_KEY))
    with running(app):
        until(lambda: app.counters.dead_letters == 1)
    (letter,) = letters(bench)
    with bench.database.connect() as conn:
        assert len(dead_letter.retry(conn, [letter["position"]], "inbox", rate=0)) == 1
    assert bench.query("SELECT queue FROM inbox_job") == [(queue_of(dead_letter.event_of(letter)),)]


STRANGE = {
    "no key": event(1, key=b""),
    "key that is no text": event(1, key=b"\xff\0\xfe"),
    "many headers": event(1, *((b"h%d" % n, b"x") for n in range(5000))),
    "the same header again and again": event(1, *[(b"id", b"other"), (b"event_type", b"Other")] * 50),
    "header without a name": event(1, (b"", None)),
    "header with a NUL in its name": event(1, (b"a\0b", b"a\0b")),
    "values that are no text": event(
        1, (b"traceparent", b"\xff"), (b"event_version", b"\xff"), (b"headers", b"[")
    ),
    "id with a NUL": RawRecord(b'{"n": 1}', b"k", [(b"id", b"1\x002"), (b"event_type", b"Placed")]),
    "id that is no text": RawRecord(b'{"n": 1}', b"k", [(b"id", b"\xff\xfe"), (b"event_type", b"Placed")]),
    "id without an end": RawRecord(b'{"n": 1}', b"k", [(b"id", b"1" * 100_000), (b"event_type", b"Placed")]),
    "no time": RawRecord(b'{"n": 1}', b"k", [(b"event_type", b"Placed")], timestamp=-1),
    "a time long ago": RawRecord(b'{"n": 1}', b"k", [(b"event_type", b"Placed")], timestamp=1),
    "JSON without a bottom": event(1, value=b"[" * 100_000),
    "half of a surrogate pair": event(1, value=b'{"n": "\\ud800"}'),
    "key too long for an index": event(2, key=LONG_KEY),
}

# The short form takes one strange key, header, id, time and value with on_failure="park".
ALSO_PARKED = (
    "key too long for an index",
    "header with a NUL in its name",
    "id with a NUL",
    "no time",
    "half of a surrogate pair",
)


@pytest.mark.parametrize(
    ("record", "on_failure"),
    [
        pytest.param(record, on_failure, id=f"{name}-{on_failure}")
        for name, record in STRANGE.items()
        for on_failure in ("dead_letter", "park")
        if LONG or on_failure == "dead_letter" or name in ALSO_PARKED
    ],
)
def test_a_malformed_kafka_record_does_not_block_the_consumer(
    bench: Bench, traced: None, record: RawRecord, on_failure: Any
) -> None:
    """A handler that looks at everything and repeats what it saw in its error does not stand still at it."""
    app = bench.app(retry=RetryStrategy(max_attempts=1, wait=0.05, exponential_wait=0))
    app._dead_letter_topic = create_topic(bench.server, f"{bench.topic}.dead")
    observe(app, on_failure)
    write(bench, event(0, key=b"first"), record, event(9, key=b"last"))
    with running(app):
        until(lambda: {0, 9} <= set(bench.effects()))
        until(lambda: app.counters.processed == 3 or app.counters.dead_letters == 1)
    assert committed(bench) == 3


def observe(app: Consumer, on_failure: Any) -> None:
    """Handle an event as an application does that trusts nobody; all but the first and last one fail."""

    @app.handler("Placed", on_failure=on_failure)
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        whole = [event.data, event.key, event.version, event.headers, event.traceparent, event.occurred_at]
        if event.data["n"] not in (0, 9):
            raise ValueError(f"{event!r}: " + "".join(str(part) for part in whole))
        write_effect(conn, event)


@pytest.mark.parametrize("text", [b"\\u0000", b"\\ud800"])
def test_a_retried_event_becomes_a_dead_letter_even_if_postgresql_cannot_store_its_error(
    bench: Bench, text: bytes
) -> None:
    app = bench.app(retry=RetryStrategy(max_attempts=3, exponential_wait=0))

    @app.handler("Placed", on_failure="park")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        raise ValueError(event.data)

    write(bench, event(1, value=b'"%s"' % text))
    with running(app):
        until(lambda: app.counters.dead_letters == 1)


@pytest.mark.parametrize(("size", "limit"), [(999_800, 2_000_000), (5000, 2000)], ids=["client", "topic"])
def test_a_record_too_large_for_the_dead_letter_topic_does_not_block_the_next_record(
    bench: Bench, size: int, limit: int
) -> None:
    copies = NewTopic(f"{bench.topic}.dead", 1, 1, config={"max.message.bytes": str(limit)})
    admin = administrator({"bootstrap.servers": bench.server.kafka})
    admin.create_topics([copies])[copies.topic].result(PATIENCE_SECONDS)
    until(lambda: copies.topic in admin.list_topics(timeout=PATIENCE_SECONDS).topics, "the dead letter topic")
    event_id = bench.send(b"x" * size, partition=0)
    bench.send({"n": 2}, partition=0)
    bench.flush()
    with running(bench.applying(dead_letter=copies.topic)) as app:
        until(lambda: app.counters.processed == 1)
    assert letters(bench)[0]["payload"] == b"x" * size
    headers = dict(read_headers(first_of(bench, copies.topic)) or [])
    assert headers["outbox_event_id"] == str(event_id).encode()
    assert headers["outbox_record_omitted"] == b"too large"
