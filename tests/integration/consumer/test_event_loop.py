"""`run_async` and `running`: a consumer inside an asyncio application."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest

from fixtures.consumer import QUICK, Bench
from outbox_consumers import Consumer, DurableInbox, Event, RetryStrategy, Skip
from outbox_consumers.errors import Stopped, UsageError
from outbox_consumers.inbox import job_tables, schema
from support import pages
from support.waiting import until

INSERT = "INSERT INTO effect (event_id, consumer, key, n) VALUES (%s, 'billing', %s, %s)"
ONCE = RetryStrategy(max_attempts=1)
KINDS = pytest.mark.parametrize("kind", ["one at a time", "concurrent", "durable"])


def application(bench: Bench, kind: str, retry: RetryStrategy = ONCE) -> Consumer | DurableInbox:
    if kind != "durable":
        return bench.app(concurrency=5 if kind == "concurrent" else 1, retry=retry)
    with bench.database.connect() as conn:
        schema.apply(conn, job_tables.steps())
    kafka = {"bootstrap.servers": bench.server.kafka, "group.id": bench.topic}
    return DurableInbox(
        "billing", kafka=kafka, dsn=bench.dsn, topics=[bench.topic], retry=retry, concurrency=4
    )


async def write(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
    await conn.execute(INSERT, (event.id, event.key, event.data["n"]))


async def reached(condition: Callable[[], object]) -> None:
    await asyncio.to_thread(until, condition)


@KINDS
def test_async_handlers_run_in_the_caller_event_loop_without_taking_over_signals(
    bench: Bench, kind: str
) -> None:
    app, loops, left = application(bench, kind), set(), list[asyncio.Task[None]]()
    handlers = [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGHUP)]

    async def main() -> None:
        later = asyncio.Event()

        async def write_later(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
            await later.wait()
            with pytest.raises(UsageError, match="after the handler had returned"):
                await write(conn, event)

        @app.handler("Placed")
        async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
            loops.add(asyncio.get_running_loop())
            await write(conn, event)
            left.append(asyncio.create_task(write_later(conn, event)))

        async with app.running():
            await reached(lambda: len(bench.effects()) == 30)
            assert [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGHUP)] == handlers
            later.set()
            await asyncio.gather(*left)
        assert loops == {asyncio.get_running_loop()}

    bench.send_many(30, keys=7)
    asyncio.run(main())
    bench.applied_once()
    bench.applied_in_order()


async def sleep_in_a_statement(conn: psycopg.AsyncConnection[Any], inside: asyncio.Event) -> None:
    inside.set()
    await psycopg.AsyncCursor(conn).execute("SELECT pg_sleep(600)")


async def wait_in_a_copy(conn: psycopg.AsyncConnection[Any], inside: asyncio.Event) -> None:
    async with conn.cursor().copy("COPY effect (n) FROM STDIN") as copy:
        inside.set()
        while True:
            await copy.write("-1\n")
            await asyncio.sleep(0.01)


async def wait_in_a_savepoint(conn: psycopg.AsyncConnection[Any], inside: asyncio.Event) -> None:
    async with conn.transaction():
        inside.set()
        await asyncio.to_thread(until, lambda: conn.closed)


@KINDS
@pytest.mark.parametrize("work", [sleep_in_a_statement, wait_in_a_copy, wait_in_a_savepoint])
def test_an_asyncio_task_left_using_the_connection_of_a_handler_fails_only_that_event(
    bench: Bench, kind: str, work: Callable[..., Any]
) -> None:
    app, left = application(bench, kind, QUICK), list[asyncio.Task[None]]()
    attempts, sessions = list[tuple[int, int]](), list[int]()

    @app.handler("Placed")
    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        await write(conn, event)
        await conn.execute("SELECT pg_sleep(0.01)")  # so that it waits for its socket
        attempts.append((event.data["n"], event.attempt))
        if event.data["n"] < 3 and event.attempt == 1:
            sessions.append(conn.info.backend_pid)
            inside = asyncio.Event()
            left.append(asyncio.create_task(work(conn, inside)))
            if work is not wait_in_a_savepoint:  # another task waits for its turn
                left.append(asyncio.create_task(write(conn, event)))
            if work is not sleep_in_a_statement:  # or else the tasks have not even begun
                await inside.wait()
            if event.data["n"] == 1:
                raise Skip
            if event.data["n"] == 2:
                raise LookupError

    async def main() -> None:
        async with app.running():
            await reached(lambda: len(bench.effects()) >= 12 and all(task.done() for task in left))
            alive = "SELECT FROM pg_stat_activity WHERE pid = ANY(%s)"
            await reached(lambda: not bench.query(alive, sessions))
        await asyncio.gather(*left, return_exceptions=True)

    bench.send_many(12, keys=5)
    asyncio.run(main())
    assert {n for n, attempt in attempts if attempt > 1} == {0, 1, 2}
    bench.applied_once()
    bench.applied_in_order()


@KINDS
def test_async_handler_can_continue_after_a_statement_times_out_in_a_savepoint(
    bench: Bench, kind: str
) -> None:
    app, calls = application(bench, kind), list[int]()

    @app.handler("Placed")
    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        calls.append(event.data["n"])
        await conn.execute("SELECT 1")
        with pytest.raises(TimeoutError):
            async with conn.transaction():
                await asyncio.wait_for(conn.execute("SELECT pg_sleep(600)"), 0.3)
        await write(conn, event)

    async def main() -> None:
        async with app.running():
            await reached(lambda: len(bench.effects()) >= 3 or len(calls) > 3)

    bench.send_many(3, keys=3)
    asyncio.run(main())
    assert sorted(calls) == [0, 1, 2]
    bench.applied_once()


@KINDS
def test_cancelling_an_async_consumer_rolls_back_the_handler_without_counting_a_failure(
    bench: Bench, kind: str
) -> None:
    app, calls = application(bench, kind), list[int]()

    @app.handler("Placed")
    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        await write(conn, event)
        calls.append(event.attempt)
        if len(calls) == 1:
            await conn.execute("SELECT pg_sleep(600)")

    async def main() -> None:
        task = asyncio.create_task(app.run_async())
        await reached(lambda: calls)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert (bench.effects(), bench.query("SELECT * FROM inbox_member")) == ([], [])
        async with app.running():
            await reached(lambda: len(calls) == 2)  # leaving waits for the handler

    bench.send_many(1)
    asyncio.run(main())
    assert calls == [1, 1]
    bench.applied_once()


@KINDS
def test_calling_stop_before_run_makes_the_consumer_exit_immediately(bench: Bench, kind: str) -> None:
    app = application(bench, kind)
    app.handler("Placed")(write)
    app.stop()
    asyncio.run(app.run_async())
    app.stop()
    app.work() if isinstance(app, DurableInbox) else app.run()
    assert not [
        thread
        for thread in threading.enumerate()
        if thread.name.startswith(("outbox handler", "outbox tasks"))
    ]


def test_a_fatal_error_of_a_background_async_consumer_is_raised_in_the_application(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    app = bench.app(retry=RetryStrategy(max_attempts=1))

    @app.handler("Placed", on_failure="stop")
    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        raise SystemExit  # must not end the application's loop

    async def serve() -> None:
        async with app.running():
            bench.send_many(1)
            await asyncio.Event().wait()

    async def main() -> None:
        with pytest.raises(Stopped, match="SystemExit"):
            await serve()
        task = asyncio.current_task()
        assert task is not None
        assert not task.cancelling()

    asyncio.run(main())
    assert not app.health().healthy
    assert "billing has stopped and handles no more events" in caplog.text


def test_asyncio_lifespan_example_from_the_guide_handles_an_event(bench: Bench) -> None:
    async def rate(country: str) -> int:
        return 2

    bench.run("CREATE TABLE invoice (order_id text, total int)")
    bench.send({"country": "FR", "total": 5}, kind="OrderPlaced", key="42")
    bench.flush()
    names = pages.example(
        "how-to/consume/consume-concurrently",
        "Inside an asyncio application",
        KAFKA={"bootstrap.servers": bench.server.kafka, "group.id": bench.topic},
        DSN=bench.dsn,
        TOPICS=[bench.topic],
        tax_service=SimpleNamespace(rate=rate),
    )

    async def main() -> None:
        async with names["lifespan"](None):
            await reached(lambda: names["app"].counters.processed)

    asyncio.run(main())
    assert bench.query("SELECT * FROM invoice") == [("42", 10)]
