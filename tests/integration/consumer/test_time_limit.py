"""The time limit counts only a handler's own time. Events and jobs share it, so most cases need no Kafka."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

import psycopg
import pytest

from fixtures.consumer import QUICK, Bench, running, write_effect
from fixtures.stack import Database
from outbox_consumers import DurableInbox, Event, Job, Timeouts
from outbox_consumers.failures import parked
from outbox_consumers.inbox import job_tables, schema
from outbox_consumers.loop import dispatcher
from support.orms import ORMS, opened
from support.waiting import PATIENCE_SECONDS, until

KINDS: Final = ("def", "async def", *ORMS)
LIMIT: Final = 1.0
INSERT: Final = "INSERT INTO written DEFAULT VALUES"
# Constraints are checked in the commit's round trip. A holdable cursor is read by the COMMIT itself.
SLOW_COMMIT: Final = "DECLARE slow CURSOR WITH HOLD FOR SELECT pg_sleep(2)"


@pytest.fixture
def dsn(database: Database) -> str:
    with database.connect() as conn:
        schema.apply(conn, schema.steps() + job_tables.steps())
        conn.execute("CREATE TABLE written ()")
    return database.conninfo


@contextmanager
def working(dsn: str, kind: str, statement: str, jobs: int = 1, **settings: Any) -> Iterator[DurableInbox]:
    """Run jobs that execute a statement and have one attempt each. All must be done after the block."""

    async def task(conn: Any, event: Event) -> None:
        await conn.execute(statement)

    with ExitStack() as stack:
        handler: Any = task if kind == "async def" else lambda conn, event: conn.execute(statement)
        if kind in ORMS:
            orm = stack.enter_context(opened(kind, dsn))
            handler = orm.handler(lambda held, event: orm.execute(held, statement))
            settings["sessions"] = orm.sessions

        app = DurableInbox("billing", dsn=dsn, retry=QUICK, timeouts=Timeouts(lock=600), **settings)
        app.handler("Work", timeout=LIMIT, max_attempts=1)(handler)
        with psycopg.connect(dsn) as conn:
            app.put_many(conn, [Job("Work")] * jobs)

        worker = threading.Thread(target=app.work, daemon=True)
        worker.start()
        stack.callback(worker.join, PATIENCE_SECONDS)
        stack.callback(app.stop)
        yield app
        until(lambda: app.counters.done == jobs or app.counters.timeouts)
    assert (app.counters.done, app.counters.timeouts) == (jobs, 0)


@pytest.mark.parametrize("kind", ["def", "async def", "sync psycopg", "async asyncpg"])
def test_waiting_for_a_pooled_connection_does_not_count_toward_the_handler_timeout(
    dsn: str, kind: str
) -> None:
    with working(dsn, kind, "SELECT pg_sleep(0.1)", jobs=20, concurrency=20, pool_size=1):
        pass


@pytest.mark.parametrize("kind", ["async def", "def", "async asyncpg", "django"])
def test_the_handler_timeout_does_not_interrupt_a_slow_commit(dsn: str, kind: str) -> None:
    with working(dsn, kind, SLOW_COMMIT, grace=0.1) as app:
        until(lambda: app.counters.done or "the commit of" in (app.health().problem or ""))
        assert app.health().alive
    assert app.counters.taken == 1


@pytest.mark.parametrize("kind", KINDS)
def test_a_job_that_times_out_waiting_for_a_lock_does_not_use_up_a_retry(dsn: str, kind: str) -> None:
    with psycopg.connect(dsn) as migration:
        migration.execute("LOCK written")
        with working(dsn, kind, INSERT) as app:
            until(lambda: app.counters.transient or app.counters.timeouts)
            migration.commit()
        assert migration.execute("SELECT count(*) FROM written").fetchone() == (1,)


@pytest.mark.slow
def test_a_retried_event_is_not_run_twice_while_it_waits_for_a_pooled_connection(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parked, "LEASE_MARGIN_SECONDS", 0.0)
    monkeypatch.setattr(dispatcher, "LEASE_MARGIN_SECONDS", 0.2)
    app = bench.app(concurrency=60, pool_size=1, timeouts=Timeouts(handler=2))
    retried = []

    @app.handler("Placed", on_failure="park")
    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        if event.attempt == 1:
            raise LookupError
        retried.append(event.id)
        await conn.execute("SELECT")
        await asyncio.sleep(0.2)

    bench.send_many(25, keys=25)
    with running(app):
        until(lambda: app.counters.unparked == 25)
    assert sorted(retried) == sorted(bench.sent)


@pytest.mark.parametrize("is_parked", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_stalled_handler_is_not_suspected_of_having_crashed_the_consumer(
    bench: Bench, is_parked: bool
) -> None:
    """Liveness can fail before the time limit is reached, so the stall decides."""
    bench.run("INSERT INTO inbox_member (member, consumer) VALUES (gen_random_uuid(), 'billing')")
    counts = "SELECT FROM inbox_attempt UNION ALL SELECT FROM inbox_job WHERE suspect"
    app = bench.app()
    app._watchdog._stall_limit = 1.0
    excused = threading.Event()

    @app.handler("Placed", on_failure="park" if is_parked else "block")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        if is_parked and event.attempt == 1:
            raise LookupError
        assert bench.query(counts)
        until(lambda: not bench.query(counts))
        excused.set()
        write_effect(conn, event)

    bench.send_many(1)
    with running(app):
        assert excused.wait(PATIENCE_SECONDS)
        until(bench.effects)
    bench.applied_once()
