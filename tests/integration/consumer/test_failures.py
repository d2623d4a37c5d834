"""What becomes of events that fail: blocked, parked, dead letters, or the consumer stops. Nothing is lost."""

from __future__ import annotations

import struct
from collections import Counter, deque
from functools import partial
from typing import Any

import psycopg
import pytest
from confluent_kafka import Consumer as KafkaConsumer
from confluent_kafka.admin import NewTopic

from fixtures.consumer import QUICK, Bench, running, write_effect
from outbox_consumers import Consumer, DeadLetterLimit, Event, Policies, Reject, RetryStrategy
from outbox_consumers.errors import Failed, Stopped, TooManyDeadLetters, UnknownEventType
from outbox_consumers.failures import dead_letter
from outbox_consumers.handlers.routes import OnFailure
from support.kafka_admin import administrator
from support.waiting import PATIENCE_SECONDS, until

TWICE = RetryStrategy(max_attempts=2, wait=0.05, exponential_wait=0)


class Broken:
    """Numbers whose events fail, until a test mends them."""

    def __init__(self, *numbers: int) -> None:
        self.numbers = set(numbers)
        self.calls: list[int] = []


def failing(bench: Bench, broken: Broken, on_failure: OnFailure, **settings: Any) -> Consumer:
    app = bench.app(**({"retry": TWICE} | settings))

    @app.handler("Placed", on_failure=on_failure)
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        number = event.data["n"]
        broken.calls.append(number)
        write_effect(conn, event)
        if number in broken.numbers:
            raise RuntimeError(f"broken {number}")

    return app


def letters(bench: Bench) -> list[dict[str, Any]]:
    with bench.database.connect() as conn:
        return dead_letter.find(conn, dead_letter.DeadLetterFilter(), "inbox")


@pytest.mark.core
def test_an_event_that_fails_too_often_becomes_a_dead_letter(bench: Bench) -> None:
    broken = Broken(3)
    for n in range(6):
        bench.send({"n": n}, partition=0, key=f"k{n}")
    bench.flush()
    with running(failing(bench, broken, "dead_letter")) as app:
        until(lambda: app.counters.processed == 5 and app.counters.dead_letters == 1)
    assert bench.effects() == [0, 1, 2, 4, 5]
    (letter,) = letters(bench)
    assert (letter["consumer"], letter["event_id"], letter["event_type"]) == (
        "billing",
        bench.sent[3],
        "Placed",
    )
    assert (letter["topic"], letter["partition"], letter["offset"]) == (bench.topic, 0, 3)
    assert (letter["key"], letter["payload"]) == (b"k3", b'{"n": 3}')
    assert letter["headers"][0] == ["id", str(bench.sent[3])]
    assert (letter["attempts"], letter["error"]) == (2, "RuntimeError: broken 3")
    assert letter["first_failed_at"] <= letter["last_failed_at"]


def test_a_rejected_event_becomes_a_dead_letter_once_even_if_redelivered(bench: Bench) -> None:
    app = bench.app()

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        write_effect(conn, event)
        raise Reject("never\0 ever")

    event_id = bench.send(b'{"n": 1, "odd": "\xc3\xa9"}')
    bench.send({"n": 1}, id=event_id)
    bench.flush()
    with running(app):
        until(lambda: app.counters.dead_letters == 1 and app.counters.duplicates == 1)
    (letter,) = letters(bench)
    assert letter["payload"] == b'{"n": 1, "odd": "\xc3\xa9"}'
    assert letter["error"] == "Reject: never\\x00 ever"
    assert bench.effects() == []


