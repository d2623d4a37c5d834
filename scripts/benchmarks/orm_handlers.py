"""How fast a handler that saves one object with an ORM is, beside that ORM's usual transaction an event.

Each variant runs in a process of its own: `python -m benchmarks.orm_handlers VARIANT NAME TOPIC EVENTS`.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any
from uuid import UUID

import django
import psycopg
import sqlalchemy
from confluent_kafka import Consumer as KafkaConsumer
from django.conf import settings
from django.db import connection, models, transaction
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from benchmarks import consumers
from benchmarks.figures import Figure, Goal
from benchmarks.meter import Meter
from benchmarks.plain_loops import RECORD_ID, SETTINGS, event_id, text
from benchmarks.rounds import Log, rotated
from benchmarks.servers import Servers
from outbox_consumers import Consumer, Event

TOPIC, EVENTS = "bench.consume.orm", 5000
SYNC, ASYNC, DJANGO = "SQLAlchemy on psycopg", "SQLAlchemy on asyncpg", "Django"
WORKS = {orm: f"one object per event, {orm}" for orm in (SYNC, ASYNC, DJANGO)}
USUAL, OURS = "a transaction for each event", "sessions="
GOALS = tuple(Goal(work, OURS, at_least=2) for work in WORKS.values())
_RECORD_ID = sqlalchemy.text(RECORD_ID.replace("%s", ":id"))


class Base(DeclarativeBase):
    """The base of the mapped class."""


class Effect(Base):
    """What a handler saves."""

    __tablename__ = "effect"
    key: Mapped[str] = mapped_column(primary_key=True)
    payload: Mapped[str]


def measure(servers: Servers, rounds: int, log: Log) -> list[Figure]:
    """Consume the same records with every variant in turn."""
    consumers.prepare(servers)
    consumers.fill(servers, TOPIC, EVENTS)
    figures = []
    for orm, work in WORKS.items():
        rates = defaultdict[str, list[float]](list)
        for number in range(rounds):
            for variant in rotated((USUAL, OURS), number):
                log(f"{orm}, round {number + 1} of {rounds}: {variant}")
                rate = consumers.run(servers, f"{orm}: {variant}", TOPIC, EVENTS, module=__name__)
                rates[variant].append(rate)
        figures += consumers.figures(work, rates, USUAL, OURS)
    return figures


def _records(name: str, topic: str, meter: Meter) -> Iterator[tuple[UUID, str, str]]:
    """Yield id, key and payload of each record, and store its offset afterwards."""
    own = {"bootstrap.servers": os.environ["OUTBOX_KAFKA_BOOTSTRAP"], "group.id": name}
    with closing(KafkaConsumer(own | SETTINGS)) as consumer:
        consumer.subscribe([topic])
        while not meter.done:
            if (message := consumer.poll(0.5)) is not None and message.error() is None:
                yield UUID(event_id(message)), text(message.key()), text(message.value())
                consumer.store_offsets(message)
                meter.count(1)


def _django(at: dict[str, Any]) -> Callable[[Any, str, str], object]:
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": at.pop("dbname"), "OPTIONS": at}
    settings.configure(DATABASES={"default": database})
    django.setup()

    class Saved(models.Model):
        key: Any = models.TextField(primary_key=True)
        payload: Any = models.TextField()

        class Meta:
            app_label, db_table = "bench", "effect"

    return lambda _, key, payload: Saved.objects.create(key=key, payload=payload)


def _add(session: Any, key: str, payload: str) -> None:
    session.add(Effect(key=key, payload=payload))


async def _usual_async(sessions: Any, records: Iterator[tuple[UUID, str, str]]) -> None:
    for identifier, key, payload in records:
        async with sessions.begin() as session:
            if (await session.execute(_RECORD_ID, {"id": identifier})).rowcount:
                _add(session, key, payload)
    await sessions.kw["bind"].dispose()


def _usual(orm: str, sessions: Any, save: Any, records: Iterator[tuple[UUID, str, str]]) -> None:
    if orm == ASYNC:
        asyncio.run(_usual_async(sessions, records))
        return
    for identifier, key, payload in records:
        if orm == DJANGO:
            with transaction.atomic(), connection.cursor() as cursor:
                cursor.execute(RECORD_ID, [identifier])
                if cursor.rowcount:
                    save(connection, key, payload)
        else:
            with sessions.begin() as session:
                if session.execute(_RECORD_ID, {"id": identifier}).rowcount:
                    save(session, key, payload)


def main(variant: str, name: str, topic: str, events: str) -> None:
    """Consume EVENTS events with the given VARIANT, and print events per second."""
    (orm, _, how), meter, dsn = variant.partition(": "), Meter(int(events)), os.environ["BENCH_DSN"]
    at: dict[str, Any] = conninfo_to_dict(dsn)
    sessions: Any = connection
    save = _django(at) if orm == DJANGO else _add
    if orm == SYNC:
        sessions = sessionmaker(sqlalchemy.create_engine("postgresql+psycopg://", connect_args=at))
    elif orm == ASYNC:
        with psycopg.connect(dsn) as conn:
            to = conn.info
            url = sqlalchemy.URL.create(
                "postgresql+asyncpg", to.user, to.password, to.host, to.port, to.dbname
            )
        sessions = async_sessionmaker(create_async_engine(url))
    kafka = {"bootstrap.servers": os.environ["OUTBOX_KAFKA_BOOTSTRAP"]}
    app = Consumer(name, kafka=kafka, topics=[topic], sessions=sessions)

    def placed(session: Any, event: Event) -> None:
        save(session, event.key, text(event.payload))
        meter.count(1)
        if meter.done:
            app.stop()

    async def awaited(session: Any, event: Event) -> None:
        placed(session, event)

    app.handler("OrderPlaced")(awaited if orm == ASYNC else placed)
    app.run() if how == OURS else _usual(orm, sessions, save, _records(name, topic, meter))
    print(meter.rate)


if __name__ == "__main__":
    main(*sys.argv[1:])
