"""The events of all parts: as rows or records, at once or at a rate, and the time until they arrive."""

from __future__ import annotations

import json
import threading
import time
import uuid
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

from confluent_kafka import Consumer, KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic
from uuid_utils import uuid7

from benchmarks.product import PARTITIONS, Pipeline
from benchmarks.servers import TIMEOUT_SECONDS, Connection, Servers, wait_until

RATE = 200
TICK_SECONDS = 0.002  # at higher rates, the events of one tick share a transaction
LEAD_IN_SECONDS = 0.5
PAYLOAD = {"order": 1, "total": "19.90", "lines": [{"sku": "A-1", "count": 2}] * 4}
# The server generates the rows, which leaves the cores to what is measured.
INSERT = """
INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, event_version, occurred_at, payload)
SELECT uuidv7(), 'order', 'order-' || floor(random() * 5000), 'OrderPlaced', 1, clock_timestamp(), %s::jsonb
FROM generate_series(1, %s)
"""
_TEXT = json.dumps(PAYLOAD)
_HEADERS = [
    ("event_version", b"1"),
    ("occurred_at", b"2026-01-01T12:00:00.000000Z"),
    *((name, b"") for name in ("traceparent", "correlation_id", "causation_id")),
    ("headers", b"{}"),
    ("aggregate_type", b"order"),
    ("content-type", b"application/json"),
]

Moments = dict[str, float]  # by the id of an event
Send = Callable[[Sequence[float]], Moments]  # sends an event for each due time; returns when each one set out


def write_backlog(conn: Connection, events: int) -> None:
    """Commit events, a hundred in each transaction."""
    for _ in range(events // 100):
        conn.execute(INSERT, (_TEXT, 100))


def commit(conn: Connection, due: Sequence[float]) -> Moments:
    """Commit events together. Returns for each the moment of its INSERT, just before the COMMIT."""
    returning = " RETURNING id::text, date_part('epoch', occurred_at)"
    return dict(conn.execute(INSERT + returning, (_TEXT, len(due))).fetchall())


def committed(conn: Connection, due: Sequence[float]) -> Moments:
    """Commit events together. Returns for each the moment at which the COMMIT returned."""
    return dict.fromkeys(commit(conn, due), time.time())


def produce(producer: Producer, topic: str, event: str, key: str, event_type: str = "OrderPlaced") -> None:
    """Hand over the record that a row with this id would become."""
    headers: Any = [("id", event), ("event_type", event_type), *_HEADERS]
    producer.produce(topic, _TEXT, key, headers=headers)


def new_topic(servers: Servers, partitions: int = PARTITIONS) -> str:
    name, admin = f"bench.{uuid.uuid4().hex[:8]}", AdminClient(servers.kafka)
    admin.create_topics([NewTopic(name, partitions, 1)])[name].result()
    return name


def filled_topic(servers: Servers, events: int, partitions: int = PARTITIONS, keys: int = 5000) -> str:
    """Create a topic with so many records, and return its name."""
    topic = new_topic(servers, partitions)
    producer = Producer({**servers.kafka, "linger.ms": 50, "queue.buffering.max.messages": events + 1})
    for number in range(events):
        produce(producer, topic, str(uuid7()), f"order-{number % keys}")
    if producer.flush(TIMEOUT_SECONDS):
        raise KafkaException(f"records were not written to {topic}")
    return topic


def paced(send: Send, rate: int, seconds: float) -> Moments:
    """Send on a fixed schedule. A sender that is late sends all that is due together, so the rate holds.

    The events of the lead-in are sent, but not returned.
    """
    began, sent, moments = time.time(), 0, Moments()
    while sent < (LEAD_IN_SECONDS + seconds) * rate:
        time.sleep(max(began + sent / rate + (TICK_SECONDS if rate > RATE else 0) - time.time(), 0))
        due = [began + n / rate for n in range(sent, max(int((time.time() - began) * rate), sent) + 1)]
        found, sent = send(due), sent + len(due)
        if sent > LEAD_IN_SECONDS * rate:
            moments |= found
    return moments


@contextmanager
def listening(pipeline: Pipeline) -> Iterator[Moments]:
    """Note when each new record of the pipeline's topic reaches a read_committed consumer."""
    arrived, stopping = Moments(), threading.Event()
    settings = {"group.id": "bench", "enable.auto.commit": False, "fetch.wait.max.ms": 100}

    def listen() -> None:
        while not stopping.is_set():
            if (message := consumer.poll(0.1)) is not None and message.error() is None:
                headers: Any = message.headers()
                arrived.setdefault(dict(headers)["id"].decode(), time.time())

    with closing(Consumer(pipeline.servers.kafka | settings)) as consumer:
        consumer.assign(pipeline.ends())
        thread = threading.Thread(target=listen)
        thread.start()
        try:
            yield arrived
        finally:
            stopping.set()
            thread.join()


def latencies(pipeline: Pipeline, seconds: float, send: Send | None = None) -> list[float]:
    """Send at RATE once the publisher has caught up. Returns the milliseconds that each event took."""
    send = send or partial(committed, pipeline.conn)
    with listening(pipeline) as arrived:
        _await(send([time.time()] * 50), arrived)
        sent = paced(send, RATE, seconds)
        _await(sent, arrived)
    return [(arrived[event] - moment) * 1000 for event, moment in sent.items()]


def catch_up(pipeline: Pipeline) -> None:
    """Wait until the publisher is at the end of the outbox, in every shard or stripe."""
    with listening(pipeline) as arrived:
        _await(commit(pipeline.conn, [0] * 100), arrived)


def _await(sent: Collection[str], arrived: Moments) -> None:
    wait_until(lambda: all(event in arrived for event in sent), "events are missing in the topic")
