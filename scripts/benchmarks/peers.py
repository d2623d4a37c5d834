"""Our consumer beside the fastest peer with the same guarantee: FastStream with a hand-written inbox.

FastStream gets a worker for each partition, uvloop, no logging, and a pool that neither resets nor tests its
connections. Each variant runs in a process of its own: `python -m benchmarks.peers DRIVER VARIANT TOPIC`.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias
from uuid import UUID

import asyncpg
import sqlalchemy
import uvloop
from faststream import AckPolicy
from faststream.kafka import KafkaBroker, KafkaMessage
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from benchmarks import bursts, consumers
from benchmarks.consumer_program import DATABASE, DSN, EFFECT, NAME, RECORD_ID, kafka, text
from benchmarks.figures import OURS, Figure, Goal, Work
from benchmarks.product import PARTITIONS, WORKING_TREE
from benchmarks.rounds import Bench
from outbox_consumers import Consumer, Event

CONCURRENCY, LOOPED_EVENTS = 16, 20
PLAIN = Work("consumer beside a peer: plain SQL", "events/s")
ALCHEMY = Work("consumer beside a peer: SQLAlchemy on asyncpg", "events/s")
FASTSTREAM = "FastStream, a worker for each partition"
DEFAULTS, LOOPING = "ours, with the defaults", "ours, a batch handler that loops"
GOALS = consumers.also_distant(
    Goal(PLAIN, FASTSTREAM, at_least=2),
    Goal(PLAIN, FASTSTREAM, variant=DEFAULTS),
    Goal(PLAIN, FASTSTREAM, variant=LOOPING),
    Goal(ALCHEMY, FASTSTREAM, at_least=2),
)
_RECORD_ID = sqlalchemy.text(RECORD_ID.replace("%s", ":id"))
_EFFECT = sqlalchemy.text(EFFECT % (":key", ":payload"))

Handle: TypeAlias = Callable[[UUID, str, str], Awaitable[None]]  # id, key, payload


def measure(bench: Bench) -> list[Figure]:
    figures = []
    for work, driver, others in (PLAIN, "plain", (DEFAULTS, LOOPING)), (ALCHEMY, "alchemy", ()):
        programs = {code.name: (code, (__name__, driver, OURS)) for code in bench.codes}
        programs |= {name: (WORKING_TREE, (__name__, driver, name)) for name in (*others, FASTSTREAM)}
        figures += bursts.compared(bench, work, programs)
    return figures


def _sessions() -> Any:
    engine = create_async_engine(f"postgresql+asyncpg:///{DATABASE}", pool_size=CONCURRENCY)
    return async_sessionmaker(engine, expire_on_commit=False)


async def _with_asyncpg() -> Handle:
    async def no_reset(conn: object) -> None:
        pass

    pool = await asyncpg.create_pool(
        database=DATABASE, min_size=PARTITIONS, max_size=PARTITIONS, reset=no_reset
    )
    record_id, effect = RECORD_ID % "$1", EFFECT % ("$1", "$2")

    async def handle(event_id: UUID, key: str, payload: str) -> None:
        async with pool.acquire() as conn, conn.transaction():
            if await conn.execute(record_id, event_id) == "INSERT 0 1":
                await conn.execute(effect, key, payload)

    return handle


async def _with_alchemy() -> Handle:
    sessions = _sessions()

    async def handle(event_id: UUID, key: str, payload: str) -> None:
        async with sessions.begin() as session:
            if (await session.execute(_RECORD_ID, {"id": event_id})).rowcount:
                await session.execute(_EFFECT, {"key": key, "payload": payload})

    return handle


async def _faststream(driver: str, topic: str) -> None:
    handle = await (_with_asyncpg() if driver == "plain" else _with_alchemy())
    broker = KafkaBroker(kafka()["bootstrap.servers"], logger=None)

    @broker.subscriber(
        topic,
        group_id=NAME,
        auto_offset_reset="earliest",
        ack_policy=AckPolicy.NACK_ON_ERROR,
        max_workers=PARTITIONS,
        no_reply=True,
    )
    async def placed(message: KafkaMessage) -> None:
        record: Any = message.raw_message
        await handle(UUID(message.headers["id"]), text(record.key), text(record.value))

    async with broker:
        await broker.start()
        await asyncio.Event().wait()


def _ours(driver: str, variant: str, topic: str) -> None:
    options: dict[str, Any] = {"sessions": _sessions()} if driver == "alchemy" else {"dsn": DSN}
    if variant != DEFAULTS:
        options |= {"concurrency": CONCURRENCY, "pool_size": CONCURRENCY}
    app = Consumer(NAME, kafka=kafka(), topics=[topic], **options)

    async def saves(session: Any, event: Event) -> None:
        await session.execute(_EFFECT, {"key": event.key, "payload": text(event.payload)})

    def inserts(conn: Any, event: Event) -> None:
        conn.execute(EFFECT, (event.key, text(event.payload)))

    def loops(conn: Any, events: list[Event]) -> None:
        for event in events:
            inserts(conn, event)

    if driver == "alchemy":
        app.handler("OrderPlaced")(saves)
        uvloop.run(app.run_async())
    elif variant == LOOPING:
        app.batch_handler("OrderPlaced", max_size=LOOPED_EVENTS)(loops)
        app.run()
    else:
        app.handler("OrderPlaced")(inserts)
        app.run()


def main(driver: str, variant: str, topic: str) -> None:
    """Consume until the process is killed."""
    uvloop.run(_faststream(driver, topic)) if variant == FASTSTREAM else _ours(driver, variant, topic)


if __name__ == "__main__":
    main(*sys.argv[1:])
