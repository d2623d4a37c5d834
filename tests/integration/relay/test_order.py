"""The relay carries every row once and in order, whoever comes and goes."""

from __future__ import annotations

import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from fixtures.relay import Relayed
from outbox_pipeline import outbox, relay
from outbox_pipeline.relay.wakeup import PollingDelay, Waiter
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.servers.kafka.topic_reader import arrival
from support.waiting import PATIENCE_SECONDS


@pytest.mark.slow
def test_the_relay_publishes_every_event_once_and_leaves_the_outbox_empty(relayed: Relayed) -> None:
    relayed.write(1000)
    counters = relayed.until_empty("--batch", "100")
    assert counters["published"] == 1000
    assert counters["taken"] == 4
    assert relayed.left() == 0
    with relayed.connect() as conn:
        history = conn.execute("SELECT id::text FROM public.outbox_history").fetchall()
    assert {event_id for (event_id,) in history} == relayed.written.keys()
    assert relayed.ledger().clean
    assert relayed.carry() == 0


@pytest.mark.slow
def test_event_order_is_kept_when_the_broker_rejects_the_first_produce_request(relayed: Relayed) -> None:
    """A broker that has rejected a producer's first request accepts the second regardless (KAFKA-15591).

    It also rejects requests just after a topic was created, but a size limit does so every time. Three of
    these events fill a request, which is then too large for the topic, and the fourth event is sent alone.
    """
    kafka = relayed.definition.kafka
    topics.alter_config(kafka, {kafka.topic_of("order"): {"max.message.bytes": "500000"}})
    events = [
        outbox.event(
            aggregate_type="order", aggregate_id="1", event_type="Large", payload={"x": "x" * 250_000}
        )
        for _ in range(4)
    ]
    with relayed.connect() as conn, conn.transaction():
        outbox.add_many(conn, events)
    ids = [str(event.id) for event in events]

    relayed.carry()
    published = relayed.read()
    assert list(dict.fromkeys(arrival(message).header("id") for message in published)) == ids

    done = relayed.run("replay", "--since", "2020-01-01T00:00:00Z", "--reason", "test")
    assert done.code == 0, done.err
    replayed = relayed.read()[len(published) :]
    assert list(dict.fromkeys(arrival(message).header("id") for message in replayed)) == ids


@pytest.mark.slow
def test_two_relay_workers_publish_every_event_once_and_in_order(relayed: Relayed) -> None:
    relayed.write(1000)
    counters = relayed.until_empty("--workers", "2")
    assert counters["published"] == 1000
    assert relayed.ledger().clean


@pytest.mark.slow
def test_the_relay_neither_skips_nor_reorders_events_of_transactions_that_commit_late(
    relayed: Relayed,
) -> None:
    """Writers that take turns on an aggregate, long transactions, rollbacks: positions have gaps."""
    with relayed.connect() as conn:
        conn.execute("CREATE TABLE turn (aggregate text PRIMARY KEY, version int NOT NULL)")
        conn.execute("INSERT INTO turn SELECT 'k' || g, 0 FROM generate_series(0, 19) AS g")
    process = relayed.start("--workers", "2", "--batch", "50")
    lock = threading.Lock()

    def write(seed: int) -> None:
        import random

        rng = random.Random(seed)
        with psycopg.connect(relayed.site.database.conninfo) as conn:
            for _ in range(150):
                key = f"k{rng.randrange(20)}"
                row = conn.execute(
                    "UPDATE turn SET version = version + 1 WHERE aggregate = %s RETURNING version", (key,)
                ).fetchone()
                assert row is not None
                event = outbox.event(
                    aggregate_type="order", aggregate_id=key, event_type="Counted", payload={"number": row[0]}
                )
                outbox.add_many(conn, [event])
                time.sleep(rng.choice((0, 0, 0.002, 0.05 if seed == 0 else 0.001)))
                if rng.random() < 0.1:
                    conn.rollback()
                    continue
                conn.commit()
                with lock:
                    relayed.written[str(event.id)] = (key, row[0])

    writers = [threading.Thread(target=write, args=(seed,)) for seed in range(5)]
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join()
    relayed.await_left(0)
    process.send_signal(signal.SIGTERM)
    output, _ = process.communicate(timeout=PATIENCE_SECONDS)
    assert process.returncode == 0, output
    assert len(relayed.written) > 500
    assert relayed.ledger().clean


@pytest.mark.slow
def test_the_relay_finishes_in_flight_batches_on_sigterm(relayed: Relayed) -> None:
    relayed.write(5000)
    process = relayed.start("--workers", "2", "--batch", "20")
    relayed.await_left(4000)
    process.send_signal(signal.SIGTERM)
    output, _ = process.communicate(timeout=PATIENCE_SECONDS)
    assert process.returncode == 0, output
    left = relayed.left()
    assert left > 0
    arrived = relayed.read()
    assert len(arrived) == 5000 - left  # nothing that was published is still in the outbox
    relayed.carry()
    assert relayed.ledger().clean


def test_a_commit_wakes_the_relay_before_its_next_poll(
    relayed: Relayed, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(PollingDelay, "missed", lambda pace: setattr(pace, "seconds", 3600.0))
    stop, waiter = threading.Event(), Waiter()
    with ThreadPoolExecutor(1) as pool:
        settings = relay.RelaySettings()
        run = pool.submit(
            relay.run, relayed.definition, settings, on_progress=print, stop=stop, waiter=waiter
        )
        try:
            for _ in range(3):
                relayed.write(1)
                relayed.await_left(0)
        finally:
            stop.set()
            waiter.wake()
    assert run.result().published == 3
    assert relayed.ledger().clean
