"""PostgreSQL is killed while workers run and one of them is frozen beyond its lease: nothing is lost."""

from __future__ import annotations

import os
import signal
from functools import partial

import pytest

from fixtures.stack import Database
from support.durable_workers import SHORT_LEASE, JobDatabase
from support.run_length import sized
from support.waiting import until

pytestmark = pytest.mark.slow

OUTAGES = sized(2, 20)


def test_jobs_are_applied_once_when_postgres_crashes_while_a_worker_is_frozen(
    jobs_db: JobDatabase, database: Database
) -> None:
    """Each time another worker: when it resumes, its session and its lease no longer exist."""
    fleet = jobs_db.worker(fleet=2, seconds=0.005, lease=SHORT_LEASE, max_attempts=1000)
    try:
        for number in range(OUTAGES):
            jobs_db.add_jobs(150, keys=40)
            until(partial(applied, jobs_db, len(jobs_db.job_ids) - 120))
            frozen = fleet.children()[number % 2]
            os.kill(frozen, signal.SIGSTOP)
            try:
                database.server.kill("postgres")
                database.server.start("postgres")
                jobs_db.add_jobs(50)
                until(lambda: jobs_db.left() == 0)
                jobs_db.assert_applied_once_in_order()
            finally:
                os.kill(frozen, signal.SIGCONT)
        assert fleet.stop() == 0, fleet.log_text()
    finally:
        fleet.kill()
    jobs_db.assert_applied_once_in_order()
    assert jobs_db.states() == {}
    print(f"{OUTAGES} outages, {len(jobs_db.job_ids)} jobs, each applied once and in order")


def applied(jobs_db: JobDatabase, count: int) -> bool:
    return len(jobs_db.effects()) >= count
