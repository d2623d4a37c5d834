"""`concurrency`: different keys at once, each key in order, each effect once."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from typing import Any
from uuid import uuid4

import psycopg
import pytest
from confluent_kafka import Consumer as KafkaConsumer
from confluent_kafka import TopicPartition
from psycopg import sql
from psycopg.rows import dict_row

from fixtures.consumer import Bench, running, write_effect
from outbox_consumers import Consumer, Event, Reject, RetryStrategy, claim_async
from outbox_consumers.errors import Stopped, UsageError
from outbox_consumers.loop import loop
from outbox_consumers.loop.dispatcher import Dispatcher
from support.waiting import PATIENCE_SECONDS, until

INSERT = "INSERT INTO effect (event_id, consumer, key, n) VALUES (%s, 'billing', %s, %s)"
SESSIONS = (
    "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()"
    " AND application_name LIKE 'outbox consumer%' AND state LIKE 'idle in%'"
)


async def write(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
    await conn.execute(INSERT, (event.id, event.key, event.data["n"]))


async def opened(gate: threading.Event) -> None:
    while not gate.is_set():
        await asyncio.sleep(0.01)


def send(bench: Bench, keys: str | list[str]) -> None:
    for key in keys:
        bench.send({"n": len(bench.sent)}, key=key, partition=0)
    bench.flush()


def committed(bench: Bench) -> int:
    client = KafkaConsumer({"bootstrap.servers": bench.server.kafka, "group.id": f"{bench.topic}.billing"})
    try:
        return client.committed([TopicPartition(bench.topic, 0)], PATIENCE_SECONDS)[0].offset
    finally:
        client.close()


@pytest.mark.parametrize("kind", ["async", "sync"])
def test_concurrent_handlers_hold_no_connection_until_their_first_statement(bench: Bench, kind: str) -> None:
    app, gate, inside, most = bench.app(concurrency=20, pool_size=1), threading.Event(), set(), [0]

    async def awaiting(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        cursor = conn.cursor()
        statement = sql.SQL(INSERT.replace("effect", "{}")).format(sql.Identifier("effect")).as_bytes(conn)
        inside.add(event.id)
        most.append(len(inside))
        await opened(gate)
        await cursor.executemany(statement, [(event.id, event.key, event.data["n"])])
        inside.remove(event.id)

    def blocking(conn: psycopg.Connection[Any], event: Event) -> None:
        inside.add(event.id)
        most.append(len(inside))
        gate.wait(PATIENCE_SECONDS)
        write_effect(conn, event)
        inside.remove(event.id)

    app.handler("Placed")(awaiting) if kind == "async" else app.handler("Placed")(blocking)
    send(bench, [str(n % 30) for n in range(120)])
    with running(app):
        until(lambda: len(inside) == 20)
        assert bench.query(SESSIONS) == [(0,)]
        gate.set()
        until(lambda: app.counters.processed == 120)
    assert (max(most), committed(bench)) == (20, 120)
    bench.applied_once()
    bench.applied_in_order()


def test_a_failing_event_holds_back_the_kafka_offset_but_not_events_with_other_keys(bench: Bench) -> None:
    app, fixed = bench.app(concurrency=4, batch_size=10), threading.Event()

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        write_effect(conn, event)
        if event.key == "s" and not fixed.is_set():
            raise LookupError

    send(bench, "abs" + "abc" * 20 + "s" * 200)
    with running(app):
        # The partition pauses above 20 unfinished events of any key, and stays paused down to 10.
        until(lambda: app.counters.processed == 62 and app.health().held > 10)
        failures = app.counters.failures
        until(lambda: app.counters.failures > failures + 5)
        assert app.health().held <= 30
    assert committed(bench) == 2
    fixed.set()
    with running(app):
        until(lambda: app.counters.processed == 263)
    assert (app.counters.duplicates, committed(bench)) == (60, 263)
    bench.applied_once()
    bench.applied_in_order()


@pytest.mark.parametrize("policy", ["block", "park", "dead_letter"])
def test_concurrent_consumer_keeps_per_key_order_when_handlers_fail(bench: Bench, policy: Any) -> None:
    retry = RetryStrategy(max_attempts=3, wait=0.02, exponential_wait=0)
    app, calls = bench.app(concurrency=8, pool_size=2, retry=retry), Counter[int]()

    @app.handler("Placed", on_failure=policy)
    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        calls[n := event.data["n"]] += 1
        await asyncio.sleep(n % 3 / 500)
        await write(conn, event)
        if n == 20:
            raise Reject("never")
        if n in (3, 4, 5, 31) and event.attempt == 1:
            raise LookupError
        if n == 6 and calls[n] == 1:
            await conn.execute("SELECT pg_terminate_backend(pg_backend_pid())")

    send(bench, [str(n % 10) for n in range(100)])
    for n in range(50, 100):
        bench.send({"n": n}, key=str(n % 10), id=bench.sent[n], partition=0)
    bench.flush()
    with running(app):
        until(lambda: len(bench.effects()) == 99 and app.counters.duplicates >= 50)
    assert bench.query("SELECT event_id FROM inbox_dead_letter") == [(bench.sent.pop(20),)]
    assert (app.counters.rejected, app.counters.failures) == (1, 4)
    assert calls[99] == 1, "a duplicate does not reach the handler"
    bench.applied_once()
    bench.applied_in_order()


def test_a_timeout_during_the_first_statement_of_a_handler_affects_no_other_event(bench: Bench) -> None:
    """The limit strikes while the handler waits for a connection, connects, begins or executes."""
    app, tried = bench.app(concurrency=8, pool_size=2), set[int]()

    @app.handler("Placed")
    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        if (n := event.data["n"]) % 3 == 0 and n not in tried:
            tried.add(n)
            async with asyncio.timeout(n % 30 / 1000):
                await conn.execute("SELECT pg_sleep(0.1)")
        await asyncio.gather(conn.execute("SELECT"), write(conn, event))

    send(bench, [str(n % 20) for n in range(90)])
    with running(app):
        until(lambda: app.counters.processed == 90)
    bench.applied_once()
    bench.applied_in_order()


def test_consumer_set_to_stop_on_failure_commits_offsets_only_up_to_the_failing_event(bench: Bench) -> None:
    app = bench.app(concurrency=4, retry=RetryStrategy(max_attempts=1))
    app.handler("Placed", on_failure="stop")(lambda conn, event: 1 / (event.data["n"] - 2))
    send(bench, "aaaa")
    with pytest.raises(Stopped, match="ZeroDivisionError"):
        app.run()
    assert (app.counters.processed, committed(bench)) == (2, 2)


def test_when_two_consumers_handle_the_same_event_the_slower_one_is_rolled_back(bench: Bench) -> None:
    slow, gate, called = bench.app(concurrency=2), threading.Event(), threading.Event()

    @slow.handler("Placed")
    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        await write(conn, event)
        called.set()
        await opened(gate)

    send(bench, "aa")
    with running(slow):
        until(called.is_set)
        with running(bench.applying(kafka={"group.id": f"{bench.topic}.other"})) as quick:
            until(lambda: quick.counters.processed == 2)
        gate.set()
        until(lambda: slow.counters.duplicates == 2)
    bench.applied_once()


@pytest.mark.parametrize("ending", ["finished", "cancelled"])
def test_handlers_finish_or_are_cancelled_before_a_revoked_partition_is_released(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    kafka = {"partition.assignment.strategy": "range", "heartbeat.interval.ms": 100}  # revokes everything
    first, second = (bench.app(concurrency=4, kafka=kafka) for _ in range(2))
    gate, calls, finish = threading.Event(), list[str](), Dispatcher._wait_for
    if ending == "cancelled":
        monkeypatch.setattr(loop, "FINISH_SECONDS", 0.0)

    def open_when_waiting(*arguments: Any) -> int:
        if ending == "finished" and calls:
            gate.set()
        return finish(*arguments)

    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        await write(conn, event)
        calls.append("called")
        try:
            await opened(gate)
        except asyncio.CancelledError:  # and returns as if it were done
            calls.append("cancelled")
            gate.set()

    monkeypatch.setattr(Dispatcher, "_wait_for", open_when_waiting)
    first.handler("Placed")(placed)
    second.handler("Placed")(placed)
    send(bench, "a")
    with running(first):
        until(lambda: calls)
        with running(second):
            until(bench.effects)
    assert calls == (["called"] if ending == "finished" else ["called", "cancelled", "called"])
    assert first.counters.failures == 0
    bench.applied_once()


async def begin_with(form: str, conn: psycopg.AsyncConnection[Any]) -> None:
    if form == "claim":  # as outbox.add_async and put_async do
        await claim_async(conn, "mail", [uuid4()])
        return
    async with conn.cursor(row_factory=dict_row, binary=form == "execute") as cursor:
        if form == "execute":
            await cursor.execute(sql.SQL("SELECT {} AS n").format(1))
            assert await cursor.fetchall() == [{"n": 1}]
        elif form == "executemany":
            await cursor.executemany("SELECT %s", [(1,), (2,)])
        elif form == "stream":
            assert [row async for row in cursor.stream("SELECT 1 AS n")] == [{"n": 1}]
        elif form == "copy":
            async with cursor.copy("COPY effect (n) FROM STDIN"):
                pass
        else:
            async with conn.pipeline():
                await cursor.execute("SELECT")


def test_a_handler_does_not_wait_for_a_busy_connection_while_the_pool_has_room(bench: Bench) -> None:
    """Each handler keeps its connection, so that the next one finds all open ones busy."""
    forms = ["execute", "execute", "executemany", "stream", "copy", "pipeline", "claim"]
    app, gate, sessions = bench.app(concurrency=10), threading.Event(), set[int]()

    @app.handler("Placed")
    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        while len(sessions) < event.data["n"]:
            await asyncio.sleep(0.01)
        await begin_with(forms[event.data["n"]], conn)
        await conn.execute(INSERT, (event.id, event.key, event.data["n"]))
        sessions.add(conn.info.backend_pid)
        await opened(gate)

    send(bench, [str(n) for n in range(len(forms))])
    with running(app):
        until(lambda: len(sessions) == len(forms))
        gate.set()
        until(lambda: app.counters.processed == len(forms))
    assert app.counters.failures == 0
    bench.applied_once()


def test_consumer_runs_200_async_handlers_at_once_without_a_thread_for_each(bench: Bench) -> None:
    app, gate, inside = bench.app(concurrency=200, pool_size=3), threading.Event(), set[int]()

    @app.handler("Placed")
    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        inside.add(event.data["n"])
        await opened(gate)
        await conn.cursor().execute(INSERT, (event.id, event.key, event.data["n"]))

    before = threading.active_count()
    send(bench, [str(n) for n in range(200)])
    with running(app):
        until(lambda: len(inside) == 200)
        assert threading.active_count() - before < 10
        gate.set()
        until(lambda: app.counters.processed == 200)
    bench.applied_once()


def test_concurrent_batch_handler_receives_events_with_different_keys_together(bench: Bench) -> None:
    app, sizes = bench.app(concurrency=4), list[int]()

    @app.batch_handler("Placed", max_size=25)
    def placed(conn: psycopg.Connection[Any], events: list[Event]) -> None:
        sizes.append(len(events))
        for event in events:
            write_effect(conn, event)
            if event.data["n"] == 33:
                raise Reject("never")

    send(bench, [str(n % 15) for n in range(300)])
    with running(app):
        until(lambda: app.counters.processed == 299)
    assert (max(sizes), app.counters.dead_letters, app.counters.isolated_events) == (25, 1, 25)
    del bench.sent[33]
    bench.applied_once()
    bench.applied_in_order()


def test_consumer_rejects_a_concurrency_of_zero() -> None:
    with pytest.raises(UsageError, match="concurrency=0"):
        Consumer("billing", kafka={}, topics=["orders"], concurrency=0)
