"""A handler that writes to the inbox's database outside its transaction fails before the write."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import psycopg
import pytest
from django.db import connection
from psycopg.conninfo import make_conninfo
from sqlalchemy import NullPool, create_engine, func, select, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from fixtures.consumer import Bench, running
from fixtures.stack import Database, Stack
from outbox_consumers import Event, RetryStrategy
from outbox_consumers.errors import UsageError
from support import django_handlers
from support.kept_sessions import query
from support.ordinary_handlers import TABLES
from support.orms import django_databases, url_of
from support.sqlalchemy_handlers import Outcome
from support.waiting import until

INSERT = "INSERT INTO outcome (handler, n, seen) VALUES ('h', 1, '')"


def sessions_of(dsn: str, driver: str = "psycopg") -> sessionmaker[Session]:
    return sessionmaker(create_engine(url_of(dsn, driver), poolclass=NullPool))


def by_session(dsn: str) -> Callable[..., Any]:
    def handle(conn, event):
        with sessions_of(dsn, "psycopg2").begin() as session:
            session.add(Outcome(handler="h", n=1, seen=""))

    return handle


def by_engine(dsn: str) -> Callable[..., Any]:
    def handle(conn, event):
        with suppress(UsageError), sessions_of(dsn).kw["bind"].begin() as other:
            other.execute(text(INSERT))

    return handle


def by_code_block(dsn: str) -> Callable[..., Any]:
    def handle(conn, event):
        with sessions_of(dsn).begin() as session:
            session.execute(text(f"DO $$ BEGIN {INSERT}; END $$"))

    return handle


def by_async_session(dsn: str) -> Callable[..., Any]:
    async def handle(conn, event):
        engine = create_async_engine(url_of(dsn, "asyncpg"), poolclass=NullPool)
        async with async_sessionmaker(engine).begin() as session:
            await session.execute(text(INSERT))

    return handle


def by_django(dsn: str) -> Callable[..., Any]:
    def handle(conn, event):
        try:
            django_handlers.write(event)
        finally:
            connection.close()

    return handle


WRITERS = pytest.mark.parametrize(
    "writer", [by_session, by_engine, by_code_block, by_async_session, by_django]
)


@pytest.fixture
def other(bench: Bench, new_database: Callable[[Stack], Database]) -> str:
    dsn = new_database(bench.server).conninfo
    for database in dsn, bench.dsn:
        with psycopg.connect(database) as conn:
            conn.execute(TABLES)
    return dsn


def handle_one(bench: Bench, handler: Callable[..., Any], dsn: str) -> list[str]:
    """Run a consumer until its one event is finished, and return the errors of its dead letters."""
    app = bench.app(retry=RetryStrategy(max_attempts=1))
    app.handler("Placed", on_failure="dead_letter")(handler)
    bench.send_many(1)
    with django_databases(dsn), running(app):
        until(lambda: app.counters.processed or app.counters.dead_letters)
    return [error for (error,) in bench.query("SELECT error FROM inbox_dead_letter")]


@WRITERS
def test_a_write_to_the_inbox_database_under_another_address_fails_the_attempt(bench, other, writer):
    alias = make_conninfo(bench.dsn, host="localhost")
    (error,) = handle_one(bench, writer(alias), alias)
    assert "outside the transaction of its event" in error
    assert "sessions=" in error
    assert bench.query("TABLE outcome") == []


@WRITERS
def test_a_write_to_another_database_is_allowed(bench, other, writer):
    assert handle_one(bench, writer(other), other) == []
    assert query(other, "SELECT count(*) FROM outcome") == [(1,)]


@pytest.mark.slow
def test_a_write_to_a_database_with_the_same_name_on_another_server_is_allowed(bench, postgres_server):
    server, name = postgres_server(17), bench.database.name
    with psycopg.connect(server.conninfo(), autocommit=True) as admin:
        admin.execute(f"CREATE DATABASE {name}")
        try:
            with psycopg.connect(server.conninfo(name)) as conn:
                conn.execute(TABLES)
            assert handle_one(bench, by_session(server.conninfo(name)), bench.dsn) == []
        finally:
            admin.execute(f"DROP DATABASE {name} WITH (FORCE)")


def test_reading_the_inbox_database_through_an_orm_is_allowed(bench, other):
    def read(conn, event):
        with sessions_of(bench.dsn).begin() as session:
            session.scalar(select(func.count()).select_from(Outcome))
        django_handlers.Outcome.objects.count()
        connection.close()

    assert handle_one(bench, read, bench.dsn) == []


@pytest.mark.parametrize(("ending", "is_lost"), [("close", True), ("rollback", False)])
def test_an_object_added_to_a_separate_session_must_be_committed_or_rolled_back(
    bench, other, ending, is_lost
):
    def add(conn, event):
        session = sessions_of(bench.dsn)()
        session.add(Outcome(handler="h", n=1, seen=""))
        getattr(session, ending)()

    errors = handle_one(bench, add, bench.dsn)
    assert ["never commits" in error for error in errors] == [True] * is_lost


@pytest.mark.parametrize("writer", [by_session, by_django])
def test_a_test_of_the_handler_reports_an_outside_write_too(bench, other, writer):
    app = bench.app()
    app.handler("Placed")(writer(bench.dsn))
    with django_databases(bench.dsn), psycopg.connect(bench.dsn) as conn:
        (error,) = app.test([Event("Placed", {"n": 1})], conn).errors
        django_handlers.write(Event("Outside", {"n": 2}))
    assert isinstance(error, UsageError)
    assert bench.query("SELECT n FROM outcome") == [(2,)]


# Each program loads no more of its library than it needs.
ASYNC_DJANGO = """
import django.conf, django.db
from asgiref.sync import sync_to_async
database = {key.upper(): value for key, value in psycopg.conninfo.conninfo_to_dict(DSN).items()}
database |= {"ENGINE": "django.db.backends.postgresql", "NAME": database["DBNAME"]}
django.conf.settings.configure(DATABASES={"default": database})
async def write(conn, event):
    await sync_to_async(lambda: django.db.connection.cursor().execute(INSERT))()
"""
SQLALCHEMY_CORE = """
import sqlalchemy
engine = sqlalchemy.create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(DSN))
def write(conn, event):
    with engine.begin() as other:
        other.exec_driver_sql(INSERT)
"""
PROGRAM = """
import os, psycopg
from outbox_consumers import Consumer, RetryStrategy
DSN, TOPIC, INSERT = os.environ["BENCH_DSN"], os.environ["BENCH_TOPIC"], {insert!r}
{handler}
kafka = {{"bootstrap.servers": os.environ["BENCH_KAFKA"], "group.id": TOPIC}}
app = Consumer("billing", kafka=kafka, topics=[TOPIC], dsn=DSN, retry=RetryStrategy(max_attempts=1))
app.handler("Placed", on_failure="dead_letter")(write)
app.run()
"""


@pytest.mark.slow
@pytest.mark.parametrize("handler", [ASYNC_DJANGO, SQLALCHEMY_CORE], ids=["Django", "SQLAlchemy Core"])
def test_the_first_write_of_a_new_process_is_refused(bench, other, handler):
    bench.send_many(1)
    command = [sys.executable, "-c", PROGRAM.format(insert=INSERT, handler=handler)]
    with subprocess.Popen(command, env=os.environ | bench.environ) as process:
        try:
            until(lambda: bench.query("SELECT FROM inbox"))
        finally:
            process.kill()
    assert bench.query("TABLE outcome") == []
    assert bench.query("SELECT error ~ 'outside the transaction' FROM inbox_dead_letter") == [(True,)]
