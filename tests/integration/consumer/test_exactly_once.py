"""The consumer's promise on real PostgreSQL and Kafka: each effect once, whatever goes wrong."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

import psycopg
import pytest

from fixtures.consumer import Bench, running, write_effect
from outbox_consumers import Event, Reject, RetryStrategy, Skip
from support.waiting import until


@pytest.mark.core
def test_consumer_applies_every_event_once_and_in_order_per_key(bench: Bench) -> None:
    bench.send_many(2000)
    with running(bench.applying()) as app:
        until(lambda: app.counters.processed == 2000)
    bench.applied_once()
    bench.applied_in_order()


def test_a_restarted_consumer_does_not_reread_events_that_it_has_handled(bench: Bench) -> None:
    """A second run finds nothing to do: every partition's offset was committed when the first left."""
    bench.send_many(500)
    with running(bench.applying()) as app:
        until(lambda: app.counters.processed == 500)
    bench.send({"n": 500})
    bench.flush()
    with running(bench.applying()) as again:
        until(lambda: again.counters.processed == 1)
    assert again.counters.duplicates == 0
    bench.applied_once()


def test_consumer_skips_duplicate_events_within_a_batch_and_across_batches(bench: Bench) -> None:
    ids = [bench.send({"n": n}, partition=0) for n in range(50)]
    for n, event_id in enumerate(ids):
        bench.send({"n": n}, id=event_id, partition=0)
        bench.send({"n": n}, id=event_id, partition=1)
    bench.flush()
    with running(bench.applying()) as app:
        until(lambda: app.counters.processed + app.counters.duplicates == 150)
    assert app.counters.processed == 50
    bench.applied_once()


def test_two_consumers_of_one_database_each_handle_every_event(bench: Bench) -> None:
    bench.send_many(100)
    for name in ("billing", "shipping"):
        with running(bench.applying(name)) as app:
            until(lambda app=app: app.counters.processed == 100)  # type: ignore[misc]
    bench.applied_once("billing")
    bench.applied_once("shipping")


def test_consumer_groups_with_the_same_consumer_name_share_deduplication(bench: Bench) -> None:
    """Blue and green deployments have two group ids and one name."""
    bench.send_many(100)
    with running(bench.applying()) as blue:
        until(lambda: blue.counters.processed == 100)
    green = bench.applying(kafka={"group.id": f"{bench.topic}.green"})
    with running(green):
        until(lambda: green.counters.duplicates == 100)
    bench.applied_once()


@pytest.mark.core
def test_a_batch_handler_receives_many_events_per_call_up_to_its_maximum_size(bench: Bench) -> None:
    sizes: list[int] = []
    app = bench.app()

    @app.batch_handler("Placed", max_size=100)
    def placed(conn: psycopg.Connection[Any], events: Sequence[Event]) -> None:
        sizes.append(len(events))
        with conn.cursor().copy("COPY effect (event_id, consumer, key, n) FROM STDIN") as copy:
            for event in events:
                copy.write_row((event.id, "billing", event.key, event.data["n"]))

    bench.send_many(1000)
    with running(app):
        until(lambda: app.counters.processed == 1000)
    assert max(sizes) == 100
    assert app.counters.isolated_events == 0
    bench.applied_once()


@pytest.mark.core
def test_events_sent_three_times_in_any_order_are_applied_once(bench: Bench) -> None:
    app = bench.applying(batch_size=100)
    for n in range(300):
        bench.send({"n": n}, key=str(n % 20))
    copies = list(enumerate(bench.sent)) * 2
    random.Random(1).shuffle(copies)
    for n, event_id in copies:
        bench.send({"n": n}, key=str(n % 20), id=event_id)
    bench.flush()
    with running(app):
        until(lambda: app.counters.processed + app.counters.duplicates == 900)
    assert app.counters.processed == 300
    bench.applied_once()


def test_event_order_is_kept_across_single_and_batch_handlers(bench: Bench) -> None:
    app = bench.app()

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        write_effect(conn, event)

    @app.batch_handler("Metered")
    def metered(conn: psycopg.Connection[Any], events: Sequence[Event]) -> None:
        for event in events:
            write_effect(conn, event)

    for n in range(300):
        bench.send({"n": n}, kind="Metered" if n % 5 else "Placed", partition=0)
    bench.flush()
    with running(app):
        until(lambda: app.counters.processed == 300)
    assert bench.effects() == list(range(300))


def test_a_failing_event_is_retried_and_holds_up_only_its_partition(bench: Bench) -> None:
    attempts: list[int] = []
    healed = False
    app = bench.app(retry=RetryStrategy(wait=0.05, exponential_wait=0))

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        if event.data["n"] == 10 and not healed:
            attempts.append(event.attempt)
            raise RuntimeError("not yet")
        write_effect(conn, event)

    for n in range(30):
        bench.send({"n": n}, partition=n % 3)
    bench.flush()
    with running(app):
        until(lambda: app.counters.processed == 10 + 10 + 3 and len(attempts) > 3)
        bench.send({"n": 30}, partition=0)
        bench.send({"n": 31}, partition=1)
        bench.flush()
        until(lambda: app.counters.processed == 24)
        assert {1, 4, 7} == {n for n in bench.effects() if n % 3 == 1}
        healed = True
        until(lambda: app.counters.processed == 32)
    bench.applied_once()
    assert [n for n in bench.effects() if n % 3 == 1] == sorted(n for n in range(32) if n % 3 == 1)
    assert attempts[:3] == [1, 2, 3]


