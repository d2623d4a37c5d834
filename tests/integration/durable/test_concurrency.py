"""A worker that runs several jobs at once, and `test`, which runs them without a worker."""

from __future__ import annotations

import asyncio
import signal
import threading
from contextlib import nullcontext, suppress
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import uuid4

import psycopg
import pytest

from outbox_consumers import DurableInbox, Event, Job, Reject, Timeouts, testing
from support.durable_workers import JobDatabase, finish, new_inbox, running_workers, write_effect
from support.orms import ONE_OF_EACH, opened
from support.waiting import PATIENCE_SECONDS, until

INSERT = "INSERT INTO effect (event_id, key, n) VALUES (%s, %s, %s)"
SESSIONS = """
SELECT count(*) FROM pg_stat_activity
WHERE datname = current_database() AND application_name ~ '^outbox worker [0-9]'
"""


@pytest.mark.parametrize("asynchronous", [False, True])
def test_concurrent_jobs_share_a_small_connection_pool_and_keep_per_key_order(
    jobs_db: JobDatabase, asynchronous: bool
) -> None:
    durable, go_on = new_inbox(jobs_db.dsn, concurrency=20, pool_size=3), threading.Event()
    running: list[str] = []
    most: list[int] = []

    def enter(event: Event) -> None:
        assert not event.key or event.key not in running
        running.append(event.key)
        most.append(len(running))

    def leave(event: Event) -> None:
        running.remove(event.key)
        if event.data["n"] % 7 == 0 and event.attempt == 1:
            raise LookupError

    def on_a_thread(conn: psycopg.Connection[Any], event: Event) -> None:
        enter(event)
        go_on.wait(PATIENCE_SECONDS)
        write_effect(conn, event)
        leave(event)

    async def as_a_task(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        enter(event)
        while not go_on.is_set():
            await asyncio.sleep(0.01)
        await conn.execute(INSERT, (event.id, event.key, event.data["n"]))
        leave(event)

    handler: Any = as_a_task if asynchronous else on_a_thread
    durable.handler("Work", max_attempts=2)(handler)
    jobs_db.add_jobs(300, keys=30)
    with running_workers(durable):
        until(lambda: len(running) == 20)
        go_on.set()
        until(lambda: jobs_db.left() == 0)
        assert 1 <= jobs_db.query(SESSIONS)[0][0] <= 3
    assert max(most) == 20
    jobs_db.assert_applied_once_in_order()


@pytest.mark.parametrize("asynchronous", [False, True])
def test_a_job_timeout_does_not_affect_other_running_jobs(jobs_db: JobDatabase, asynchronous: bool) -> None:
    durable = new_inbox(jobs_db.dsn, concurrency=4)

    def hang(conn: psycopg.Connection[Any], event: Event) -> None:
        conn.execute("SELECT pg_sleep(600)")

    async def hang_in_a_task(conn: object, event: Event) -> None:
        await asyncio.sleep(600)

    handler: Any = hang_in_a_task if asynchronous else hang
    durable.handler("Hang", timeout=0.5, max_attempts=1)(handler)

    @durable.handler("Work")
    def work(conn: psycopg.Connection[Any], event: Event) -> None:
        conn.execute("SELECT pg_sleep(1.5)")
        write_effect(conn, event)

    jobs_db.add_jobs(3, keys=3)
    with psycopg.connect(jobs_db.dsn) as conn:
        durable.put(conn, "Hang")
    finish(jobs_db, durable)
    assert jobs_db.states() == {"dead": 1}
    assert (durable.counters.timeouts, durable.counters.done, durable.counters.taken) == (1, 3, 4)


@pytest.mark.parametrize("name", ["psycopg", "sync psycopg2"])
@pytest.mark.parametrize("late", [False, True], ids=["locks in time", "locks after its limit"])
@pytest.mark.slow
def test_a_hung_handler_thread_loses_its_locks_and_fails_the_health_check(
    jobs_db: JobDatabase, name: str, late: bool
) -> None:
    locked, go_on = threading.Event(), threading.Event()
    with nullcontext() if name == "psycopg" else opened(name, jobs_db.dsn) as orm:
        durable = new_inbox(jobs_db.dsn, grace=1, sessions=orm and orm.sessions)

        @durable.handler("Work", timeout=1, max_attempts=1)
        def work(held: Any, event: Event) -> None:
            until(lambda: durable.counters.timeouts or not late)
            with suppress(Exception):  # on a slow machine, its session may be ended this early
                orm.execute(held, "LOCK TABLE effect") if orm else held.execute("LOCK TABLE effect")
            locked.set()
            go_on.wait(PATIENCE_SECONDS)

        def observe() -> None:
            try:
                assert locked.wait(PATIENCE_SECONDS)
                assert jobs_db.effects() == []  # waits for the lock
                until(lambda: not durable.health().alive)
                assert (durable.health().healthy, jobs_db.states()) == (False, {"dead": 1})
            finally:
                go_on.set()
            until(lambda: durable.health().alive)

        async def main() -> None:
            async with durable.running():
                await asyncio.to_thread(observe)

        jobs_db.add_jobs(1)
        asyncio.run(main())


def test_a_job_commit_that_waits_for_a_database_lock_does_not_block_other_threads(
    jobs_db: JobDatabase,
) -> None:
    durable = new_inbox(jobs_db.dsn, timeouts=Timeouts(lock=5))
    with psycopg.connect(jobs_db.dsn) as other:

        @durable.handler("Work")
        def work(conn: psycopg.Connection[Any], event: Event) -> None:
            other.execute("SELECT FROM inbox_job FOR UPDATE")
            write_effect(conn, event)

        jobs_db.add_jobs(1)
        with running_workers(durable):
            until(
                lambda: jobs_db.query("SELECT FROM pg_locks WHERE NOT granted AND locktype = 'transactionid'")
            )
            other.rollback()
            until(lambda: durable.counters.done)
    assert durable.counters.transient == 0


def test_a_stopping_job_worker_finishes_its_running_jobs_and_releases_the_others(
    jobs_db: JobDatabase,
) -> None:
    durable, begun = new_inbox(jobs_db.dsn, concurrency=5), list[Event]()

    @durable.handler("Work")
    async def work(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        begun.append(event)
        await asyncio.sleep(0.1)
        await conn.execute(INSERT, (event.id, event.key, event.data["n"]))

    async def main() -> None:
        async with durable.running():
            await asyncio.to_thread(until, lambda: len(begun) > 20)
            assert durable.health().healthy

    jobs_db.add_jobs(2000, keys=2000)
    asyncio.run(main())
    assert len(jobs_db.effects()) == len(begun)
    assert jobs_db.states() == {"ready": 2000 - len(begun)}


@pytest.mark.slow
def test_a_job_that_crashes_its_worker_does_not_make_concurrent_jobs_fail(jobs_db: JobDatabase) -> None:
    jobs_db.add_jobs(20, keys=20)
    plan: dict[str, Any] = {"kills_at": 5, "max_attempts": 2, "settings": {"concurrency": 10}}
    for _ in range(3):
        assert jobs_db.worker(**plan).exit_code() == -signal.SIGKILL
        jobs_db.expire_leases()
    survivor = jobs_db.worker(**plan)
    until(lambda: jobs_db.left() == 0)
    assert survivor.stop() == 0, survivor.log_text()
    assert sorted(jobs_db.effects()) == [n for n in range(20) if n != 5]


@pytest.mark.slow
@pytest.mark.parametrize("signal_name", ["SIGKILL", "SIGSTOP"])
@pytest.mark.parametrize("step", ["effect", "finish"])
def test_jobs_are_applied_once_when_a_concurrent_worker_dies_or_freezes(
    jobs_db: JobDatabase, step: str, signal_name: str
) -> None:
    jobs_db.add_jobs(200, keys=40)
    worker = jobs_db.worker(step=step, times=30, signal=signal_name, settings={"concurrency": 10})
    try:
        until(worker.is_stopped) if signal_name == "SIGSTOP" else worker.exit_code()
        jobs_db.expire_leases()
        jobs_db.finish_all()
        if signal_name == "SIGSTOP":
            worker.send(signal.SIGCONT)
            assert worker.stop() == 0, worker.log_text()
    finally:
        worker.kill()
    jobs_db.assert_applied_once_in_order()


def test_the_durable_inbox_test_helper_runs_queued_or_explicitly_passed_jobs(jobs_db: JobDatabase) -> None:
    durable = jobs_db.inbox()

    @durable.handler("Refused")
    def refused(conn: psycopg.Connection[Any], event: Event) -> None:
        write_effect(conn, event)
        raise Reject("no")

    with testing.connection(jobs_db.dsn) as conn:
        durable.put(conn, "Work", {"n": 1}, key="k", id=uuid4())
        durable.put(conn, "Refused", {"n": 2})
        durable.put(conn, "Work", {"n": 3}, run_at=datetime.now(UTC) + timedelta(days=1))
        result = durable.test(conn=conn)
        assert (result.processed, result.dead, durable.test(conn=conn).processed) == (1, 1, 0)
        assert durable.test([Job("Work", {"n": 4})], conn).processed == 1
        assert conn.execute("SELECT n FROM effect ORDER BY n").fetchall() == [(1,), (4,)]
    assert (jobs_db.effects(), jobs_db.states()) == ([], {})


@pytest.mark.parametrize("name", [name for name in ONE_OF_EACH if not name.startswith("async")])
def test_the_durable_inbox_test_helper_accepts_an_orm_session(jobs_db: JobDatabase, name: str) -> None:
    with opened(name, jobs_db.dsn) as orm:
        durable, keys = DurableInbox("billing", sessions=orm.sessions), list[str]()
        durable.handler("Work")(lambda held, event: keys.append(event.key))

        def work(held: Any) -> None:
            durable.put(held, "Work", {}, key="k")
            assert durable.test(conn=held).processed == 1

        orm.in_a_test(work)
    assert keys == ["k"]


def test_the_async_test_helper_runs_jobs_queued_in_an_async_session(jobs_db: JobDatabase) -> None:
    async def main(sessions: Any) -> int:
        durable = DurableInbox("billing", sessions=sessions)

        @durable.handler("Work")
        async def work(session: object, event: Event) -> None:
            assert event.data == {"n": 1}

        try:
            async with sessions() as session:
                await session.connection()
                await durable.put_async(session, "Work", {"n": 1})
                result = await durable.test_async(session=session)
                await session.rollback()
                return result.processed
        finally:
            await sessions.kw["bind"].dispose()

    with opened("async asyncpg", jobs_db.dsn) as orm:
        assert asyncio.run(main(orm.sessions)) == 1
