"""The durable inbox with Kafka: events are stored at once, without duplicates, and handled once, later."""

from __future__ import annotations

import random
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
import pytest
from confluent_kafka import Consumer as KafkaConsumer
from confluent_kafka import KafkaException, TopicPartition

from fixtures.consumer import Bench
from outbox_consumers import Event
from outbox_consumers.durable import DurableInbox, steps
from outbox_consumers.inbox import schema
from support.durable_workers import JobDatabase, new_inbox, running_workers, write_effect
from support.run_length import sized
from support.waiting import PATIENCE_SECONDS, until

KILLS = sized(4, 40)


@pytest.fixture
def jobs_db(bench: Bench, tmp_path: Path) -> JobDatabase:
    with psycopg.connect(bench.dsn, autocommit=True) as conn:
        schema.apply(conn, steps())
    return JobDatabase(bench.dsn, tmp_path, job_ids=bench.sent)


def settings(bench: Bench) -> dict[str, Any]:
    kafka = {
        "bootstrap.servers": bench.server.kafka,
        "group.id": bench.topic,
        "group.instance.id": "receiver",  # so that the next receiver replaces it at once
        "session.timeout.ms": 45_000,
        "auto.commit.interval.ms": 200,
    }
    return {"kafka": kafka, "topics": [bench.topic]}


@contextmanager
def receiving(durable: DurableInbox) -> Iterator[None]:
    thread = threading.Thread(target=durable.receive, daemon=True)
    thread.start()
    try:
        yield
    finally:
        durable.stop()
        thread.join(PATIENCE_SECONDS)
    assert not thread.is_alive(), "the receiver does not stop"


def committed(bench: Bench) -> int:
    """Return the sum of the offsets that the group has committed."""
    client = KafkaConsumer({"bootstrap.servers": bench.server.kafka, "group.id": bench.topic})
    try:
        places = [TopicPartition(bench.topic, number) for number in range(bench.partitions)]
        return sum(max(0, place.offset) for place in client.committed(places, timeout=PATIENCE_SECONDS))
    except KafkaException:
        return -1  # the coordinator is still starting
    finally:
        client.close()


def test_a_job_queue_commits_kafka_offsets_without_waiting_for_slow_handlers(
    bench: Bench, jobs_db: JobDatabase
) -> None:
    """A slow handler delays neither the receiver nor its offsets."""
    durable, released = new_inbox(jobs_db.dsn, **settings(bench)), threading.Event()

    @durable.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        released.wait(2 * PATIENCE_SECONDS)
        write_effect(conn, event)

    bench.send_many(300)
    with running_workers(durable, workers=2), receiving(durable):
        until(lambda: committed(bench) == 300)
        assert jobs_db.effects() == []
        released.set()
        until(lambda: jobs_db.left() == 0)
    jobs_db.assert_applied_once_in_order()


def test_events_that_kafka_delivers_again_are_stored_as_jobs_only_once(
    bench: Bench, jobs_db: JobDatabase
) -> None:
    """Each event three times, in random order, of three types that one statement stores."""
    durable = new_inbox(jobs_db.dsn, batch_size=333, **settings(bench))
    for kind in ("Placed", "Paid", "Shipped"):
        durable.handler(kind)(write_effect)
    for number in range(300):
        key, kind = f"k{number % 20}", ("Placed", "Paid", "Shipped")[number % 3]
        bench.send({"n": number}, kind=kind, key=key, partition=number % 20 % 3)
    copies = list(enumerate(bench.sent)) * 2
    random.Random(5).shuffle(copies)
    for number, one in copies:
        kind = ("Placed", "Paid", "Shipped")[number % 3]
        bench.send({"n": number}, kind=kind, key=f"k{number % 20}", id=one, partition=number % 20 % 3)
    bench.flush()
    del bench.sent[300:]
    with receiving(durable), running_workers(durable, workers=2):
        until(lambda: committed(bench) == 900)
        until(lambda: jobs_db.left() == 0)
    jobs_db.assert_applied_once_in_order()


