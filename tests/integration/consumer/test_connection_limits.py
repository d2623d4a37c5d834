"""Handlers keep to `pool_size` with an ORM too, and go on when the server refuses one more connection."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any
from uuid import uuid4

import pytest
from django.db import connection
from psycopg.conninfo import make_conninfo
from sqlalchemy import event as sqlalchemy_events
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import sessionmaker

from fixtures.consumer import Bench, running
from outbox_consumers import Consumer, DurableInbox, Event, Job, UsageError
from outbox_consumers.inbox import job_tables, schema
from support.durable_workers import running_workers
from support.orms import ONE_OF_EACH, Orm, opened
from support.waiting import until

EVENTS = 24
SLOW_INSERT = "INSERT INTO effect (event_id, consumer) SELECT '{}', 'billing' FROM pg_sleep(0.05)"


def slow_insert(event: Event) -> str:
    return SLOW_INSERT.format(event.id)


def handler_of(orm: Orm | None) -> Any:
    if orm is None:
        return lambda conn, event: conn.execute(slow_insert(event)) and None
    return orm.handler(lambda held, event: orm.execute(held, slow_insert(event)))


def checkouts_of(engine: Any) -> list[int]:
    """Return a list that gets the number of connections in use whenever one is taken."""
    counts: list[int] = []
    engine = getattr(engine, "sync_engine", engine)
    sqlalchemy_events.listen(engine, "checkout", lambda *_: counts.append(engine.pool.checkedout()))
    return counts


def test_async_orm_handlers_stay_within_pool_size_even_when_some_time_out(bench: Bench) -> None:
    with opened("async asyncpg", bench.dsn) as orm:
        engine = orm.sessions.kw["bind"]
        counts = checkouts_of(engine)
        sessions = sessionmaker(engine, class_=AsyncSession)  # as applications wrote it for SQLAlchemy 1.4
        app = bench.app(dsn="", sessions=sessions, concurrency=12, pool_size=3)

        @app.handler("Placed")
        async def placed(session: AsyncSession, event: Event) -> None:
            impatient = event.data["n"] % 3 == 0 and event.attempt == 1
            async with asyncio.timeout(0.02 if impatient else None):
                await session.execute(text(slow_insert(event)))

        bench.send_many(EVENTS, keys=EVENTS)
        with running(app):
            until(lambda: app.counters.processed == EVENTS)
    assert max(counts) == 3
    bench.applied_once()


def test_threaded_job_handlers_stay_within_the_pool_size(bench: Bench) -> None:
    with opened("sync psycopg2", bench.dsn) as orm, bench.database.connect() as conn:
        counts = checkouts_of(orm.sessions.kw["bind"])
        durable = DurableInbox("billing", sessions=orm.sessions, concurrency=12, pool_size=3)
        durable.handler("Placed")(handler_of(orm))
        schema.apply(conn, job_tables.steps())
        durable.put_many(conn, [Job("Placed")] * EVENTS, allow_autocommit=True)
        with running_workers(durable):
            until(lambda: durable.counters.done == EVENTS)
    assert max(counts) == 3


def test_django_consumer_rejects_a_connection_pool_smaller_than_its_concurrency() -> None:
    with pytest.raises(UsageError, match="pool_size=3 is too small for concurrency=50"):
        Consumer("billing", kafka={}, topics=["orders"], sessions=connection, concurrency=50, pool_size=3)
    with pytest.raises(UsageError, match="pool_size=10 is too small"):
        DurableInbox("billing", sessions=connection, concurrency=50, pool_size=10)
    DurableInbox("billing", sessions=connection, concurrency=50)


@pytest.fixture
def limited_role(bench: Bench) -> Iterator[str]:
    name = f"role_{uuid4().hex[:12]}"
    bench.run(f"CREATE ROLE {name} LOGIN PASSWORD 'secret' IN ROLE pg_read_all_data, pg_write_all_data")
    yield name
    bench.run(f"DROP ROLE {name}")


@pytest.mark.parametrize("name", ["psycopg", *ONE_OF_EACH])
def test_consumer_uses_fewer_connections_when_its_role_reaches_the_connection_limit(
    bench: Bench, limited_role: str, caplog: pytest.LogCaptureFixture, name: str
) -> None:
    dsn = make_conninfo(bench.dsn, user=limited_role, password="secret")
    sessions_of_role = f"FROM pg_stat_activity WHERE usename = '{limited_role}'"
    with ExitStack() as stack:
        orm = None if name == "psycopg" else stack.enter_context(opened(name, dsn))
        app = bench.app(dsn=dsn if orm is None else bench.dsn, sessions=orm and orm.sessions, concurrency=8)
        app.handler("Placed")(handler_of(orm))
        stack.enter_context(running(app))
        bench.send_many(1)
        until(lambda: app.counters.processed == 1)
        room = len(bench.query(f"SELECT {sessions_of_role}")) + 1
        bench.run(f"ALTER ROLE {limited_role} CONNECTION LIMIT {room}")
        bench.send_many(EVENTS, keys=EVENTS)
        until(lambda: app.counters.processed == 1 + EVENTS)
        assert "with fewer connections" in caplog.text
        assert (app.counters.transient, app.counters.failures) == (0, 0)

        bench.run(f"ALTER ROLE {limited_role} CONNECTION LIMIT 0")
        bench.query(f"SELECT pg_terminate_backend(pid) {sessions_of_role}")
        bench.send_many(4)
        until(lambda: app.counters.transient >= 2)
        bench.run(f"ALTER ROLE {limited_role} CONNECTION LIMIT -1")
        until(lambda: app.counters.processed == 5 + EVENTS)
        assert app.counters.failures == 0
    bench.applied_once()
