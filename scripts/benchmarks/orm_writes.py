"""What `outbox.add` costs beside an outbox model of the ORM, in the transaction that `writer` measures.

The model's table has the same columns and indexes as the outbox, but no constraints and no triggers.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any
from uuid import UUID

import django
import sqlalchemy as sa
from django.conf import settings
from django.db import connections, models, transaction
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from benchmarks import writer
from benchmarks.figures import OURS, Figure, Goal, Work
from benchmarks.product import defined
from benchmarks.rounds import Bench, Measured
from outbox_pipeline import outbox

TABLE, EVENTS = "plain_outbox", 100
MODEL = "a model"
WORKS = {
    name: Work(f"writer: a transaction with {name}", "µs")
    for name in ("SQLAlchemy on psycopg", "SQLAlchemy on asyncpg", "Django")
}
GOALS = tuple(Goal(work, MODEL, at_most=1.1) for work in WORKS.values())
Write = Callable[[bool], None]  # writes EVENTS events, each in its own transaction; True: with outbox.add


@dataclass
class OrderPlaced:
    """The payload."""

    order_id: int
    total: int


class Base(DeclarativeBase):
    """The base of SQLAlchemy's models."""


class Customer(Base):
    """The row that a transaction updates."""

    __tablename__ = "customer"
    id: Mapped[int] = mapped_column(primary_key=True)
    orders: Mapped[int]


class Order(Base):
    """The row that a transaction inserts."""

    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(sa.BigInteger, primary_key=True)
    customer: Mapped[int]
    total: Mapped[int]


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


def measure(bench: Bench) -> list[Figure]:
    """Write both ways in turn. Commits do not wait for the disk, which would hide the difference."""
    figures = []
    with defined(bench.servers) as pipeline:
        pipeline.apply()
        pipeline.conn.execute(writer.TABLES)
        at = {name: str(value) for name, value in conninfo_to_dict(bench.servers.dsn(pipeline.name)).items()}
        for work, opened in zip(WORKS.values(), (_session, _async_session, _django), strict=True):
            with opened(at) as write:
                figures += bench.alternate({x: partial(_turn, work, write, x) for x in (OURS, MODEL)}, 15)
    return figures


def _turn(work: Work, write: Write, variant: str) -> Measured:
    began = time.perf_counter()
    write(variant == OURS)
    return {work: 1e6 * (time.perf_counter() - began) / EVENTS}


def _count_order(customer: int) -> sa.Update:
    return sa.update(Customer).where(Customer.id == customer).values(orders=Customer.orders + 1)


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
    }


def _url(driver: str, at: dict[str, str]) -> sa.URL:
    return sa.URL.create(
        f"postgresql+{driver}", at["user"], at["password"], at["host"], int(at["port"]), at["dbname"]
    )


@contextmanager
def _session(at: dict[str, str]) -> Iterator[Write]:
    engine = sa.create_engine(_url("psycopg", at), connect_args={"options": "-c synchronous_commit=off"})

    def write(ours: bool) -> None:
        for number in range(EVENTS):
            with Session(engine) as session, session.begin():
                session.execute(_count_order(number))
                session.add(order := Order(customer=number, total=99))
                session.flush()
                if ours:
                    outbox.add(session, **_arguments(order.id))
                else:
                    session.add(OutboxRow(**_row(order.id)))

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
                await session.execute(_count_order(number))
                session.add(order := Order(customer=number, total=99))
                await session.flush()
                if ours:
                    await outbox.add_async(session, **_arguments(order.id))
                else:
                    session.add(OutboxRow(**_row(order.id)))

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
    default = {"ENGINE": "django.db.backends.postgresql", "NAME": at["dbname"], **database, **options}
    connections.settings.update(connections.configure_settings({"default": default}))
    connection = connections["default"] = connections.create_connection("default")
    customers = _django_model(
        "customer", id=models.IntegerField(primary_key=True), orders=models.IntegerField()
    )
    orders = _django_model(
        "orders",
        id=models.BigAutoField(primary_key=True),
        customer=models.IntegerField(),
        total=models.IntegerField(),
    )
    events = _django_model(
        TABLE,
        id=models.UUIDField(primary_key=True),
        **{name: models.TextField() for name in ("aggregate_type", "aggregate_id", "event_type")},
        event_version=models.IntegerField(),
        payload=models.JSONField(),
        occurred_at=models.DateTimeField(),
    )

    def write(ours: bool) -> None:
        for number in range(EVENTS):
            with transaction.atomic():
                customers.objects.filter(id=number).update(orders=models.F("orders") + 1)
                order = orders.objects.create(customer=number, total=99)
                if ours:
                    outbox.add(connection, **_arguments(order.id))
                else:
                    events.objects.create(**_row(order.id))

    with ExitStack() as stack:
        stack.callback(connection.close)
        yield write


def _django_model(table: str, **fields: object) -> Any:
    meta = type("Meta", (), {"app_label": "bench", "db_table": table})
    return type(table, (models.Model,), {"__module__": __name__, "Meta": meta, **fields})
