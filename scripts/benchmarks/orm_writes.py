"""What `outbox.add` costs beside the same row inserted through a model of the ORM."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import django
import psycopg
import sqlalchemy as sa
from django.conf import settings
from django.db import connections, models, transaction
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from benchmarks.figures import Figure, Goal
from benchmarks.rounds import Log, rotated
from benchmarks.servers import Servers
from outbox_connectors.definition_file import loading
from outbox_pipeline import outbox
from outbox_pipeline.provision import tables

DATABASE, TABLE, EVENTS = "billing", "outbox_of_orm", 300
OWN, OURS = "the ORM's own INSERT", "outbox.add"
SQLALCHEMY, ASYNCPG, DJANGO = (f"an event through {x}" for x in ("Session", "AsyncSession", "Django"))
GOALS = tuple(Goal(work, OURS, at_least=0.9) for work in (SQLALCHEMY, ASYNCPG, DJANGO))
DEFINITION = f"""
pipeline: bench
postgres: {{connector: {{host: db, database: billing, user: cdc, password: "${{env:UNUSED}}"}}}}
outbox: {{table: public.{TABLE}}}
kafka: {{client: {{bootstrap.servers: unused}}}}
connect: {{url: "http://unused"}}
"""
Write = Callable[[bool], None]  # writes EVENTS events, each in its own transaction; True: with outbox.add


@dataclass
class OrderPlaced:
    """The payload."""

    order_id: int
    total: int


class Base(DeclarativeBase):
    """The base of SQLAlchemy's models."""


class OutboxRow(Base):
    """The outbox as a model of SQLAlchemy."""

    __tablename__ = TABLE
    id: Mapped[UUID] = mapped_column(primary_key=True)
    aggregate_type: Mapped[str]
    aggregate_id: Mapped[str]
    event_type: Mapped[str]
    event_version: Mapped[int]
    payload: Mapped[Any] = mapped_column(JSONB)
    occurred_at: Mapped[datetime] = mapped_column(sa.DateTime(timezone=True))


def measure(servers: Servers, rounds: int, log: Log) -> list[Figure]:
    """Write both ways in turn. Commits do not wait for the disk, which would hide the difference."""
    dsn, figures = servers.dsn(DATABASE), []
    at = {name: str(value) for name, value in conninfo_to_dict(dsn).items()}
    with psycopg.connect(dsn, autocommit=True) as conn:
        definition = loading.loads(DEFINITION, source="bench", environ={})
        for statement in tables.ddl(definition.outbox, datetime.now(UTC).date()):
            conn.execute(statement)
    for work, writer in ((SQLALCHEMY, _session), (ASYNCPG, _async_session), (DJANGO, _django)):
        rates: dict[str, list[float]] = {OWN: [], OURS: []}
        with writer(at) as write:
            for number in range(rounds):
                log(f"{work}, round {number + 1} of {rounds}")
                for variant in rotated((OWN, OURS), number):
                    started = time.perf_counter()
                    write(variant == OURS)
                    rates[variant].append(EVENTS / (time.perf_counter() - started))
        figures += [Figure(work, x, tuple(found), "events/s", True, x == OWN) for x, found in rates.items()]
    return figures


def _row(number: int) -> dict[str, Any]:
    return {
        "id": outbox.new_id(),
        "aggregate_type": "order",
        "aggregate_id": str(number),
        "event_type": "OrderPlaced",
        "event_version": 1,
        "payload": {"order_id": number, "total": 99},
        "occurred_at": datetime.now(UTC),
    }


def _arguments(number: int) -> dict[str, Any]:
    return {
        "payload": OrderPlaced(number, 99),
        "aggregate_type": "order",
        "aggregate_id": number,
        "table": TABLE,
    }


def _url(driver: str, at: dict[str, str]) -> sa.URL:
    return sa.URL.create(
        f"postgresql+{driver}", at["user"], at["password"], at["host"], int(at["port"]), DATABASE
    )


@contextmanager
def _session(at: dict[str, str]) -> Iterator[Write]:
    engine = sa.create_engine(_url("psycopg", at), connect_args={"options": "-c synchronous_commit=off"})

    def write(ours: bool) -> None:
        for number in range(EVENTS):
            with Session(engine) as session, session.begin():
                if ours:
                    outbox.add(session, **_arguments(number))
                else:
                    session.add(OutboxRow(**_row(number)))

    with ExitStack() as stack:
        stack.callback(engine.dispose)
        yield write


@contextmanager
def _async_session(at: dict[str, str]) -> Iterator[Write]:
    options = {"server_settings": {"synchronous_commit": "off"}}
    engine = create_async_engine(_url("asyncpg", at), connect_args=options)

    async def write(ours: bool) -> None:
        for number in range(EVENTS):
            async with AsyncSession(engine) as session, session.begin():
                if ours:
                    await outbox.add_async(session, **_arguments(number))
                else:
                    session.add(OutboxRow(**_row(number)))

    with asyncio.Runner() as runner, ExitStack() as stack:
        stack.callback(lambda: runner.run(engine.dispose()))
        yield lambda ours: runner.run(write(ours))


@contextmanager
def _django(at: dict[str, str]) -> Iterator[Write]:
    if not settings.configured:
        settings.configure(USE_TZ=True, DATABASES={})
        django.setup()
    database = {name.upper(): at[name] for name in ("user", "password", "host", "port")}
    options = {"OPTIONS": {"options": "-c synchronous_commit=off"}}
    default = {"ENGINE": "django.db.backends.postgresql", "NAME": DATABASE, **database, **options}
    connections.settings.update(connections.configure_settings({"default": default}))
    connection = connections["default"] = connections.create_connection("default")
    fields = {
        "__module__": __name__,
        "Meta": type("Meta", (), {"app_label": "bench", "db_table": TABLE}),
        "id": models.UUIDField(primary_key=True),
        **{name: models.TextField() for name in ("aggregate_type", "aggregate_id", "event_type")},
        "event_version": models.IntegerField(),
        "payload": models.JSONField(),
        "occurred_at": models.DateTimeField(),
    }
    model: Any = type("OutboxModel", (models.Model,), fields)

    def write(ours: bool) -> None:
        for number in range(EVENTS):
            with transaction.atomic():
                if ours:
                    outbox.add(connection, **_arguments(number))
                else:
                    model.objects.create(**_row(number))

    with ExitStack() as stack:
        stack.callback(connection.close)
        yield write
