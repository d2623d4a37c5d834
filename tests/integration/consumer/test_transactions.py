"""What a handler, another session or the server can do to the transaction; nothing may be lost by it."""

from __future__ import annotations

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psycopg
import pytest

from fixtures.consumer import Bench, running, write_effect
from outbox_consumers import Event, Timeouts
from support.waiting import PATIENCE_SECONDS, until


def test_an_event_is_retried_if_its_handler_swallows_a_database_error(bench: Bench) -> None:
    """PostgreSQL answers COMMIT with ROLLBACK then, and psycopg does not report it."""
    app = bench.app()
    swallow = True

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        write_effect(conn, event)
        if swallow and event.data["n"] == 3:
            with contextlib.suppress(psycopg.Error):
                conn.execute("SELECT 1 / 0")

    for n in range(6):
        bench.send({"n": n}, partition=0)
    bench.flush()
    with running(app):
        until(lambda: app.counters.failures >= 2)
        assert bench.effects() == [0, 1, 2]
        swallow = False
        until(lambda: app.counters.processed == 6)
    assert bench.effects() == list(range(6))


def test_a_database_error_swallowed_in_psycopg_pipeline_mode_causes_a_retry(bench: Bench) -> None:
    app = bench.app()

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        write_effect(conn, event)
        if event.data["n"] == 3 and event.attempt == 1:
            with contextlib.suppress(psycopg.Error), conn.pipeline():
                conn.execute("SELECT 1 / 0").fetchone()

    for n in range(6):
        bench.send({"n": n}, partition=0)
    bench.flush()
    with running(app):
        until(lambda: app.counters.processed == 6)
    assert bench.effects() == list(range(6))
    assert app.counters.failures == 1


