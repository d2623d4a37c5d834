"""Leases, transactions and notifications of the durable inbox on a real PostgreSQL."""

from __future__ import annotations

import asyncio
import signal
import threading
import time
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any

import psycopg
import pytest

from outbox_consumers import Event
from outbox_consumers.durable import lease, worker
from outbox_consumers.durable.queue import JobQueue
from outbox_consumers.inbox.claims import OwnStatements
from support.durable_workers import JobDatabase, finish, new_inbox, running_workers, write_effect
from support.run_length import sized
from support.waiting import PATIENCE_SECONDS, until

SESSIONS = sized(20, 300)


# -- Leases --------------------------------------------------------------------------------------------


def test_a_worker_cannot_update_a_job_that_another_worker_has_taken_over(jobs_db: JobDatabase) -> None:
    """Even if the session of the dead worker cannot be terminated: its statements match no row."""
    jobs_db.add_jobs(1)
    queue = JobQueue("billing", "inbox", 0)
    with psycopg.connect(jobs_db.dsn, autocommit=True) as conn:
        (one,), (two,) = conn.execute(
            "INSERT INTO inbox_worker (consumer, name, alive_until, backend)"
            " VALUES ('billing', 'one', 'infinity', 0), ('billing', 'two', 'infinity', 0) RETURNING id"
        ).fetchall()
        [before] = queue.take(conn, one, 10)
        assert queue.take(conn, two, 10) == []
        assert queue.give_back(conn, one, [before]) == 1
        [now] = queue.take(conn, two, 10)
        assert now.token == before.token + 1
        assert queue.finish(OwnStatements(conn), one, [before]) == 0
        assert not queue.fail(conn, one, before, 1, "x", 0)
        assert not queue.mark_dead(conn, one, before, 1, "x")
        assert queue.give_back(conn, one, [before]) == 0
        assert queue.finish(OwnStatements(conn), two, [now]) == 1
        assert queue.finish(OwnStatements(conn), two, [now]) == 0
        assert queue.take(conn, 0, 10) == []


@pytest.mark.slow
def test_a_job_that_repeatedly_crashes_its_worker_is_marked_dead(jobs_db: JobDatabase) -> None:
    """The other jobs of these workers do not count an attempt."""
    jobs_db.add_jobs(20, keys=20)
    for _ in range(3):  # after the first time it is unknown which job was the cause
        assert jobs_db.worker(kills_at=5, max_attempts=2).exit_code() == -signal.SIGKILL
        jobs_db.expire_leases()
    survivor = jobs_db.worker(kills_at=5, max_attempts=2)
    until(lambda: jobs_db.left() == 0)
    assert survivor.stop() == 0, survivor.log_text()
    with psycopg.connect(jobs_db.dsn) as conn:
        [job] = new_inbox(jobs_db.dsn).dead(conn)
    assert (job.event.data["n"], job.attempts, job.error) == (
        5,
        2,
        "CrashedTooOften: its worker died each time",
    )
    assert sorted(jobs_db.effects()) == [n for n in range(20) if n != 5]


def test_jobs_waiting_behind_a_slow_job_are_handed_to_other_workers(jobs_db: JobDatabase) -> None:
    durable, slow = new_inbox(jobs_db.dsn), threading.Event()

    @durable.handler("Work")
    def work(conn: psycopg.Connection[Any], event: Event) -> None:
        if event.data["n"] == 7:
            assert slow.wait(2 * PATIENCE_SECONDS)
        write_effect(conn, event)

    jobs_db.add_jobs(40, keys=40)
    with running_workers(durable, workers=2):
        until(lambda: len(jobs_db.effects()) == 39)
        slow.set()
        until(lambda: jobs_db.left() == 0)
    jobs_db.assert_applied_once_in_order()


