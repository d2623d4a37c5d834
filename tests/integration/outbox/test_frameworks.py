"""Events written through SQLAlchemy 2 and Django 5.2, in their own transactions, rolled back with them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from datetime import date
from pathlib import Path
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from django.db import connections, models, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from fixtures.stack import Database
from outbox_connectors.definition_file import loading
from outbox_connectors.errors import UsageError
from outbox_consumers.inbox import schema
from outbox_pipeline import outbox
from outbox_pipeline.provision import tables
from support import pages
from support.user_transactions import application

DEFINITION = loading.load(Path(__file__).parents[3] / "connectors" / "outbox.yaml", {})


class Declined(Exception):
    """What makes a test's transaction roll back."""


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    total: Mapped[int]


@pytest.fixture
def shop(database: Database) -> Database:
    with database.connect() as conn:
        for statement in tables.ddl(DEFINITION.outbox, date(2026, 11, 29)):
            conn.execute(statement)
        conn.execute("CREATE TABLE orders (id int PRIMARY KEY, total int NOT NULL)")
    return database


def committed(shop: Database) -> tuple[list[int], list[tuple[str, Any]]]:
    """The orders, and the aggregate ids and payloads of the events, that another session sees."""
    with shop.connect() as conn:
        orders = [row[0] for row in conn.execute("SELECT id FROM orders ORDER BY id")]
        events = conn.execute("SELECT aggregate_id, payload FROM outbox ORDER BY position").fetchall()
    return orders, [(row[0], row[1]) for row in events]


def placed(number: int, total: int) -> outbox.OutboxEvent:
    return outbox.event(
        aggregate_type="order",
        aggregate_id=str(number),
        event_type="OrderPlaced",
        payload={"total": total, "note": "100% :sure? $1 \\ 'quoted'"},
        headers={"tenant": "acme"},
    )


NOTE = {"note": "100% :sure? $1 \\ 'quoted'"}


@pytest.fixture
def engine(shop: Database) -> Iterator[sa.Engine]:
    engine = sa.create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(shop.conninfo))
    yield engine
    engine.dispose()


def test_an_event_on_the_raw_sqlalchemy_connection_commits_with_the_session(
    engine: sa.Engine, shop: Database
) -> None:
    with Session(engine) as session:
        session.add(Order(id=1, total=99))
        raw = session.connection().connection.driver_connection
        assert isinstance(raw, psycopg.Connection)
        outbox.add(
            raw, aggregate_type="order", aggregate_id="1", event_type="OrderPlaced", payload={"total": 99}
        )
        assert committed(shop) == ([], [])
        session.commit()
    assert committed(shop) == ([1], [("1", {"total": 99})])


def test_a_sqlalchemy_rollback_discards_both_the_data_and_the_event(
    engine: sa.Engine, shop: Database
) -> None:
    with contextlib.suppress(Declined), Session(engine) as session, session.begin():
        session.add(Order(id=1, total=99))
        session.flush()
        raw = session.connection().connection.driver_connection
        assert isinstance(raw, psycopg.Connection)
        outbox.add_many(raw, [placed(1, 99)])
        raise Declined
    assert committed(shop) == ([], [])


def test_the_generated_outbox_insert_runs_in_a_sqlalchemy_transaction(
    engine: sa.Engine, shop: Database
) -> None:
    with Session(engine) as session:
        for number in (1, 2):
            session.add(Order(id=number, total=99))
            text, values = outbox.statement(placed(number, 99), "named")
            session.execute(sa.text(text), values)
            if number == 1:
                session.commit()
        session.rollback()
    assert committed(shop) == ([1], [("1", {"total": 99, **NOTE})])


@pytest.fixture
def django(shop: Database) -> Iterator[BaseDatabaseWrapper]:
    """Django's connection to the test's database, under the alias `default`."""
    with application("Django", shop.conninfo):
        yield connections["default"]


def test_the_generated_outbox_insert_commits_with_a_django_atomic_block(
    django: BaseDatabaseWrapper, shop: Database
) -> None:
    with transaction.atomic(), django.cursor() as cursor:
        cursor.execute("INSERT INTO orders VALUES (1, 99)")
        cursor.execute(*outbox.statement(placed(1, 99)))
        assert committed(shop) == ([], [])
    assert committed(shop) == ([1], [("1", {"total": 99, **NOTE})])


def test_django_can_insert_a_tombstone_event_with_positional_parameters(
    django: BaseDatabaseWrapper, shop: Database
) -> None:
    event = outbox.event(aggregate_type="order", aggregate_id="1", event_type="OrderForgotten", payload=None)
    with transaction.atomic(), django.cursor() as cursor:
        cursor.execute(*outbox.statement(event, "format"))
    assert committed(shop) == ([], [("1", None)])


def test_a_django_rollback_discards_both_the_data_and_the_event(
    django: BaseDatabaseWrapper, shop: Database
) -> None:
    with contextlib.suppress(Declined), transaction.atomic(), django.cursor() as cursor:
        cursor.execute("INSERT INTO orders VALUES (1, 99)")
        cursor.execute(*outbox.statement(placed(1, 99)))
        raise Declined
    assert committed(shop) == ([], [])


def test_rolling_back_an_inner_django_atomic_block_discards_only_its_events(
    django: BaseDatabaseWrapper, shop: Database
) -> None:
    with transaction.atomic(), django.cursor() as cursor:
        cursor.execute(*outbox.statement(placed(1, 99)))
        with contextlib.suppress(Declined), transaction.atomic():
            cursor.execute(*outbox.statement(placed(2, 99)))
            raise Declined
    assert [aggregate_id for aggregate_id, _ in committed(shop)[1]] == ["1"]


def test_writing_events_on_the_raw_django_connection_requires_an_atomic_block(
    django: BaseDatabaseWrapper, shop: Database
) -> None:
    """In autocommit mode, which is Django's own default, add() refuses; inside atomic() it works."""
    django.ensure_connection()
    with pytest.raises(UsageError, match="autocommit"):
        outbox.add_many(django.connection, [placed(1, 5)])
    with transaction.atomic():
        outbox.add_many(django.connection, [placed(2, 5), placed(3, 5)])
    assert [aggregate_id for aggregate_id, _ in committed(shop)[1]] == ["2", "3"]


def follow_the_guides(shop: Database, framework: str, model: type, *session: Session) -> None:
    """Place order 1 with its event, and copy order 2 from an event that arrives twice."""
    with shop.connect() as conn:
        schema.apply(conn, schema.steps())
    pages.example("how-to/write/write-events", f"With {framework}", Order=model)["place_order"](
        *session, 1, 99
    )
    copy = pages.example("how-to/consume/consume-in-your-own-loop", f"In {framework}", Order=model)[
        "copy_order"
    ]
    for event_id in [outbox.new_id()] * 2:
        copy(*session, event_id, 2, 5)
    assert committed(shop) == ([1, 2], [("1", {"total": 99})])


def test_the_sqlalchemy_examples_in_the_guides_write_and_consume_events(
    engine: sa.Engine, shop: Database
) -> None:
    with Session(engine) as session:
        follow_the_guides(shop, "SQLAlchemy", Order, session)


def test_the_django_examples_in_the_guides_write_and_consume_events(
    django: BaseDatabaseWrapper, shop: Database
) -> None:
    meta = type("Meta", (), {"app_label": "shop", "db_table": "orders"})
    members = {"__module__": __name__, "Meta": meta, "total": models.IntegerField()}
    follow_the_guides(shop, "Django", type("Order", (models.Model,), members))
