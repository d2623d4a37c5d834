"""The relay into a durable quorum queue with confirms, next to the textbook loop."""

from __future__ import annotations

import os
import time
from threading import Event
from typing import Any, Final

import pika
import psycopg
from pika.adapters.blocking_connection import BlockingChannel

from benchmarks.backlog import EVENTS_PER_TRANSACTION, WARM_UP_SHARE, write_events
from benchmarks.connectors import AGGREGATE_TYPE
from benchmarks.figures import Figure, Goal
from benchmarks.rounds import Log
from benchmarks.servers import running
from local_stack.rabbitmq import PROGRAM
from outbox_connectors.definition import Definition, RabbitMQ
from outbox_connectors.definition_file import starting_file
from outbox_connectors.definition_file.loading import loads
from outbox_connectors.errors import Failed
from outbox_pipeline import relay
from outbox_pipeline.destinations.rabbitmq.client import parameters
from outbox_pipeline.relay import relay_objects
from outbox_pipeline.servers import postgres

RATE, RATIO = "relay to a quorum queue", "the same, next to the textbook"
OURS, TEXTBOOK = "pipelined confirms", "publish, confirm, update"
GOALS = (Goal(RATE, OURS, at_least=15_000, absolute=True), Goal(RATIO, OURS, at_least=10))
EXCHANGE, QUEUE = "outbox.event", "bench"
TEXTBOOK_EVENTS: Final = 1000


def measure(name: str, rounds: int, events: int, log: Log) -> list[Figure]:
    """Start a stack with RabbitMQ, and measure the relay and the textbook loop in turn."""
    if PROGRAM is None:
        log("rabbitmq-server is not installed, and the relay to RabbitMQ is left out")
        return []
    text = starting_file.text("bench", database="shop", destination="rabbitmq")
    with running(name, ("postgres", "rabbitmq"), keep=False):
        definition = loads(text, source="bench", environ=os.environ)
        with postgres.as_admin(definition, "bench") as conn:
            relay_objects.init(conn, definition, relay_objects.SetUpOptions(stripes=8), say=lambda _: None)
            _round(definition, conn, events // WARM_UP_SHARE)
            log(f"rabbitmq: {rounds} rounds of {events:,} events")
            ours, textbook = zip(*(_round(definition, conn, events) for _ in range(rounds)), strict=True)
    return [
        Figure(RATE, OURS, ours, "events/s", more_is_better=True),
        Figure(RATIO, TEXTBOOK, textbook, "events/s", more_is_better=True, reference=True),
        Figure(RATIO, OURS, ours, "events/s", more_is_better=True),
    ]


def _round(definition: Definition, conn: psycopg.Connection[Any], events: int) -> tuple[float, float]:
    """Return the events per second of the relay and of the textbook loop, with a new queue."""
    assert isinstance(definition.destination, RabbitMQ)
    events -= events % EVENTS_PER_TRANSACTION
    settings = parameters(definition.destination, "bench")
    settings.heartbeat = 0
    with pika.BlockingConnection(settings) as connection:
        channel = connection.channel()
        channel.queue_declare(QUEUE, durable=True, arguments={"x-queue-type": "quorum"})
        channel.queue_bind(QUEUE, EXCHANGE, AGGREGATE_TYPE)
        write_events(conn, events)
        textbook = _textbook(conn, channel)
        began = time.monotonic()
        relay.run(definition, relay.RelaySettings(until_empty=True), say=print, stop=Event())
        ours = events / (time.monotonic() - began)
        stored = channel.queue_declare(QUEUE, passive=True).method.message_count
        channel.queue_delete(QUEUE)
    if stored != events + TEXTBOOK_EVENTS:
        raise Failed(f"the queue holds {stored:,} messages instead of {events + TEXTBOOK_EVENTS:,}")
    return ours, textbook


def _textbook(conn: psycopg.Connection[Any], channel: BlockingChannel) -> float:
    """For each row of a copy of the outbox: publish, wait for the confirm, update the row."""
    copy = "CREATE TABLE public.textbook AS SELECT *, false AS sent FROM public.outbox LIMIT %s"
    conn.execute(copy, (TEXTBOOK_EVENTS,), prepare=False)
    conn.execute("ALTER TABLE public.textbook ADD PRIMARY KEY (id)")
    channel.confirm_delivery()
    began = time.monotonic()
    unsent = "SELECT id, aggregate_type, payload::text FROM public.textbook WHERE NOT sent ORDER BY position"
    for event_id, key, payload in conn.execute(unsent).fetchall():
        properties = pika.BasicProperties(message_id=str(event_id), delivery_mode=2)
        channel.basic_publish(EXCHANGE, key, payload, properties, mandatory=True)
        conn.execute("UPDATE public.textbook SET sent = true WHERE id = %s", (event_id,))
    seconds = time.monotonic() - began
    conn.execute("DROP TABLE public.textbook")
    return TEXTBOOK_EVENTS / seconds