def test_a_job_is_retried_if_its_handler_swallows_a_connection_error(jobs_db: JobDatabase) -> None:
    durable, lost = new_inbox(jobs_db.dsn, lease=3600), threading.Event()
    durable._now = lambda: 1.0

    @durable.handler("Work")
    def work(conn: psycopg.Connection[Any], event: Event) -> None:
        write_effect(conn, event)
        if event.data["n"] == 2 and not lost.is_set():
            lost.set()
            with suppress(psycopg.Error):
                conn.execute("SELECT pg_terminate_backend(pg_backend_pid())")

    jobs_db.add_jobs(3)
    finish(jobs_db, durable)
    jobs_db.assert_applied_once_in_order()


def test_a_job_handler_holds_no_open_transaction_until_it_uses_the_database(jobs_db: JobDatabase) -> None:
    durable, states = new_inbox(jobs_db.dsn), []

    @durable.handler("Work")
    def work(conn: psycopg.Connection[Any], event: Event) -> None:
        look, pid = "SELECT state FROM pg_stat_activity WHERE pid = %s", conn.info.backend_pid
        until(lambda: jobs_db.query(look, pid) == [("idle",)])
        states.append("idle")
        with conn.transaction():
            write_effect(conn, event)
        states.append(jobs_db.query(look, pid)[0][0])

    jobs_db.add_jobs(1)
    finish(jobs_db, durable)
    assert states == ["idle", "idle in transaction"]
    jobs_db.assert_applied_once_in_order()


def test_a_transaction_block_in_a_handler_is_a_savepoint(jobs_db: JobDatabase) -> None:
    """Also as the first statement of the handler: a later failure rolls it back."""
    durable = new_inbox(jobs_db.dsn)

    @durable.handler("Work")
    def work(conn: psycopg.Connection[Any], event: Event) -> None:
        with conn.transaction():
            write_effect(conn, event)
        if event.attempt == 1:
            raise RuntimeError("after the block")

    jobs_db.add_jobs(3)
    finish(jobs_db, durable)
    jobs_db.assert_applied_once_in_order()