def test_a_batch_handler_that_fails_is_called_with_each_event_alone(bench: Bench) -> None:
    app = bench.app()

    @app.batch_handler("Placed")
    def placed(conn: psycopg.Connection[Any], events: Sequence[Event]) -> None:
        for event in events:
            if event.data["n"] == 7:
                raise Reject("seven")
            write_effect(conn, event)

    for n in range(20):
        bench.send({"n": n}, partition=0)
    bench.flush()
    with running(app):
        until(lambda: app.counters.processed == 19)
    assert app.counters.rejected == 1
    assert bench.effects() == [n for n in range(20) if n != 7]


def test_an_event_rejected_by_its_handler_is_rolled_back_and_its_redelivery_is_skipped(bench: Bench) -> None:
    app = bench.app()

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        write_effect(conn, event)
        if event.data["n"] == 1:
            raise Reject("never")

    bad = bench.send({"n": 1})
    bench.send({"n": 2})
    bench.send({"n": 1}, id=bad)
    bench.flush()
    with running(app):
        until(lambda: app.counters.processed + app.counters.rejected + app.counters.duplicates == 3)
    assert (app.counters.rejected, app.counters.duplicates) == (1, 1)
    assert bench.effects() == [2]


def test_an_event_skipped_by_its_handler_is_recorded_as_handled(bench: Bench) -> None:
    app = bench.app()
    seen: list[int] = []

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        seen.append(event.data["n"])
        raise Skip

    event_id = bench.send({"n": 1})
    bench.flush()
    with running(app):
        until(lambda: app.counters.processed == 1)
        bench.send({"n": 1}, id=event_id)
        bench.flush()
        until(lambda: app.counters.duplicates == 1)
    assert seen == [1]


def test_skipping_an_event_after_a_database_error_rolls_back_the_handler_writes(bench: Bench) -> None:
    app = bench.app()
    bench.run("ALTER TABLE effect ADD UNIQUE (n)")

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        try:
            write_effect(conn, event)
        except psycopg.errors.UniqueViolation:
            raise Skip from None

    @app.handler("Parked", on_failure="park")
    def parked(conn: psycopg.Connection[Any], event: Event) -> None:
        if event.attempt == 1:
            raise RuntimeError("park it")
        placed(conn, event)

    for n in (1, 2, 2, 3):
        bench.send({"n": n}, partition=0)
    bench.send({"n": 3}, kind="Parked", partition=0)
    bench.flush()
    with running(app):
        until(lambda: app.counters.processed == 5 or app.counters.failures > 1)
    assert (app.counters.failures, app.counters.unparked) == (1, 1)
    assert bench.query("SELECT count(*) FROM inbox_job") == [(0,)]
    assert bench.effects() == [1, 2, 3]


def test_events_without_a_handler_are_not_recorded_in_the_inbox(bench: Bench) -> None:
    bench.send({"n": 1}, kind="Unheard")
    bench.send({"n": 2}, headers=[])
    bench.send({"n": 3}, headers=[("id", b"x"), ("event_type", b"\xff\xfe")])
    bench.send({"n": 4})
    bench.flush()
    with running(bench.applying()) as app:
        until(lambda: app.counters.processed == 1 and app.counters.skipped == 2)
    assert app.counters.untyped == 1
    assert bench.query("SELECT count(*) FROM inbox") == [(1,)]


def test_consumer_deduplicates_text_event_ids_but_not_records_without_an_id(bench: Bench) -> None:
    for _ in range(2):
        bench.send({"n": 1}, headers=[("event_type", b"Placed")])
        bench.send({"n": 2}, headers=[("event_type", b"Placed"), ("id", b"order-17")])
    bench.flush()
    with running(bench.applying()) as app:
        until(lambda: app.counters.processed + app.counters.duplicates == 4)
    assert sorted(bench.effects()) == [1, 1, 2]  # a text id is the same id twice, a missing one is not
    assert app.counters.without_id >= 2


def test_consumer_rejects_a_payload_that_is_not_json_without_retrying_it(bench: Bench) -> None:
    bench.send(b"{not json")
    bench.send(b"\xff\xfe")
    bench.send({"n": 3})
    bench.flush()
    with running(bench.applying()) as app:
        until(lambda: app.counters.processed == 1 and app.counters.rejected == 2)
    assert app.counters.failures == 0
    assert bench.effects() == [3]


def test_a_kafka_tombstone_reaches_the_handler_with_none_as_its_data(bench: Bench) -> None:
    app = bench.app()
    seen: list[object] = []

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        seen.append(event.data)

    bench.send(None)
    bench.flush()
    with running(app):
        until(lambda: app.counters.processed == 1)
    assert seen == [None]
