"""How fast handlers that wait 50 ms are, 50 at once, with 1,000 keys on one partition.

Every variant waits, then writes a row and the event's id in one transaction, on ten psycopg connections. Each
runs in a process of its own: `python -m benchmarks.waiting_handlers VARIANT NAME TOPIC EVENTS`.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, TypeAlias
from uuid import UUID

import psycopg
from confluent_kafka import Consumer as KafkaConsumer
from confluent_kafka import Message
from faststream.kafka import KafkaBroker, KafkaMessage

from benchmarks import consumers
from benchmarks.figures import Figure, Goal
from benchmarks.meter import Meter
from benchmarks.plain_loops import EFFECT, RECORD_ID, SETTINGS, text
from benchmarks.rounds import Log, rotated
from benchmarks.servers import Servers
from outbox_consumers import Consumer, Event

WAIT_SECONDS, CONCURRENCY, CONNECTIONS, KEYS, EVENTS = 0.05, 50, 10, 1000, 4000
TOPIC = "bench.consume.waiting"
WORK = "handlers that wait 50 ms, 50 at once"
BY_HAND, OURS, FASTSTREAM = "an asyncio loop, no offsets", "concurrency=50", "FastStream, no order, ack first"
GOALS = (Goal(WORK, OURS, at_least=0.9),)

Handle: TypeAlias = Callable[[str, str, str], Awaitable[None]]  # id, key, payload


def measure(servers: Servers, rounds: int, log: Log) -> list[Figure]:
    """Consume the same records with every variant in turn."""
    consumers.prepare(servers)
    consumers.fill(servers, TOPIC, EVENTS, partitions=1, keys=KEYS)
    rates = defaultdict[str, list[float]](list)
    for number in range(rounds):
        for variant in rotated((BY_HAND, OURS, FASTSTREAM), number):
            log(f"waiting handlers, round {number + 1} of {rounds}: {variant}")
            rates[variant].append(consumers.run(servers, variant, TOPIC, EVENTS, module=__name__))
    return consumers.figures(WORK, rates, BY_HAND, OURS, FASTSTREAM)


@asynccontextmanager
async def _by_hand_handler(dsn: str, meter: Meter) -> AsyncIterator[Handle]:
    pool = asyncio.Queue[psycopg.AsyncConnection[Any]]()

    async def handle(event_id: str, key: str, payload: str) -> None:
        await asyncio.sleep(WAIT_SECONDS)
        conn = await pool.get()
        if (await conn.execute(RECORD_ID, (UUID(event_id),))).rowcount:
            await conn.execute(EFFECT, (key, payload))
        await conn.commit()
        pool.put_nowait(conn)
        meter.count(1)

    async with AsyncExitStack() as stack:
        for _ in range(CONNECTIONS):
            pool.put_nowait(await stack.enter_async_context(await psycopg.AsyncConnection.connect(dsn)))
        yield handle


async def _by_hand(name: str, topic: str, bootstrap: str, dsn: str, meter: Meter) -> None:
    consumer = KafkaConsumer({"bootstrap.servers": bootstrap, "group.id": name, **SETTINGS})
    consumer.subscribe([topic])
    free, keys = asyncio.Semaphore(CONCURRENCY), defaultdict[object, asyncio.Lock](asyncio.Lock)

    async def one(message: Message) -> None:
        headers: Any = message.headers()
        async with keys[message.key()]:
            await handle(text(headers[0][1]), text(message.key()), text(message.value()))
        free.release()

    async with _by_hand_handler(dsn, meter) as handle, asyncio.TaskGroup() as tasks:
        while not meter.done:
            for message in await asyncio.to_thread(consumer.consume, 1000, 0.05):
                await free.acquire()
                tasks.create_task(one(message))
    consumer.close()


async def _faststream(name: str, topic: str, bootstrap: str, dsn: str, meter: Meter) -> None:
    async def without_nulls(record: Any, parse: Callable[[Any], Awaitable[Any]]) -> Any:
        record.headers = [one for one in record.headers if one[1] is not None]  # or the parser fails
        return await parse(record)

    broker = KafkaBroker(bootstrap, logger=None, parser=without_nulls)

    # Within one partition, FastStream runs handlers at once only if it acknowledges before they run.
    @broker.subscriber(topic, group_id=name, auto_offset_reset="earliest", max_workers=CONCURRENCY)
    async def placed(message: KafkaMessage) -> None:
        record: Any = message.raw_message
        await handle(str(message.headers["id"]), text(record.key), text(record.value))

    async with _by_hand_handler(dsn, meter) as handle, broker:
        await broker.start()
        while not meter.done:
            await asyncio.sleep(0.1)


async def _ours(name: str, topic: str, bootstrap: str, dsn: str, meter: Meter) -> None:
    kafka = {"bootstrap.servers": bootstrap}
    app = Consumer(name, kafka=kafka, dsn=dsn, topics=[topic], concurrency=CONCURRENCY, pool_size=CONNECTIONS)

    @app.handler("OrderPlaced")
    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        await asyncio.sleep(WAIT_SECONDS)
        await conn.execute(EFFECT, (event.key, text(event.payload)))
        meter.count(1)
        if meter.done:
            app.stop()

    await app.run_async()


def main(variant: str, name: str, topic: str, events: str) -> None:
    """Consume with one variant and print events per second."""
    meter, consume = Meter(int(events)), {BY_HAND: _by_hand, OURS: _ours, FASTSTREAM: _faststream}[variant]
    asyncio.run(consume(name, topic, os.environ["OUTBOX_KAFKA_BOOTSTRAP"], os.environ["BENCH_DSN"], meter))
    print(meter.rate)


if __name__ == "__main__":
    main(*sys.argv[1:])
