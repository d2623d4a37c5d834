"""How fast handlers that wait 50 ms are, 50 at once, with 1,000 keys on one partition.

Every variant waits, then writes a row and the event's id in one transaction, on ten psycopg connections. Each
runs in a process of its own: `python -m benchmarks.concurrency VARIANT TOPIC`.
"""

from __future__ import annotations

import asyncio
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, TypeAlias
from uuid import UUID

import psycopg
from confluent_kafka import Consumer as KafkaConsumer
from confluent_kafka import Message

from benchmarks import consumers, load
from benchmarks.consumer_program import DSN, EFFECT, NAME, RECORD_ID, SETTINGS, kafka, text
from benchmarks.figures import OURS, Figure, Goal, Work
from benchmarks.product import WORKING_TREE
from benchmarks.rounds import Bench
from outbox_consumers import Consumer, Event

WAIT_SECONDS, CONCURRENCY, CONNECTIONS, KEYS = 0.05, 50, 10, 1000
WORK = Work("consumer: handlers that wait 50 ms, 50 at once", "events/s")
BY_HAND = "an asyncio loop, no offsets"
GOALS = consumers.also_distant(Goal(WORK, BY_HAND, at_least=0.9))

Handle: TypeAlias = Callable[[str, str, str], Awaitable[None]]  # id, key, payload


def measure(bench: Bench) -> list[Figure]:
    events = bench.events(4000)
    variants = {name: (WORKING_TREE, (__name__, name)) for name in (OURS, BY_HAND)}
    return consumers.compared(
        bench, WORK, variants, load.filled_topic(bench.servers, events, 1, KEYS), events
    )


@asynccontextmanager
async def _by_hand_handler() -> AsyncIterator[Handle]:
    pool = asyncio.Queue[psycopg.AsyncConnection[Any]]()

    async def handle(event_id: str, key: str, payload: str) -> None:
        await asyncio.sleep(WAIT_SECONDS)
        conn = await pool.get()
        if (await conn.execute(RECORD_ID, (UUID(event_id),))).rowcount:
            await conn.execute(EFFECT, (key, payload))
        await conn.commit()
        pool.put_nowait(conn)

    async with AsyncExitStack() as stack:
        for _ in range(CONNECTIONS):
            pool.put_nowait(await stack.enter_async_context(await psycopg.AsyncConnection.connect(DSN)))
        yield handle


async def _by_hand(topic: str) -> None:
    consumer = KafkaConsumer({**kafka(), **SETTINGS, "group.id": NAME})
    consumer.subscribe([topic])
    free, keys = asyncio.Semaphore(CONCURRENCY), defaultdict[object, asyncio.Lock](asyncio.Lock)

    async def one(message: Message) -> None:
        headers: Any = message.headers()
        async with keys[message.key()]:
            await handle(text(headers[0][1]), text(message.key()), text(message.value()))
        free.release()

    async with _by_hand_handler() as handle, asyncio.TaskGroup() as tasks:
        while True:
            for message in await asyncio.to_thread(consumer.consume, 1000, 0.05):
                await free.acquire()
                tasks.create_task(one(message))


async def _ours(topic: str) -> None:
    app = Consumer(
        NAME, kafka=kafka(), dsn=DSN, topics=[topic], concurrency=CONCURRENCY, pool_size=CONNECTIONS
    )

    @app.handler("OrderPlaced")
    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        await asyncio.sleep(WAIT_SECONDS)
        await conn.execute(EFFECT, (event.key, text(event.payload)))

    await app.run_async()


if __name__ == "__main__":
    asyncio.run({BY_HAND: _by_hand, OURS: _ours}[sys.argv[1]](sys.argv[2]))
