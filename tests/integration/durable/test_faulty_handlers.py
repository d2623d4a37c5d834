"""Handlers that fail in many ways or change their session: only their own jobs are affected."""

from __future__ import annotations

import random
from datetime import timedelta
from typing import Any, Final

import psycopg
import pytest
from uuid_utils.compat import uuid7

from outbox_consumers import Event
from outbox_consumers.durable import Job
from support.durable_workers import JobDatabase, finish, new_inbox, running_workers, write_effect
from support.faulty_handlers import Connection, apply_fault, expected_failures, is_permanent, random_data
from support.run_length import SEED, sized
from support.waiting import until

JOBS: Final = sized(1_500, 10_000)
INSERT: Final = b"INSERT INTO public.effect (event_id, key, n) VALUES (%s, %s, %s)"


def test_a_misbehaving_job_handler_does_not_affect_other_jobs(jobs_db: JobDatabase) -> None:
    durable = new_inbox(jobs_db.dsn)

    def work(conn: Connection, event: Event) -> None:
        apply_fault(conn, event)
        n = event.data["n"]
        conn.execute(b"%b -- %d" % (INSERT, n // 50), (event.id, event.key, n))

    durable.handler("Work")(work)
    durable.handler("Other")(work)
    chance = random.Random(SEED)
    jobs = [
        Job(kind, random_data(chance, n), key=f"{kind} {chance.randrange(12)}", id=uuid7())
        for n, kind in enumerate(chance.choices(["Work", "Other"], k=JOBS))
    ]
    with psycopg.connect(jobs_db.dsn) as conn:
        durable.put_many(conn, jobs, allow_autocommit=True)
    finish(jobs_db, durable)
    with psycopg.connect(jobs_db.dsn) as conn:
        dead = {job.event.id for job in durable.dead(conn)}
    assert dead == {job.id for job in jobs if job.data["fault"] == "rejects"}
    assert durable.counters.failed == sum(expected_failures(job.data) for job in jobs) + len(dead)
    jobs_db.job_ids = [job.id for job in jobs if job.id and not is_permanent(job.data)]
    jobs_db.assert_applied_once_in_order()


@pytest.mark.parametrize("setting", ["SET LOCAL search_path TO pg_catalog", "SET search_path TO pg_catalog"])
def test_jobs_are_applied_once_even_if_their_handler_switches_to_another_schema(
    jobs_db: JobDatabase, setting: str
) -> None:
    durable = new_inbox(jobs_db.dsn, retention=timedelta(minutes=1))

    @durable.handler("Work", max_attempts=1)
    def work(conn: psycopg.Connection[Any], event: Event) -> None:
        conn.execute(setting.encode())
        values = (event.id, event.key, event.data["n"])
        conn.execute("INSERT INTO public.effect (event_id, key, n) VALUES (%s, %s, %s)", values)

    jobs_db.add_jobs(50)
    finish(jobs_db, durable)
    jobs_db.assert_applied_once_in_order()
    assert jobs_db.states() == {"done": 50}


def test_a_prepared_statement_invalidated_by_alter_table_does_not_fail_the_job(jobs_db: JobDatabase) -> None:
    durable = new_inbox(jobs_db.dsn)

    @durable.handler("Work", max_attempts=1)
    def work(conn: psycopg.Connection[Any], event: Event) -> None:
        conn.execute("SELECT * FROM effect WHERE n = %s", (event.data["n"],)).fetchall()
        write_effect(conn, event)

    with running_workers(durable):
        for round in range(3):
            jobs_db.add_jobs(10)
            until(lambda: jobs_db.left() == 0)
            jobs_db.run(f"ALTER TABLE effect ADD COLUMN other{round} int")
    jobs_db.assert_applied_once_in_order()
    assert durable.counters.transient >= 1


@pytest.mark.parametrize("level", ["REPEATABLE READ", "SERIALIZABLE", "attribute"])
def test_jobs_added_during_a_repeatable_read_or_serializable_job_are_still_run(
    jobs_db: JobDatabase, level: str
) -> None:
    durable = new_inbox(jobs_db.dsn)
    levels: set[str] = set()

    @durable.handler("Work", max_attempts=1)
    def work(conn: psycopg.Connection[Any], event: Event) -> None:
        if level == "attribute":
            conn.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        else:
            conn.execute(f"SET TRANSACTION ISOLATION LEVEL {level}".encode())
        write_effect(conn, event)
        levels.update(*conn.execute("SHOW transaction_isolation"))
        if len(jobs_db.job_ids) == 1:
            jobs_db.add_jobs(2, keys=1)
            until(lambda: jobs_db.states().get("waiting") == 2)

    jobs_db.add_jobs(1, keys=1)
    finish(jobs_db, durable, workers=2)
    jobs_db.assert_applied_once_in_order()
    assert levels == {"serializable" if level == "SERIALIZABLE" else "repeatable read"}
