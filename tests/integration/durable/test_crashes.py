"""Workers of the durable inbox that are killed, frozen or stopped: none lost, none twice, order kept."""

from __future__ import annotations

import os
import re
import signal
from functools import partial
from pathlib import Path

import pytest

from support.durable_workers import SHORT_LEASE, Child, JobDatabase
from support.waiting import until


@pytest.mark.parametrize("step", ["take", "effect", "finish", "commit", "fail"])
@pytest.mark.slow
def test_jobs_are_applied_once_when_workers_are_killed_after_any_step(
    jobs_db: JobDatabase, step: str
) -> None:
    """Kill three workers after a step, then let another one finish."""
    jobs_db.add_jobs(200)
    for times in (1, 3, 2):
        killed = jobs_db.worker(step=step, times=times, failing=True)
        assert killed.exit_code() == -signal.SIGKILL, killed.log_text()
        jobs_db.expire_leases()
    jobs_db.finish_all()
    jobs_db.assert_applied_once_in_order()
    assert jobs_db.states() == {}


@pytest.mark.slow
def test_jobs_that_write_nothing_still_complete_after_workers_are_killed(jobs_db: JobDatabase) -> None:
    """Their handlers may run again, but every job ends."""
    jobs_db.add_jobs(200)
    for step in ("finish", "flush"):
        killed = jobs_db.worker(step=step, times=2, silent=True)
        assert killed.exit_code() == -signal.SIGKILL, killed.log_text()
        jobs_db.expire_leases()
    jobs_db.finish_all()
    assert jobs_db.left() == 0


@pytest.mark.parametrize("step", ["take", "effect", "finish"])
@pytest.mark.slow
def test_a_frozen_job_worker_commits_nothing_when_it_resumes_after_being_replaced(
    jobs_db: JobDatabase, step: str
) -> None:
    jobs_db.add_jobs(100)
    zombie = jobs_db.worker(step=step, times=2, signal="SIGSTOP", lease=SHORT_LEASE)
    try:
        until(zombie.is_stopped)
        jobs_db.wait_for_lease_expiry()
        jobs_db.finish_all()
        jobs_db.assert_applied_once_in_order()
        zombie.send(signal.SIGCONT)
        jobs_db.add_jobs(100)
        jobs_db.finish_all()
        jobs_db.assert_applied_once_in_order()
        assert zombie.stop() == 0, zombie.log_text()
    finally:
        zombie.kill()
    # It notices by its own lease, or since another worker has terminated its session.
    assert re.search("dead|lease|terminating connection", zombie.log_text())
    jobs_db.assert_applied_once_in_order()
    assert jobs_db.query("SELECT count(*) FROM inbox_worker") == [(0,)]


@pytest.mark.slow
def test_the_writes_of_a_job_are_rolled_back_if_another_worker_has_taken_it_over(
    jobs_db: JobDatabase,
) -> None:
    """The lease expires during the handler call; another worker does the job, this effect is rolled back."""
    jobs_db.add_jobs(20)
    without_renewal = jobs_db.worker(without_renewal=True, seconds=2 * SHORT_LEASE, lease=SHORT_LEASE)
    until(lambda: jobs_db.states().get("leased"))
    jobs_db.finish_all()
    jobs_db.assert_applied_once_in_order()
    assert without_renewal.stop() == 0, without_renewal.log_text()
    jobs_db.assert_applied_once_in_order()


def test_on_sigterm_a_worker_finishes_its_current_job_and_releases_the_unstarted_ones(
    jobs_db: JobDatabase,
) -> None:
    jobs_db.add_jobs(50, keys=50)
    worker = jobs_db.worker(seconds=0.3)
    until(lambda: len(jobs_db.effects()) >= 2)
    assert worker.stop() == 0, worker.log_text()
    assert "leased" not in jobs_db.states()
    assert jobs_db.query("SELECT count(*) FROM inbox_worker") == [(0,)]
    jobs_db.finish_all()
    jobs_db.assert_applied_once_in_order()


@pytest.mark.slow
@pytest.mark.linux
def test_a_killed_worker_process_is_replaced_immediately(jobs_db: JobDatabase) -> None:
    """With a lease of a minute, only the parent process can know that its child has died."""
    jobs_db.add_jobs(300, keys=50)
    fleet = jobs_db.worker(fleet=3, seconds=0.02)
    try:
        until(lambda: len(jobs_db.effects()) > 20)
        for _ in range(3):
            victim = fleet.children()[0]
            os.kill(victim, signal.SIGKILL)
            until(partial(replaced, fleet, victim))
        until(lambda: jobs_db.left() == 0)
        assert fleet.stop() == 0, fleet.log_text()
    finally:
        fleet.kill()
    jobs_db.assert_applied_once_in_order()
    assert jobs_db.query("SELECT count(*) FROM inbox_worker WHERE alive_until > now()") == [(0,)]


@pytest.mark.slow
@pytest.mark.linux
def test_job_workers_stop_when_their_parent_process_is_killed(jobs_db: JobDatabase) -> None:
    jobs_db.add_jobs(300, keys=50)
    fleet = jobs_db.worker(fleet=2, seconds=0.05)
    until(lambda: len(jobs_db.effects()) > 5)
    orphans = fleet.children()
    assert len(orphans) == 2
    fleet.kill()
    until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in orphans))
    assert "leased" not in jobs_db.states()
    jobs_db.finish_all()
    jobs_db.assert_applied_once_in_order()


def replaced(fleet: Child, victim: int) -> bool:
    children = fleet.children()
    return len(children) == 3 and victim not in children
