"""How fast a handler that saves one object with an ORM is, beside that ORM's usual transaction an event.

Each variant runs in a process of its own: `python -m benchmarks.orm ORM VARIANT TOPIC`.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterator
from typing import Any
from uuid import UUID

import django
import sqlalchemy
from django.conf import settings
from django.db import connection, models, transaction
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from benchmarks import consumers, load
from benchmarks.consumer_program import DATABASE, NAME, RECORD_ID, batches, event_id, kafka, text
from benchmarks.figures import OURS, Figure, Work
from benchmarks.product import WORKING_TREE
from benchmarks.rounds import Bench
from outbox_consumers import Consumer, Event

SYNC, ASYNC, DJANGO = "SQLAlchemy on psycopg", "SQLAlchemy on asyncpg", "Django"
ASYNC_PSYCOPG = "SQLAlchemy's AsyncSession on psycopg"
_ASYNC_DRIVERS = {ASYNC: "asyncpg", ASYNC_PSYCOPG: "psycopg"}
WORKS = {orm: Work(f"consumer: {orm}", "events/s") for orm in (SYNC, ASYNC_PSYCOPG, ASYNC, DJANGO)}
USUAL = "a transaction for each event"
GOALS = tuple(goal for work in WORKS.values() for goal in consumers.at_both_distances(work, USUAL, 1.1))
_RECORD_ID = sqlalchemy.text(RECORD_ID.replace("%s", ":id"))


class Base(DeclarativeBase):
    """The base of the mapped class."""


class Effect(Base):
    """What a handler saves."""

    __tablename__ = "effect"
    key: Mapped[str] = mapped_column(primary_key=True)
    payload: Mapped[str]


def measure(bench: Bench) -> list[Figure]:
    events, figures = bench.events(5000), []
    topic = load.filled_topic(bench.servers, events, keys=events)
    for orm, work in WORKS.items():
        variants = {code.name: (code, (__name__, orm, OURS)) for code in bench.codes}
        variants[USUAL] = WORKING_TREE, (__name__, orm, USUAL)
        figures += consumers.compared(bench, work, variants, topic, events)
    return figures


def _django() -> Callable[[Any, str, str], object]:
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": DATABASE}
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


def _usual(orm: str, sessions: Any, save: Any, records: Iterator[tuple[UUID, str, str]]) -> None:
    if orm in _ASYNC_DRIVERS:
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


def main(orm: str, how: str, topic: str) -> None:
    """Consume until the process is killed."""
    sessions: Any = connection
    save = _django() if orm == DJANGO else _add
    if orm == SYNC:
        sessions = sessionmaker(sqlalchemy.create_engine(f"postgresql+psycopg:///{DATABASE}"))
    elif orm in _ASYNC_DRIVERS:
        sessions = async_sessionmaker(create_async_engine(f"postgresql+{_ASYNC_DRIVERS[orm]}:///{DATABASE}"))
    app = Consumer(NAME, kafka=kafka(), topics=[topic], sessions=sessions)

    def placed(session: Any, event: Event) -> None:
        save(session, event.key, text(event.payload))

    async def awaited(session: Any, event: Event) -> None:
        placed(session, event)

    app.handler("OrderPlaced")(awaited if orm in _ASYNC_DRIVERS else placed)
    records = ((event_id(one), text(one.key()), text(one.value())) for [one] in batches(topic, 1))
    app.run() if how == OURS else _usual(orm, sessions, save, records)


if __name__ == "__main__":
    main(*sys.argv[1:])