def test_storing_kafka_events_as_jobs_needs_few_database_round_trips(
    bench: Bench, jobs_db: JobDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    durable = new_inbox(jobs_db.dsn, **settings(bench))
    trips: list[str] = []
    for kind in ("Placed", "Paid"):
        durable.handler(kind)(write_effect)
    for number in range(5000):
        bench.send({"n": number}, kind=("Placed", "Paid")[number % 2], key=f"k{number % 50}")
    bench.flush()
    execute = psycopg.Cursor.execute

    def counted(self: Any, *arguments: Any, **named: Any) -> Any:
        if threading.current_thread() is receiver:
            trips.append(str(arguments[0]))
        return execute(self, *arguments, **named)

    receiver = threading.Thread(target=durable.receive, daemon=True)
    monkeypatch.setattr(psycopg.Cursor, "execute", counted)
    receiver.start()
    until(lambda: jobs_db.query("SELECT count(*) FROM inbox_job") == [(5000,)])
    durable.stop()
    receiver.join(PATIENCE_SECONDS)
    puts = [place for place, statement in enumerate(trips) if "Queue jobs" in statement]
    count = puts[-1] + 1 - puts[0] + 4  # statements before the first batch depend on timing
    print(f"{count / 5000:.4f} round trips per event")
    assert count / 5000 <= 0.1


@pytest.mark.parametrize("step", ["enqueue", "received", "store"])
@pytest.mark.slow
def test_events_are_applied_once_when_the_kafka_receiver_is_killed_at_any_step(
    bench: Bench, jobs_db: JobDatabase, step: str
) -> None:
    bench.send_many(300)
    plan = {"receive": True, "settings": settings(bench) | {"batch_size": 30}, "kind": "Placed"}
    for times in (1, 4):
        killed = jobs_db.worker(step=step, times=times, **plan)
        assert killed.exit_code() == -signal.SIGKILL, killed.log_text()
    durable = new_inbox(jobs_db.dsn, **settings(bench) | {"batch_size": 30})
    durable.handler("Placed")(write_effect)
    with receiving(durable), running_workers(durable, workers=2):
        until(lambda: len(jobs_db.effects()) >= 300 and committed(bench) == 300)
    jobs_db.assert_applied_once_in_order()


@pytest.mark.slow
@pytest.mark.linux
def test_events_are_applied_once_when_receiver_and_workers_are_killed_at_random(
    bench: Bench, jobs_db: JobDatabase
) -> None:
    """Processes of one fleet killed at random: by ids none lost, none twice, order kept."""
    plan = {"fleet": 2, "settings": settings(bench) | {"batch_size": 50}, "kind": "Placed"}
    fleet, chance = jobs_db.worker(**plan), random.Random(7)
    try:
        for _ in range(KILLS):
            first = len(bench.sent)
            for number in range(first, first + 250):
                bench.send({"n": number}, key=f"k{number % 20}")
            bench.flush()
            enough = len(bench.sent) - 200
            until(partial(applied, jobs_db, enough))
            fleet.kill_child(chance)
        until(lambda: len(jobs_db.effects()) >= len(bench.sent))
        assert fleet.stop() == 0, fleet.log_text()
    finally:
        fleet.kill()
    jobs_db.assert_applied_once_in_order()
    assert jobs_db.left() == 0


def applied(jobs_db: JobDatabase, count: int) -> bool:
    return len(jobs_db.effects()) >= count


@pytest.mark.parametrize("key", ["k", "long" * 100])
def test_a_job_from_put_waits_for_the_job_from_kafka_with_its_key(
    bench: Bench, jobs_db: JobDatabase, key: str
):
    durable, release = new_inbox(bench.dsn, concurrency=4, **settings(bench)), threading.Event()
    durable.handler("Placed")(lambda conn, event: release.wait(PATIENCE_SECONDS))
    durable.handler("Expire")(write_effect)
    bench.send({"n": 0}, key=key)
    bench.flush()

    with receiving(durable), running_workers(durable), psycopg.connect(bench.dsn, autocommit=True) as conn:
        until(lambda: jobs_db.states() == {"leased": 1})
        for number, own_key in enumerate((key, f"{key}2")):
            durable.put(conn, "Expire", {"n": number}, key=own_key, allow_autocommit=True)
        until(lambda: jobs_db.states() == {"leased": 1, "waiting": 1})
        release.set()
        until(lambda: jobs_db.left() == 0)
    assert bench.query("SELECT n FROM effect ORDER BY place") == [(1,), (0,)]
