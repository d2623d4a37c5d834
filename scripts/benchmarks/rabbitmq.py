"""The relay into a durable quorum queue with confirms, next to the textbook loop."""

from __future__ import annotations

import time
from functools import partial
from urllib.parse import urlsplit

import pika
from pika.adapters.blocking_connection import BlockingChannel

from benchmarks import load
from benchmarks.figures import OURS, Figure, Goal, Work
from benchmarks.product import Pipeline, ProgramFailed, defined
from benchmarks.rounds import Bench, Measured
from benchmarks.servers import Connection

RATE, TEXTBOOK = Work("relay: a backlog into a quorum queue", "events/s"), "publish, confirm, delete"
GOALS = (Goal(RATE, TEXTBOOK, at_least=10),)
EXCHANGE, QUEUE = "outbox.event", "bench"


def measure(bench: Bench) -> list[Figure]:
    """Measure the relay with one worker, including its start."""
    environ = bench.servers.environ
    url = urlsplit(environ["OUTBOX_RABBITMQ_URL"])
    login = pika.PlainCredentials(str(url.username), environ["OUTBOX_RABBITMQ_PASSWORD"])
    settings = pika.ConnectionParameters(str(url.hostname), url.port or 0, credentials=login, heartbeat=0)
    with defined(bench.servers) as pipeline, pika.BlockingConnection(settings) as connection:
        pipeline.file.unlink()
        pipeline.outboxctl("init", pipeline.name, "--destination=rabbitmq")
        pipeline.outboxctl("relay", "--init")
        channel = connection.channel()
        channel.confirm_delivery()
        sizes = {OURS: bench.events(100_000), TEXTBOOK: bench.events(1000)}
        return bench.alternate({x: partial(_turn, pipeline, channel, x, n) for x, n in sizes.items()}, 3)


def _turn(pipeline: Pipeline, channel: BlockingChannel, variant: str, events: int) -> Measured:
    channel.queue_declare(QUEUE, durable=True, arguments={"x-queue-type": "quorum"})
    channel.queue_bind(QUEUE, EXCHANGE, "order")
    load.write_backlog(pipeline.conn, events)
    began = time.perf_counter()
    pipeline.outboxctl("relay", "--until-empty") if variant == OURS else _textbook(pipeline.conn, channel)
    rate = events / (time.perf_counter() - began)
    if (stored := channel.queue_delete(QUEUE).method.message_count) != events:
        raise ProgramFailed(f"the queue holds {stored:,} messages instead of {events:,}")
    return {RATE: rate}


def _textbook(conn: Connection, channel: BlockingChannel) -> None:
    conn.execute("SET outbox.allow_delete = on")
    rows = "SELECT position, id::text, aggregate_type, payload::text FROM outbox ORDER BY position"
    for position, event, key, payload in conn.execute(rows).fetchall():
        properties = pika.BasicProperties(message_id=event, delivery_mode=2)
        channel.basic_publish(EXCHANGE, key, payload, properties, mandatory=True)
        conn.execute("DELETE FROM outbox WHERE position = %s", (position,))