@pytest.mark.core
def test_retried_dead_letters_are_handled_once_and_in_order(bench: Bench) -> None:
    broken = Broken(0, 1, 2)
    for n in range(4):
        bench.send({"n": n}, key="k")
    bench.flush()
    app = failing(bench, broken, "dead_letter")
    with running(app):
        until(lambda: app.counters.dead_letters == 3 and app.counters.processed == 1)
        broken.numbers.clear()
        with bench.database.connect() as conn:
            positions = [letter["position"] for letter in letters(bench)]
            assert len(dead_letter.retry(conn, positions, "inbox", rate=0)) == 3
        until(lambda: app.counters.unparked == 3)
        bench.send({"n": 1}, key="k", id=bench.sent[1])
        bench.flush()
        until(lambda: app.counters.duplicates == 1)
    assert bench.effects() == [3, 0, 1, 2]
    assert letters(bench) == []
    bench.applied_once()


@pytest.mark.slow
def test_a_retried_dead_letter_that_still_fails_becomes_a_dead_letter_again(bench: Bench) -> None:
    broken = Broken(0)
    bench.send({"n": 0})
    bench.flush()
    app = failing(bench, broken, "dead_letter", retry=QUICK)  # which sets no max_attempts
    with running(app):
        until(lambda: app.counters.dead_letters == 1)
        with bench.database.connect() as conn:
            dead_letter.retry(conn, [letters(bench)[0]["position"]], "inbox", rate=10)
        until(lambda: app.counters.dead_letters == 2)
    (letter,) = letters(bench)
    assert letter["attempts"] == 5


@pytest.mark.slow
def test_a_deferred_event_set_to_stop_on_failure_keeps_retrying_and_blocks_its_key(bench: Bench) -> None:
    broken, attempts = Broken(0), []
    app = failing(bench, broken, "park", retry=QUICK)

    @app.handler("Paid", on_failure="stop")
    def paid(conn: psycopg.Connection[Any], event: Event) -> None:
        attempts.append(event.id)
        raise ValueError("not yet")

    for number, kind in enumerate(("Placed", "Paid", "Placed")):
        bench.send({"n": number}, kind=kind)
    bench.flush()
    with running(app):
        until(lambda: bench.query("SELECT count(*) FROM inbox_job") == [(3,)])
        broken.numbers.clear()
        until(lambda: len(attempts) > 6 or letters(bench))
    assert (letters(bench), bench.effects()) == ([], [0])


def test_a_discarded_dead_letter_is_deleted_and_its_redelivery_is_skipped(bench: Bench) -> None:
    broken = Broken(0)
    event_id = bench.send({"n": 0})
    bench.flush()
    app = failing(bench, broken, "dead_letter")
    with running(app):
        until(lambda: app.counters.dead_letters == 1)
        with bench.database.connect() as conn:
            assert len(dead_letter.discard(conn, [letters(bench)[0]["position"]], "inbox")) == 1
        bench.send({"n": 0}, id=event_id)
        bench.flush()
        until(lambda: app.counters.duplicates == 1)
    assert letters(bench) == []


def test_setting_a_failed_event_aside_for_retry_delays_only_its_aggregate_and_keeps_order(
    bench: Bench,
) -> None:
    broken = Broken(2)
    for n in range(20):
        bench.send({"n": n}, partition=0, key=f"k{n % 2}")
    bench.flush()
    app = failing(bench, broken, "park", retry=RetryStrategy(wait=0.2, exponential_wait=0))
    with running(app):
        until(lambda: app.counters.parked >= 9)
        until(lambda: [n for n in bench.effects() if n % 2] == list(range(1, 20, 2)))
        assert [n for n in bench.effects() if n % 2 == 0] == [0]
        until(lambda: broken.calls.count(2) > 3)
        broken.numbers.clear()
        until(lambda: app.counters.processed == 20)
    assert [n for n in bench.effects() if n % 2 == 0] == list(range(0, 20, 2))
    assert bench.query("SELECT count(*) FROM inbox_job") == [(0,)]
    bench.applied_once()


