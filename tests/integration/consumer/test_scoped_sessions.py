"""Flask-SQLAlchemy, scoped sessions and SQLModel as `sessions`."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import flask
import flask_sqlalchemy
import pytest
import sqlmodel
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import scoped_session, sessionmaker
from sqlmodel.ext.asyncio.session import AsyncSession
from uuid_utils.compat import uuid7

from fixtures.consumer import Bench, running
from outbox_consumers import Consumer, Event, Reject
from outbox_consumers.errors import UsageError
from support import pages
from support.ordinary_handlers import TABLES
from support.orms import opened, url_of
from support.sqlalchemy_handlers import write
from support.waiting import until

PAGE = "how-to/consume/handlers-with-an-orm"
PAID = "SELECT order_id::int FROM ticket WHERE paid ORDER BY 1"


class Ticket(sqlmodel.SQLModel, table=True):
    order_id: str = sqlmodel.Field(primary_key=True)
    paid: bool


@dataclass
class Shop:
    web: flask.Flask
    db: Any
    ticket: Any


def add_tickets(bench: Bench) -> None:
    bench.run("CREATE TABLE ticket AS SELECT n::text AS order_id, false AS paid FROM generate_series(0, 9) n")


@pytest.fixture
def shop(bench: Bench) -> Iterator[Shop]:
    web = flask.Flask("shop")
    web.config["SQLALCHEMY_DATABASE_URI"] = url_of(bench.dsn, "psycopg")
    db: Any = flask_sqlalchemy.SQLAlchemy(web)
    columns = {"order_id": db.Column(db.Text, primary_key=True), "paid": db.Column(db.Boolean)}
    add_tickets(bench)
    yield Shop(web, db, type("Ticket", (db.Model,), columns))
    with web.app_context():
        db.engine.dispose()


def consume(bench: Bench, app: Consumer) -> None:
    bench.send_many(10)
    with running(app):
        until(lambda: app.counters.processed + app.counters.dead_letters + app.counters.failures >= 10)
    assert app.counters.failures == 0


@pytest.mark.parametrize("concurrency", [1, 4])
def test_flask_sqlalchemy_session_is_the_handler_session_during_an_event(
    bench: Bench, shop: Shop, concurrency: int
) -> None:
    with shop.web.app_context():
        app = bench.app(dsn="", sessions=shop.db.session, concurrency=concurrency)

    @app.handler("Placed")
    def placed(session: Any, event: Event) -> None:
        assert (shop.db.session(), flask.g.get("key")) == (session, None)
        flask.g.key = event.key
        with shop.web.app_context():  # whose end removes the session
            shop.ticket.query.filter_by(order_id=event.key).one().paid = True
        if event.data["n"] % 2:
            shop.db.session.commit()
        if event.data["n"] in (2, 3):
            raise Reject("no")

    consume(bench, app)
    assert bench.query(PAID) == [(n,) for n in (0, 1, 4, 5, 6, 7, 8, 9)]
    with shop.web.app_context():  # a request has its own session, as before
        shop.db.session.get(shop.ticket, "2").paid = True
        shop.db.session.commit()
        shop.db.session.get(shop.ticket, "3").paid = True
    assert len(bench.query(PAID)) == 9


def test_flask_sqlalchemy_session_without_an_app_context_is_rejected(bench: Bench, shop: Shop) -> None:
    app = bench.app(dsn="", sessions=shop.db.session)
    app.handler("Placed")(print)
    with pytest.raises(UsageError, match="app_context"):
        app.run()


def test_writing_through_a_separate_flask_session_in_a_handler_is_reported(
    bench: Bench, shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    with shop.web.app_context():
        sessions = sessionmaker(shop.db.engine)
    app = bench.app(dsn="", sessions=sessions)

    def look_up(session: Any, event: Event) -> None:
        with shop.web.app_context():
            ticket = shop.ticket.query.filter_by(order_id="1").one()
            if event.type.endswith("Change"):
                ticket.paid = True
            elif event.type.endswith("Update"):
                shop.ticket.query.update({"paid": True})

    for kind in ("Read", "Change", "Update"):
        app.handler(f"{bench.topic}.{kind}")(look_up)
        with sessions() as session:
            result = app.test([Event(f"{bench.topic}.{kind}", id=uuid7())], session)
        assert (f"{kind} changes an object of a separate session" in caplog.text) == (kind == "Change")
        assert result.failed == (kind == "Update")


@pytest.mark.parametrize("name", ["sync psycopg2", "async asyncpg"])
def test_sqlalchemy_scoped_session_in_a_handler_uses_the_transaction_of_the_current_event(
    bench: Bench, name: str
) -> None:
    bench.run(TABLES)
    with opened(name, bench.dsn) as orm:
        scoped: Any = (
            async_scoped_session(orm.sessions, asyncio.current_task)
            if orm.asynchronous
            else scoped_session(orm.sessions, threading.get_ident)
        )
        app = bench.app(dsn="", sessions=scoped, concurrency=3)

        def placed(session: Any, event: Event) -> None:
            write(scoped, event)
            if event.data["n"] == 2:
                raise Reject("no")

        app.handler("Placed")(orm.handler(placed))
        consume(bench, app)
    assert bench.query("SELECT n FROM outcome ORDER BY n") == [(n,) for n in range(10) if n != 2]


def test_flask_sqlalchemy_example_from_the_guide_handles_an_event(bench: Bench, shop: Shop) -> None:
    given = {"Consumer": Consumer, "kafka": {"bootstrap.servers": bench.server.kafka}, "Ticket": shop.ticket}
    app = pages.example(PAGE, "Flask-SQLAlchemy and scoped sessions", web=shop.web, db=shop.db, **given)[
        "app"
    ]
    with shop.web.app_context():
        assert app.test([Event("OrderPaid", key="4")], shop.db.session).errors == []
        assert shop.db.session.get(shop.ticket, "4").paid
    assert bench.query(PAID) == []


def test_sqlmodel_example_from_the_guide_handles_events(bench: Bench) -> None:
    add_tickets(bench)
    engine = create_engine(url_of(bench.dsn, "psycopg"))
    given = {"Consumer": Consumer, "kafka": {"bootstrap.servers": bench.server.kafka}, "Ticket": Ticket}
    names = pages.example(PAGE, "SQLModel", sessionmaker=sessionmaker, engine=engine, **given)
    app = bench.app(dsn="", sessions=names["sessions"])
    app.handler("Placed")(names["paid"])
    try:
        consume(bench, app)
    finally:
        engine.dispose()
    assert len(bench.query(PAID)) == 10


def test_async_sqlmodel_sessions_work_in_handlers(bench: Bench) -> None:
    add_tickets(bench)
    engine = create_async_engine(url_of(bench.dsn, "asyncpg"))
    app = bench.app(dsn="", sessions=async_sessionmaker(engine, class_=AsyncSession))

    @app.handler("Placed")
    async def placed(session: AsyncSession, event: Event) -> None:
        tickets = await session.exec(sqlmodel.select(Ticket).where(Ticket.order_id == event.key))
        tickets.one().paid = True

    consume(bench, app)
    assert len(bench.query(PAID)) == 10