def test_a_handler_error_in_psycopg_pipeline_mode_leaves_no_stale_prepared_statements(bench: Bench) -> None:
    """Psycopg prepares what it has seen five times, here behind the error, where the server does nothing."""
    app = bench.app(batch_size=20)

    @app.handler("Placed")
    def piped(conn: psycopg.Connection[Any], event: Event) -> None:
        with conn.pipeline():
            placed(conn, event)

    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        if event.data["n"] % 20 == 5 and event.attempt == 1:
            conn.execute("SELECT 1 / 0")
        # A statement of its own for each batch of 20, which is prepared at its sixth event.
        conn.execute(
            b"INSERT INTO effect (event_id, consumer, key, n) VALUES (%%s, 'billing', %%s, %%s) -- %d"
            % (event.data["n"] // 20),
            (event.id, event.key, event.data["n"]),
        )

    with running(app):
        for first in range(0, 60, 20):  # psycopg minds the first ROLLBACK of a session only
            for n in range(first, first + 20):
                bench.send({"n": n}, partition=0)
            bench.flush()
            until(lambda: app.counters.processed == len(bench.sent))
    assert bench.effects() == list(range(60))
    assert app.counters.failures == 3


def test_a_prepared_statement_invalidated_by_alter_table_does_not_fail_the_event(bench: Bench) -> None:
    app = bench.app()

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        conn.execute("SELECT * FROM effect WHERE n = %s", (event.data["n"],)).fetchall()
        write_effect(conn, event)

    with running(app):
        for round in range(3):
            for n in range(10):
                bench.send({"n": 10 * round + n}, partition=0)
            bench.flush()
            until(lambda: app.counters.processed == len(bench.sent))
            bench.run(f"ALTER TABLE effect ADD COLUMN other{round} int")
    assert bench.effects() == list(range(30))
    assert app.counters.failures == 0
    assert app.counters.transient >= 1


@pytest.mark.parametrize("ending", ["commit()", "rollback()", "SELECT 1; COMMIT", "SELECT 1; END"])
def test_a_handler_cannot_end_the_transaction(bench: Bench, ending: str) -> None:
    app = bench.app()
    bad = True

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        write_effect(conn, event)
        if bad and event.data["n"] == 2:
            if ending == "commit()":
                conn.commit()
            elif ending == "rollback()":
                conn.rollback()
            else:
                conn.execute(ending.encode())

    for n in range(5):
        bench.send({"n": n}, partition=0)
    bench.flush()
    with running(app):
        until(lambda: app.counters.failures >= 2)
        assert bench.effects() == [0, 1]
        bad = False
        until(lambda: app.counters.processed == 5)
    bench.applied_once()


def test_a_handler_can_roll_back_to_a_savepoint(bench: Bench) -> None:
    app = bench.app()

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        write_effect(conn, event)
        try:
            with conn.transaction():
                conn.execute("INSERT INTO effect (n) VALUES (-1)")
                conn.execute("SELECT 1 / 0")
        except psycopg.errors.DivisionByZero:
            pass

    for n in range(5):
        bench.send({"n": n}, partition=0)
    bench.flush()
    with running(app):
        until(lambda: app.counters.processed == 5)
    assert bench.effects() == list(range(5))


def test_a_slow_handler_with_a_backlog_does_not_hit_the_idle_transaction_timeout(bench: Bench) -> None:
    app = bench.app(timeouts=Timeouts(idle=1.5))
    calls: list[int] = []

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        time.sleep(0.05)
        calls.append(event.data["n"])

    bench.send_many(40, keys=1)
    with running(app):
        until(lambda: app.counters.processed == 40)
    assert calls == list(range(40))
    assert app.counters.batches == 40


def test_the_consumer_splits_a_batch_that_keeps_losing_its_database_connection(bench: Bench) -> None:
    app = bench.app()

    @app.batch_handler("Placed")
    def placed(conn: psycopg.Connection[Any], events: list[Event]) -> None:
        if len(events) > 5:
            conn.execute("SELECT pg_terminate_backend(pg_backend_pid())")
        for event in events:
            write_effect(conn, event)

    bench.send_many(12, keys=1)
    with running(app):
        until(lambda: app.counters.processed == 12)
    assert app.counters.failures == 0
    bench.applied_once()


def test_a_deferred_constraint_violation_fails_only_the_event_that_caused_it(bench: Bench) -> None:
    bench.run("ALTER TABLE effect ADD UNIQUE (n) DEFERRABLE INITIALLY DEFERRED")
    bench.run("INSERT INTO effect (n) VALUES (2)")
    for n in range(5):
        bench.send({"n": n}, partition=n % 2)
    bench.flush()
    with running(bench.applying()) as app:
        until(lambda: app.counters.failures >= 2 and app.counters.processed == 3)
        bench.run("DELETE FROM effect WHERE event_id IS NULL")
        until(lambda: app.counters.processed == 5)
    bench.applied_once()


@pytest.mark.slow
def test_events_are_applied_once_when_the_connection_is_lost_mid_batch(bench: Bench) -> None:
    """Also in the middle of COMMIT: whether it happened is for the inbox to say, at the next try."""
    bench.send_many(3000)
    app = bench.applying(batch_size=100)
    kill = (
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
        " WHERE datname = current_database() AND application_name LIKE 'outbox consumer%'"
    )
    killed = 0
    with running(app):
        while app.counters.processed + app.counters.duplicates < 2500 and killed < 8:
            before = app.counters.batches
            until(lambda before=before: app.counters.batches > before + 1)  # type: ignore[misc]
            killed += len(bench.query(kill))
        until(lambda: sum(1 for _ in bench.effects()) == 3000)
    assert killed > 2
    assert app.counters.transient > 0
    assert app.counters.failures == 0
    bench.applied_once()


def test_the_consumer_waits_for_a_database_that_refuses_connections(bench: Bench) -> None:
    app = bench.applying()
    name = bench.database.name
    bench.send({"n": 0})
    bench.flush()
    with running(app), psycopg.connect(bench.server.conninfo(), autocommit=True) as admin:
        until(lambda: app.counters.processed == 1)
        admin.execute(f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS false'.encode())
        admin.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s", (name,))
        for n in range(1, 10):
            bench.send({"n": n}, partition=n % 3)
        bench.flush()
        until(lambda: app.counters.transient >= 2)
        admin.execute(f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS true'.encode())
        until(lambda: app.counters.processed == 10)
    bench.applied_once()


def test_an_event_locked_by_another_consumer_is_retried_and_not_applied_twice(bench: Bench) -> None:
    """A zombie with an open transaction holds the claim. When it commits, its work is not done twice."""
    event_id = bench.send({"n": 1}, partition=0)
    bench.send({"n": 2}, partition=1)
    bench.flush()
    app = bench.applying(timeouts=Timeouts(lock=0.2))
    with psycopg.connect(bench.dsn) as zombie:
        zombie.execute("INSERT INTO inbox (event_id, consumer) VALUES (%s, 'billing')", (event_id,))
        zombie.execute("INSERT INTO effect (event_id, consumer, n) VALUES (%s, 'billing', 1)", (event_id,))
        with running(app):
            until(lambda: app.counters.transient >= 3)
            until(lambda: bench.effects() == [2])  # the other partition goes on
            zombie.commit()
            until(lambda: app.counters.duplicates == 1)
    bench.applied_once()


def test_the_idle_timeout_lets_another_consumer_take_over_from_a_frozen_one(bench: Bench) -> None:
    bench.send({"n": 1}, partition=0)
    bench.send({"n": 2}, partition=0)
    bench.flush()
    frozen, wake = threading.Event(), threading.Event()
    zombie = bench.app(timeouts=Timeouts(idle=0.5))

    @zombie.handler("Placed")
    def stuck(conn: psycopg.Connection[Any], event: Event) -> None:
        write_effect(conn, event)
        if not wake.is_set():
            frozen.set()
            wake.wait(PATIENCE_SECONDS)

    with running(zombie):
        assert frozen.wait(PATIENCE_SECONDS)
        heir = bench.applying(kafka={"group.id": f"{bench.topic}.heir"})
        with running(heir):
            until(lambda: heir.counters.processed == 2)
        wake.set()
        until(lambda: zombie.counters.duplicates == 2)
    assert zombie.counters.processed == zombie.counters.dead_letters == 0
    bench.applied_once()


def test_the_idle_transaction_timeout_applies_after_the_first_handler_statement(bench: Bench) -> None:
    """That statement is sent in a pipeline, and psycopg's usual end of a pipeline would stop the timer."""
    app = bench.app(timeouts=Timeouts(idle=0.2))
    sessions = []

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        write_effect(conn, event)
        sessions.append(conn.info.backend_pid)
        if len(sessions) == 1:
            until(lambda: not bench.query("SELECT FROM pg_stat_activity WHERE pid = %s", sessions[0]))

    bench.send_many(1)
    with running(app):
        until(lambda: app.counters.processed == 1)
    assert len(set(sessions)) == 2
    bench.applied_once()


def test_threads_started_by_a_handler_all_share_its_database_transaction(bench: Bench) -> None:
    app = bench.app()
    seen = []

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        def read(number: int) -> object:
            cursor = (
                conn.execute("SELECT txid_current() + %s", [0]) if number else conn.execute("SELECT; SELECT")
            )
            return cursor.rowcount, number and cursor.fetchone()

        with ThreadPoolExecutor(4) as threads:
            seen.append((len(set(threads.map(read, [1, 0, 1, 1]))), conn.autocommit))

    bench.send_many(30)
    with running(app):
        until(lambda: app.counters.processed == 30)
    assert seen == [(2, False)] * 30


def test_two_consumers_fed_the_same_events_in_opposite_order_never_deadlock(bench: Bench) -> None:
    """The claim sorts the ids, so overlapping batches wait for each other instead of dying."""
    ids = [bench.send({"n": n}, partition=0) for n in range(400)]
    for n, event_id in reversed(list(enumerate(ids))):
        bench.send({"n": n}, id=event_id, partition=1)
    bench.flush()
    apps = [bench.applying(kafka={"group.id": f"{bench.topic}.{i}"}, batch_size=50) for i in range(3)]
    with running(apps[0]), running(apps[1]), running(apps[2]):
        until(lambda: all(a.counters.processed + a.counters.duplicates == 800 for a in apps))
    assert sum(app.counters.transient + app.counters.failures for app in apps) == 0
    bench.applied_once()


def test_a_deadlock_between_handlers_is_retried(bench: Bench) -> None:
    bench.run(
        "CREATE TABLE account (id int PRIMARY KEY, balance int); INSERT INTO account VALUES (1,0), (2,0)"
    )
    for n in range(20):
        bench.send({"n": n}, partition=n % 2)
    bench.flush()
    apps = [bench.app(kafka={"group.id": f"{bench.topic}.g"}, batch_size=20) for _ in range(2)]
    for app in apps:

        @app.handler("Placed")
        def placed(conn: psycopg.Connection[Any], event: Event) -> None:
            for account in (1, 2) if event.position[1] else (2, 1):
                conn.execute("UPDATE account SET balance = balance + 1 WHERE id = %s", (account,))
                conn.execute("SELECT pg_sleep(0.02)")
            write_effect(conn, event)

    with running(apps[0]), running(apps[1]):
        until(lambda: sum(app.counters.processed for app in apps) == 20)
    assert bench.query("SELECT balance FROM account") == [(20,), (20,)]
    assert sum(app.counters.failures for app in apps) == 0
    bench.applied_once()