def test_events_set_aside_for_retry_stay_in_order_across_a_consumer_restart(bench: Bench) -> None:
    broken = Broken(0)
    for n in range(3):
        bench.send({"n": n}, key="k")
    bench.flush()
    retry = RetryStrategy(wait=0.2, exponential_wait=0)
    with running(failing(bench, broken, "park", retry=retry)) as app:
        until(lambda: app.counters.parked == 3)
    bench.send({"n": 3}, key="k")
    bench.flush()
    with running(failing(bench, broken, "park", retry=retry)) as heir:
        until(lambda: heir.counters.parked == 1)
        broken.numbers.clear()
        until(lambda: heir.counters.processed == 4)
    assert bench.effects() == [0, 1, 2, 3]
    bench.applied_once()


def test_an_event_set_aside_for_retry_becomes_a_dead_letter_after_its_last_attempt(
    bench: Bench,
) -> None:
    broken = Broken(0)
    for n in range(3):
        bench.send({"n": n}, key="k")
    bench.flush()
    with running(failing(bench, broken, "park")) as app:
        until(lambda: app.counters.dead_letters == 1 and app.counters.processed == 2)
    assert bench.effects() == [1, 2]
    assert letters(bench)[0]["event_id"] == bench.sent[0]


def test_consumer_stopped_by_a_failing_event_resumes_at_that_event_after_a_restart(bench: Bench) -> None:
    broken = Broken(1)
    for n in range(3):
        bench.send({"n": n}, partition=0)
    bench.flush()
    with pytest.raises(Stopped, match="failed 2 times: RuntimeError: broken 1"):
        failing(bench, broken, "stop").run()
    assert bench.effects() == [0]
    broken.numbers.clear()
    with running(failing(bench, broken, "stop")) as app:
        until(lambda: app.counters.processed == 2)
    bench.applied_once()


def test_consumer_stops_after_too_many_dead_letters_in_a_row(bench: Bench) -> None:
    broken = Broken(*range(40))
    bench.send_many(40)
    app = failing(
        bench, broken, "dead_letter", policies=Policies(dead_letter_limit=DeadLetterLimit(in_a_row=5))
    )
    with pytest.raises(TooManyDeadLetters, match="5 events in a row became dead letters"):
        app.run()
    assert len(letters(bench)) == 5
    broken.numbers.clear()
    with running(bench.applying()) as heir:
        until(lambda: heir.counters.processed == 35)


def test_unknown_event_types_stop_the_consumer_or_become_dead_letters_as_configured(bench: Bench) -> None:
    bench.send({"n": 0}, kind="Unheard", partition=0)
    bench.send({"n": 1}, partition=0)
    bench.flush()
    with pytest.raises(UnknownEventType, match="no handler for <Event Unheard"):
        bench.applying(policies=Policies(unknown="fail")).run()
    with running(bench.applying(policies=Policies(unknown="dead_letter"))) as app:
        until(lambda: app.counters.processed == 1 and app.counters.dead_letters == 1)
    assert letters(bench)[0]["error"] == "Reject: no handler for this event type"


def test_consumer_set_to_fail_on_unknown_types_stops_at_a_pending_retry_without_a_handler(
    bench: Bench,
) -> None:
    broken = Broken(0)
    bench.send({"n": 0}, partition=0)
    bench.flush()
    patient = RetryStrategy(max_attempts=1000, wait=0.05, exponential_wait=0)
    with running(failing(bench, broken, "park", retry=patient)) as app:
        until(lambda: app.counters.parked == 1)
    other = bench.app(policies=Policies(unknown="fail"))
    other.handler("Other")(lambda conn, event: None)
    with pytest.raises(UnknownEventType, match="no handler for <Event Placed"):
        other.run()
    assert letters(bench) == []
    broken.numbers.clear()
    with running(failing(bench, broken, "park")) as app:  # the event is still parked
        until(lambda: app.counters.unparked == 1)
    assert bench.effects() == [0]


