"""Asynchronous handlers: the same transaction, the same promise."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import anyio
import psycopg
import pytest

from fixtures.consumer import Bench, running, write_effect
from outbox_consumers import Event, Reject, RetryStrategy
from support.waiting import until

INSERT = "INSERT INTO effect (event_id, consumer, key, n) VALUES (%s, 'billing', %s, %s)"


@pytest.mark.core
def test_writes_of_a_failed_async_handler_are_rolled_back_with_the_inbox_row(bench: Bench) -> None:
    app = bench.app()
    failed: list[int] = []

    @app.handler("Placed")
    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        await conn.execute(INSERT, (event.id, event.key, event.data["n"]))
        await asyncio.gather(asyncio.sleep(0), asyncio.sleep(0))
        async with conn.transaction():
            await (await conn.execute("SELECT 1")).fetchone()
        if event.data["n"] == 7 and len(failed) < 3:
            failed.append(event.attempt)
            raise RuntimeError("not yet")
        if event.data["n"] == 8:
            raise Reject("never")

    bench.send_many(100)
    with running(app):
        until(lambda: app.counters.processed == 99)
    bench.sent.pop(8)
    bench.applied_once()


def test_sync_async_and_batch_handlers_process_a_partition_in_order(bench: Bench) -> None:
    app = bench.app()

    @app.handler("Placed")
    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        await conn.execute(INSERT, (event.id, event.key, event.data["n"]))

    @app.handler("Paid")
    def paid(conn: psycopg.Connection[Any], event: Event) -> None:
        write_effect(conn, event)

    @app.batch_handler("Metered")
    async def metered(conn: psycopg.AsyncConnection[Any], events: Sequence[Event]) -> None:
        async with conn.cursor() as cursor:
            await cursor.executemany(INSERT, [(e.id, e.key, e.data["n"]) for e in events])

    for n in range(300):
        bench.send({"n": n}, kind=("Placed", "Paid", "Metered", "Metered")[n % 4], partition=0)
    bench.flush()
    with running(app):
        until(lambda: app.counters.processed == 300)
    assert app.counters.isolated_events == 0
    assert bench.effects() == list(range(300))


@pytest.mark.parametrize("ending", ["commit", "execute", "swallow"])
def test_async_handler_that_commits_or_swallows_a_database_error_is_retried(
    bench: Bench, ending: str
) -> None:
    app = bench.app()
    bad = True

    @app.handler("Placed")
    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        await conn.execute(INSERT, (event.id, event.key, event.data["n"]))
        if not bad or event.data["n"] != 2:
            return
        if ending == "commit":
            await conn.commit()
        elif ending == "execute":
            await conn.execute("COMMIT")
        else:
            try:
                await conn.execute("SELECT 1 / 0")
            except psycopg.Error:
                return

    for n in range(5):
        bench.send({"n": n}, partition=0)
    bench.flush()
    with running(app):
        until(lambda: app.counters.failures >= 2)
        assert bench.effects() == [0, 1]
        bad = False
        until(lambda: app.counters.processed == 5)
    bench.applied_once()


def test_a_handler_that_breaks_its_connection_by_repeated_cancellation_fails_the_event(bench: Bench) -> None:
    """A cancel scope of anyio cancels again and again."""
    app = bench.app(retry=RetryStrategy(max_attempts=1))

    @app.handler("Placed", on_failure="dead_letter")
    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        await conn.execute("SELECT")
        with anyio.move_on_after(0.2):
            await conn.execute("SELECT pg_sleep(5)")
        await conn.execute("SELECT")

    bench.send_many(1)
    with running(app):
        until(lambda: app.counters.dead_letters or app.counters.transient)
    assert bench.query("SELECT error ~ 'cancelled twice' FROM inbox_dead_letter") == [(True,)]


def test_consumer_with_an_async_handler_recovers_from_a_lost_connection(bench: Bench) -> None:
    app = bench.app(batch_size=10)

    @app.handler("Placed")
    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        await conn.execute(INSERT, (event.id, event.key, event.data["n"]))

    bench.send_many(300)
    with running(app):
        until(lambda: app.counters.processed > 20)
        bench.query(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE datname = current_database() AND application_name LIKE 'outbox consumer%'"
        )
        until(lambda: len(bench.effects()) == 300)
    bench.applied_once()
