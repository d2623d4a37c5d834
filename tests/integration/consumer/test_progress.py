"""While events wait and none is finished, health, a metric and the log all say so."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import psycopg
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker

from fixtures.consumer import QUICK, Bench, running, write_effect
from fixtures.webhooks import POLICY, Hooks
from outbox_consumers import Consumer, DurableInbox, Event, Timeouts
from outbox_consumers.handlers import silent_connections
from outbox_consumers.inbox import job_tables, schema
from support.freezing_proxy import freezing_proxy
from support.orms import opened
from support.waiting import PATIENCE_SECONDS, until

INSERT = "INSERT INTO effect (event_id, consumer, key, n) VALUES (%s, 'billing', 'k', 0)"
LIMITS = Timeouts(handler=1.5, lock=0.2)
# Each way to stop progress, and whether it is a hang, which fails liveness.
OBSTACLES = {
    "thread": True,
    "thread among others": True,
    "batch": True,
    "middleware": True,
    "blocked event loop": True,
    "task": False,
    "async middleware": False,
    "lock": False,
    "empty pool": False,
}


def metric(app: Any, name: str) -> float:
    return float(sum(one.value or 0 for one in app._monitored().readings() if one.name.endswith(f"_{name}")))


def await_stall(app: Any, caplog: pytest.LogCaptureFixture, *, hang: bool) -> None:
    def says_so() -> bool:
        health = app.health()
        stalled = (health.problem or "").startswith("stalled") and not health.healthy
        measured = metric(app, "stalled_seconds") > 1 and not metric(app, "healthy")
        return stalled and health.alive != hang and measured and "stalled: " in caplog.text

    until(says_so, "a report of the stall")


def hang(cleared: threading.Event) -> None:
    cleared.wait(PATIENCE_SECONDS)


async def hang_in_a_task(cleared: threading.Event) -> None:
    while not cleared.is_set():
        await asyncio.sleep(0.05)


def obstruct(app: Any, obstacle: str, cleared: threading.Event) -> None:
    def plain(conn: Any, event: Event) -> None:
        if obstacle == "empty pool":
            conn.execute(text(INSERT % ":id"), {"id": event.id})
            return
        conn.execute(INSERT, (event.id,))
        if obstacle.startswith("thread"):
            hang(cleared)

    def batch(conn: Any, events: list[Event]) -> None:
        conn.cursor().executemany(INSERT, [(event.id,) for event in events])
        hang(cleared)

    async def task(conn: Any, event: Event) -> None:
        await conn.execute(INSERT, (event.id,))
        if obstacle == "blocked event loop":
            hang(cleared)
        await hang_in_a_task(cleared)

    def middleware(attempt: object) -> Iterator[None]:
        hang(cleared)
        yield

    async def async_middleware(attempt: object) -> AsyncIterator[None]:
        await hang_in_a_task(cleared)
        yield

    if obstacle == "batch":
        app.batch_handler("Placed")(batch)
    else:
        app.handler("Placed")(
            task if obstacle in ("task", "blocked event loop", "async middleware") else plain
        )
    if "middleware" in obstacle:
        app.middleware(middleware if obstacle == "middleware" else async_middleware)


def settings_with(obstacle: str, bench: Bench, obstacles: ExitStack, cleanup: ExitStack) -> dict[str, Any]:
    settings: dict[str, Any] = {"timeouts": LIMITS, "concurrency": 4 if "others" in obstacle else 1}
    if obstacle == "lock":
        obstacles.enter_context(psycopg.connect(bench.dsn)).execute("LOCK TABLE effect")
    if obstacle == "empty pool":
        engine = create_engine(
            "postgresql+psycopg://",
            creator=lambda: psycopg.connect(bench.dsn),
            pool_size=1,
            max_overflow=0,
            pool_timeout=0.2,
        )
        cleanup.callback(engine.dispose)
        settings["sessions"] = sessionmaker(engine)
    return settings


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_a_stalled_consumer_is_reported_whatever_blocks_its_handler(
    bench: Bench, caplog: pytest.LogCaptureFixture, obstacle: str
) -> None:
    cleared = threading.Event()
    with ExitStack() as cleanup, ExitStack() as obstacles:
        settings = settings_with(obstacle, bench, obstacles, cleanup)
        app = bench.app(**settings)
        obstruct(app, obstacle, cleared)
        cleanup.enter_context(running(app))
        obstacles.callback(cleared.set)
        until(lambda: app.health().healthy)
        if obstacle == "empty pool":
            obstacles.enter_context(settings["sessions"].kw["bind"].connect())
        bench.send_many(3, keys=1)
        await_stall(app, caplog, hang=OBSTACLES[obstacle])
        assert str(bench.sent[0]) in caplog.text
        assert app.health().lag > 0
        if obstacle not in ("lock", "empty pool"):
            until(lambda: "hang" in caplog.text and __file__ in caplog.text, "where the handler stands")
        if obstacle in ("task", "async middleware"):
            # The stall is reported before the task is cancelled, and a task that ends in between commits.
            until(lambda: app.counters.failures, "the cancellation")
        obstacles.close()
        until(lambda: app.counters.processed == 3 and app.health().healthy and app.health().alive)
    bench.applied_once()
    if obstacle not in ("lock", "empty pool", "batch"):  # the attempt that came too late was rolled back
        assert app.counters.failures > 0
        assert "took longer than 1.5 s" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", ["thread", "middleware", "blocked event loop", "lock"])
def test_a_stalled_job_worker_is_reported_whatever_blocks_its_handler(
    bench: Bench, caplog: pytest.LogCaptureFixture, obstacle: str
) -> None:
    cleared = threading.Event()
    app = DurableInbox("billing", dsn=bench.dsn, retry=QUICK, timeouts=LIMITS, grace=1)
    obstruct(app, obstacle, cleared)
    with bench.database.connect() as conn, ExitStack() as cleanup, ExitStack() as obstacles:
        schema.apply(conn, job_tables.steps())
        settings_with(obstacle, bench, obstacles, cleanup)
        app.put(conn, "Placed", allow_autocommit=True)
        worker = threading.Thread(target=app.work)
        worker.start()
        cleanup.callback(worker.join)
        cleanup.callback(app.stop)
        obstacles.callback(cleared.set)
        await_stall(app, caplog, hang=OBSTACLES[obstacle])
        obstacles.close()
        until(lambda: app.counters.done and app.health().healthy and app.health().alive)
    assert len(bench.effects()) == 1


@pytest.mark.slow
def test_webhook_worker_reports_a_stall_while_the_job_table_is_locked(
    hooks: Hooks, caplog: pytest.LogCaptureFixture
) -> None:
    hooks.add()
    with hooks.working(replace(POLICY, timeout=1, connect_timeout=1), timeouts=LIMITS) as app:
        with psycopg.connect(hooks.dsn) as other:
            other.execute("LOCK TABLE inbox_job")
            until(lambda: not app.health().healthy and "stalled: " in caplog.text)
            assert app.health().alive
        until(lambda: app.health().healthy)


@pytest.mark.slow
def test_slow_handlers_and_idle_topics_are_not_reported_as_stalls(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    app = bench.app(timeouts=Timeouts(handler=5))

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        time.sleep(0.5)
        write_effect(conn, event)

    bench.send_many(12, keys=1)
    with running(app):
        until(lambda: app.counters.processed == 12)
        time.sleep(6)
        until(lambda: app.health().healthy and not app.health().stalled_seconds and not app.health().lag)
    assert "stalled: " not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("asynchronous", [False, True])
def test_consumer_replaces_a_frozen_database_connection_but_lets_a_slow_statement_finish(
    bench: Bench, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, asynchronous: bool
) -> None:
    monkeypatch.setattr(silent_connections, "SILENT_SECONDS", 1.0)
    statement = f"{INSERT} RETURNING pg_sleep(%s)"

    def plain(conn: Any, event: Event) -> None:
        conn.execute(statement, (event.id, event.data))

    async def task(conn: Any, event: Event) -> None:
        await conn.execute(statement, (event.id, event.data))

    with freezing_proxy(bench.dsn) as proxy:
        app: Consumer = bench.app(dsn=proxy.dsn, timeouts=Timeouts(handler=None))
        handler: Any = task if asynchronous else plain
        app.handler("Placed")(handler)
        bench.send(3)
        bench.flush()
        with running(app):
            until(lambda: app.counters.processed == 1)
            assert "gone silent" not in caplog.text
            proxy.freeze()
            bench.send(0)
            bench.flush()
            until(lambda: len(bench.effects()) == 2)
    assert "gone silent" in caplog.text
    assert app.counters.failures == 0
    bench.applied_once()


def test_consumer_replaces_a_database_connection_that_hangs_before_a_batch_commit(
    bench: Bench, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(silent_connections, "SILENT_SECONDS", 1.0)
    with freezing_proxy(bench.dsn) as proxy:
        app: Consumer = bench.app(dsn=proxy.dsn, timeouts=Timeouts(handler=None, idle=5))

        @app.batch_handler("Placed")
        def placed(conn: Any, events: list[Event]) -> None:
            for event in events:
                write_effect(conn, event)
            if not proxy.generation:
                proxy.freeze()

        bench.send_many(5)
        with running(app):
            until(lambda: len(bench.effects()) == 5)
    assert "gone silent" in caplog.text
    bench.applied_once()


def test_consumer_does_not_mistake_a_pause_in_psycopg_pipeline_mode_for_a_dead_connection(
    bench: Bench, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(silent_connections, "SILENT_SECONDS", 1.0)
    app = bench.app()

    @app.handler("Placed")
    def placed(conn: Any, event: Event) -> None:
        conn.execute("SELECT %s", (1,))
        with conn.pipeline():
            write_effect(conn, event)
            time.sleep(4)

    bench.send_many(1)
    with running(app):
        until(lambda: app.counters.processed == 1 or "gone silent" in caplog.text)
    assert "gone silent" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("name", ["sync psycopg", "sync psycopg2"])
def test_handler_timeout_cancels_a_running_sqlalchemy_statement(bench: Bench, name: str) -> None:
    sleeping = (
        "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'"
    )
    seconds = [600]
    with opened(name, bench.dsn) as orm:
        app = bench.app(sessions=orm.sessions, timeouts=LIMITS)

        @app.handler("Placed")
        def placed(session: Any, event: Event) -> None:
            statement = text(f"{INSERT % ':id'} RETURNING pg_sleep({seconds.pop() if seconds else 0})")
            session.execute(statement, {"id": str(event.id)})

        bench.send_many(1)
        with running(app):
            until(lambda: app.counters.processed == 1)
            until(lambda: not bench.query(sleeping), "the end of the statement on the server")
    bench.applied_once()


HANGING = """
import os, threading
from outbox_consumers import Consumer, consumer
from outbox_consumers.processes import fleet
consumer.STOP_SECONDS = fleet.EXIT_SECONDS = 0.5
kafka = {"bootstrap.servers": os.environ["BENCH_KAFKA"], "group.id": os.environ["BENCH_TOPIC"]}
app = Consumer("billing", kafka=kafka, dsn=os.environ["BENCH_DSN"], topics=[os.environ["BENCH_TOPIC"]])
app.handler("Placed")(lambda conn, event: print(flush=True) or threading.Event().wait())
app.run()
"""


@pytest.mark.slow
def test_sigterm_terminates_a_consumer_with_a_hanging_handler(bench: Bench) -> None:
    bench.send_many(1)
    command = [sys.executable, "-c", HANGING]
    with subprocess.Popen(command, env=os.environ | bench.environ, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            process.stdout.readline()
            process.terminate()
            assert process.wait(PATIENCE_SECONDS) == 70
        finally:
            process.kill()