def test_a_handler_can_stop_the_consumer_while_retrying_an_event_that_was_set_aside(bench: Bench) -> None:
    broken = Broken(0)
    bench.send({"n": 0}, partition=0)
    bench.flush()
    patient = RetryStrategy(max_attempts=1000, wait=0.05, exponential_wait=0)
    with running(failing(bench, broken, "park", retry=patient)) as app:
        until(lambda: app.counters.parked == 1)
    stopping = bench.app()

    @stopping.handler("Placed", on_failure="park")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        raise Stopped("the disk is full")

    with pytest.raises(Stopped, match="the disk is full"):
        stopping.run()
    assert letters(bench) == []


@pytest.mark.slow
def test_an_event_is_retried_until_it_can_be_copied_to_the_dead_letter_topic(bench: Bench) -> None:
    topic = f"{bench.topic}.dead"
    broken = Broken(1)
    event_id = bench.send({"n": 0}, partition=2)
    bench.flush()
    limit = DeadLetterLimit(in_a_row=1)  # of letters that are written, not of those the topic did not take
    app = failing(bench, broken, "dead_letter", dead_letter=topic, policies=Policies(dead_letter_limit=limit))
    with pytest.raises(Failed, match=f"no such dead letter topic: {topic}; create it"):
        app.run()
    admin = administrator({"bootstrap.servers": bench.server.kafka})
    admin.create_topics([NewTopic(topic, 1, 1)])[topic].result(PATIENCE_SECONDS)
    until(lambda: topic in admin.list_topics(timeout=PATIENCE_SECONDS).topics)
    with running(app):
        until(lambda: app.counters.processed == 1)
        admin.delete_topics([topic])[topic].result(PATIENCE_SECONDS)
        until(lambda: topic not in admin.list_topics(timeout=PATIENCE_SECONDS).topics)
        bad = bench.send(b'{"n": 1}', partition=2, key="k1")
        bench.flush()
        until(lambda: app.counters.failures >= 4)  # the topic is gone: nothing is given up
        assert letters(bench) == []
        admin.create_topics([NewTopic(topic, 1, 1)])[topic].result(PATIENCE_SECONDS)
        until(lambda: app.counters.dead_letters == 1)
    reader = KafkaConsumer(
        {"bootstrap.servers": bench.server.kafka, "group.id": topic, "auto.offset.reset": "earliest"}
    )
    reader.subscribe([topic])
    (record,) = until(lambda: reader.consume(1, 1))
    reader.close()
    headers = dict(record.headers() or [])
    assert (record.key(), record.value()) == (b"k1", b'{"n": 1}')
    assert headers["id"] == str(bad).encode()
    assert headers["kafka_dlt-original-topic"] == bench.topic.encode()
    assert headers["kafka_dlt-original-partition"] == struct.pack("!i", 2)
    assert headers["kafka_dlt-original-offset"] == struct.pack("!q", 1)
    assert headers["kafka_dlt-exception-fqcn"] == b"builtins.RuntimeError"
    assert headers["kafka_dlt-exception-message"] == b"broken 1"
    assert event_id in bench.sent


@pytest.mark.parametrize("kind", ["handler", "batch handler"])
def test_a_failing_event_causes_other_events_to_be_rerun_only_in_a_batch_handler(
    bench: Bench, kind: str
) -> None:
    app = bench.app(retry=TWICE)
    calls: list[int] = []

    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        calls.append(event.data["n"])
        write_effect(conn, event)
        if event.data["n"] in (70, 150):
            raise Reject("never")

    if kind == "batch handler":
        app.batch_handler("Placed")(lambda conn, events: deque(map(partial(placed, conn), events)))
    else:
        app.handler("Placed")(placed)
    for n in range(200):
        bench.send({"n": n}, partition=0)
    bench.flush()
    with running(app):
        until(lambda: app.counters.processed == 198)
    assert max(Counter(calls).values()) == (1 if kind == "handler" else 2)
    assert bench.effects() == [n for n in range(200) if n not in (70, 150)]