def test_a_failed_async_job_handler_is_rolled_back_and_retried(jobs_db: JobDatabase) -> None:
    durable = new_inbox(jobs_db.dsn)

    @durable.handler("Work")
    async def work(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        async with conn.transaction():
            await conn.execute(
                "INSERT INTO effect (event_id, key, n) VALUES (%s, %s, %s)",
                (event.id, event.key, event.data["n"]),
            )
        await asyncio.sleep(0)
        if event.attempt == 1:
            raise RuntimeError("after the block")

    jobs_db.add_jobs(3)
    finish(jobs_db, durable)
    jobs_db.assert_applied_once_in_order()


# -- Notifications, retention, repair ------------------------------------------------------------------


@pytest.mark.parametrize("table", ["inbox", "public.inbox"])
def test_a_new_job_wakes_a_worker_at_once(
    jobs_db: JobDatabase, monkeypatch: pytest.MonkeyPatch, table: str
) -> None:
    monkeypatch.setattr(worker, "POLL_SECONDS", 3600)
    durable = jobs_db.inbox(table=table)
    with running_workers(durable):
        for n in range(3):
            until(lambda: jobs_db.query("SELECT count(*) FROM inbox_worker") == [(1,)])
            jobs_db.add_jobs(1)
            until(partial(done, jobs_db, n + 1))


def done(jobs_db: JobDatabase, count: int) -> bool:
    return len(jobs_db.effects()) == count


def test_a_job_worker_finds_jobs_by_polling_if_no_postgres_notification_is_sent(jobs_db: JobDatabase) -> None:
    with running_workers(jobs_db.inbox()), psycopg.connect(jobs_db.dsn, autocommit=True) as conn:
        until(lambda: jobs_db.query("SELECT count(*) FROM inbox_worker") == [(1,)])
        jobs_db.inbox(notify=False).put(conn, "Work", {"n": 1}, allow_autocommit=True)
        until(lambda: jobs_db.effects() == [1])


def test_done_jobs_are_kept_for_the_configured_time(jobs_db: JobDatabase) -> None:
    durable = jobs_db.inbox(retention=timedelta(hours=1))
    jobs_db.add_jobs(30)
    with running_workers(durable):
        until(lambda: jobs_db.left() == 0)
        assert jobs_db.states() == {"done": 30}
        jobs_db.run("UPDATE inbox_job SET ended_at = ended_at - interval '2 hours' WHERE position % 2 = 0")
        until(lambda: jobs_db.states() == {"done": 15})
    jobs_db.assert_applied_once_in_order()


def test_a_job_worker_keeps_reporting_that_it_is_alive_while_it_deletes_old_jobs(
    jobs_db: JobDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox_consumers.durable.queue.PURGE_AT_ONCE", 1)
    monkeypatch.setattr(lease, "PURGE_AT_ONCE", 1)
    jobs_db.add_jobs(10)
    finish(jobs_db, jobs_db.inbox(retention=timedelta(hours=1)))
    jobs_db.run(
        "UPDATE inbox_job SET ended_at = ended_at - interval '2 hours';"
        "CREATE TABLE seen (alive_until timestamptz);"
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS"
        " 'BEGIN INSERT INTO seen SELECT alive_until FROM inbox_worker, pg_sleep(0.1); RETURN NULL; END';"
        "CREATE TRIGGER slow AFTER DELETE ON inbox_job FOR EACH ROW EXECUTE FUNCTION slow()"
    )
    with running_workers(jobs_db.inbox(retention=timedelta(hours=1), lease=2)):
        until(lambda: jobs_db.states() == {})
    assert len(jobs_db.query("SELECT DISTINCT alive_until FROM seen")) > 1


def test_only_one_worker_at_a_time_sorts_new_jobs_into_their_queues(jobs_db: JobDatabase) -> None:
    """The worker that sorts would skip a locked job, and let a later one of its key overtake it."""
    queue = JobQueue("billing", "inbox", 0)
    jobs_db.add_jobs(4, keys=2)
    with psycopg.connect(jobs_db.dsn) as sorting, psycopg.connect(jobs_db.dsn) as other:
        assert queue.sort_new(sorting) == 4
        jobs_db.add_jobs(6, keys=2)
        assert queue.sort_new(other) == 0
        assert queue.sort_new(sorting) == 6


def test_job_queue_repair_unblocks_jobs_whose_predecessor_was_deleted_by_hand(jobs_db: JobDatabase) -> None:
    durable = jobs_db.inbox()
    jobs_db.add_jobs(40, keys=4)
    with psycopg.connect(jobs_db.dsn) as conn:
        JobQueue("billing", "inbox", 0).sort_new(conn)
    jobs_db.run("DELETE FROM inbox_job WHERE state = 'ready' AND queue IS NOT NULL")
    with psycopg.connect(jobs_db.dsn) as conn:
        assert durable.repair(conn) == 4
    finish(jobs_db, durable)
    assert len(jobs_db.effects()) == 36


@pytest.mark.slow
def test_jobs_are_applied_once_when_database_sessions_are_terminated_at_random(jobs_db: JobDatabase) -> None:
    """Also during COMMIT, whose outcome is then unknown: the worker finds it out."""
    durable, ended = jobs_db.inbox(), 0
    with running_workers(durable, workers=3):
        until(
            lambda: jobs_db.query("SELECT count(*) FROM inbox_worker") == [(3,)],
            "the workers have begun",
        )
        while ended < SESSIONS:
            if jobs_db.left() < 100:
                jobs_db.add_jobs(200, keys=40)
            [(count,)] = jobs_db.query(
                "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity"
                " WHERE datname = current_database() AND application_name LIKE 'outbox %'"
                " AND pid <> pg_backend_pid() AND random() < 0.15"
            )
            ended += count
            time.sleep(0.05)
        until(lambda: jobs_db.left() == 0)
    print(f"{ended} sessions ended, {len(jobs_db.job_ids)} jobs")
    jobs_db.assert_applied_once_in_order()
    assert jobs_db.states() == {}
