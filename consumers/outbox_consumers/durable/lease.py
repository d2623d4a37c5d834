"""Renew a worker's lease, release the jobs of dead workers, and listen for new jobs.

This work runs in a dedicated thread with its own database session, so a busy handler cannot delay it.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import psycopg
from psycopg import sql as composing

from outbox_consumers import sql
from outbox_consumers.durable.jobs import LeasedJob, WorkCounters
from outbox_consumers.durable.queue import PURGE_AT_ONCE, JobQueue
from outbox_consumers.event import Event
from outbox_consumers.failures.dead_letter import describe, stored_error
from outbox_consumers.handlers.database import Database
from outbox_consumers.handlers.routes import Route
from outbox_consumers.handlers.watchdog import TimeLimitExceeded, Watchdog
from outbox_consumers.inbox import job_tables
from outbox_consumers.inbox.claims import OwnStatements, cursor_of
from outbox_consumers.processes.fleet import EXIT_OVERDUE

log = logging.getLogger("outbox_consumers")

SLOW_JOB_SECONDS: Final = 1.0  # if no job has begun for so long, the worker's waiting jobs are released
ABANDON_SECONDS: Final = 0.5  # how long to wait for a timed-out handler before failing its job
RETRY_SECONDS: Final = 1.0
CHECK_SECONDS: Final = 1.0  # between checks for workers whose lease has expired
LONGEST_DELAY: Final = 60.0  # before an abandoned job is tried again


@dataclass(slots=True, eq=False)
class JobAttempt:
    """The progress of one attempt to run a job. `worker` is the id of the worker that runs it."""

    job: LeasedJob
    route: Route
    worker: int
    began_at: float | None = None  # on the monotonic clock
    seconds: float = 0.0  # that its handler took
    wrote: bool = False
    abandoned: bool = False  # its failure was recorded while its handler still ran


class JobsInProgress:
    """The jobs that one worker has leased: waiting, running, or finished but not yet marked as done.

    Each method is atomic, so the thread that renews the lease cannot release a job that has begun.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: dict[tuple[int, int], LeasedJob] = {}  # by position and token
        self._running: set[JobAttempt] = set()
        self._handled: list[LeasedJob] = []
        self._progress_at = 0.0

    def add(self, jobs: Sequence[LeasedJob], now: float) -> None:
        with self._lock:
            self._waiting.update({(job.position, job.token): job for job in jobs})
            self._progress_at = now

    def is_waiting(self, job: LeasedJob) -> bool:
        return (job.position, job.token) in self._waiting

    def try_take(self, job: LeasedJob) -> bool:
        """Take ownership of a waiting job. Returns False if the job has been released."""
        with self._lock:
            return self._waiting.pop((job.position, job.token), None) is not None

    def try_begin(self, attempt: JobAttempt, now: float) -> bool:
        """Mark a waiting job as running. Returns False if the job has been released."""
        if not self.try_take(attempt.job):
            return False

        with self._lock:
            attempt.began_at = self._progress_at = now
            self._running.add(attempt)
        return True

    def end(self, attempt: JobAttempt, now: float) -> None:
        """Record that a handler has finished. Does nothing if that is already recorded."""
        with self._lock:
            if attempt in self._running and attempt.began_at is not None:
                self._running.remove(attempt)
                attempt.seconds = now - attempt.began_at

    def abandon(self, event: Event) -> JobAttempt | None:
        """Mark an event's running attempt as abandoned, and return it so that the caller can fail it.

        Returns None if no attempt is running, or if it is already abandoned.
        """
        with self._lock:
            for attempt in self._running:
                if attempt.job.event is event and not attempt.abandoned:
                    attempt.abandoned = True
                    return attempt
        return None

    def add_handled(self, job: LeasedJob) -> None:
        with self._lock:
            self._handled.append(job)

    def take_handled(self) -> list[LeasedJob]:
        """Return the jobs whose handlers have finished. The caller must mark them as done."""
        with self._lock:
            jobs = self._handled
            self._handled = []
            return jobs

    def take_waiting(self, but: LeasedJob | None = None) -> list[LeasedJob]:
        """Remove and return the jobs that have not started. The caller must release them."""
        with self._lock:
            jobs = [job for job in self._waiting.values() if job is not but]
            self._waiting = {key: job for key, job in self._waiting.items() if job is but}
            return jobs

    def running(self) -> list[JobAttempt]:
        with self._lock:
            return list(self._running)

    def stalled_seconds(self, now: float) -> float:
        """Return the seconds since a job was last added or started, or 0 if no handler is running."""
        return now - self._progress_at if self._running else 0.0


@dataclass(frozen=True, slots=True)
class Lease:
    """The duration of a worker's lease in seconds, and the policy for hung handlers.

    With `kill=True`, the process exits if a handler exceeds its time limit by more than `grace` seconds.
    """

    seconds: float = 30.0
    grace: float = 10.0
    kill: bool = False

    @property
    def interval(self) -> float:
        return self.seconds / 3


class LeaseRenewal:
    """The thread that renews a worker's lease, from `start` to `stop`."""

    def __init__(
        self,
        database: Database,
        lease: Lease,
        jobs: JobsInProgress,
        queue: JobQueue,
        counters: WorkCounters,
        watchdog: Watchdog,
        clock: Callable[[], float],
    ) -> None:
        table = database.table
        self._consumer = database.consumer
        self._database = database
        self._lease = lease
        self._jobs = jobs
        self._queue = queue
        self._counters = counters
        self._watchdog = watchdog
        self._clock = clock

        self._sql = sql.of(table)
        self._channel = job_tables.channel(table, self._consumer)
        self._thread = threading.Thread(target=self._run, name="outbox lease", daemon=True)
        self._stopped = threading.Event()
        self._woken = threading.Event()

        self.conn: psycopg.Connection[Any] | None = None  # for the watchdog
        self.label = ""  # the application_name of its handlers' transactions
        self.dead_jobs: int | None = None  # of all workers, like the next; counted at each renewal
        self.incompatible_jobs: int | None = None
        self._worker: int | None = None
        self._expires_at = 0.0
        self._extend_at = self._check_at = 0.0

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join(2 * RETRY_SECONDS + 10)

    def set_worker(self, worker: int | None) -> None:
        """Start renewing the lease of the worker with the id `worker`, or stop renewing if it is None."""
        self._expires_at = self._clock() + self._lease.seconds
        self._worker = worker

    def is_held(self) -> bool:
        """Return whether the lease is still valid by the local clock. Only the database is authoritative."""
        return self._worker is not None and self._clock() < self._expires_at

    def seconds_left(self) -> float:
        """Return the seconds until the lease expires by the local clock, or 0 if there is no lease."""
        return max(0.0, self._expires_at - self._clock()) if self._worker is not None else 0.0

    def job_seconds(self) -> float:
        """Return how many seconds the oldest running handler has been running, or 0 if there is none."""
        now = self._clock()
        return max((now - (attempt.began_at or now) for attempt in self._jobs.running()), default=0.0)

    def wait(self, seconds: float) -> bool:
        """Wait for a notification of new jobs, and return whether one arrived."""
        woken = self._woken.wait(seconds)
        if woken:
            self._woken.clear()
        return woken

    def wake(self) -> None:
        """Interrupt `wait`. Safe to call from a signal handler."""
        self._woken.set()

    def _run(self) -> None:
        while not self._stopped.is_set():
            try:
                with _connect(self._database) as conn:
                    self.conn = conn
                    conn.execute(sql.get("set_lease_session"))
                    conn.execute(composing.SQL("LISTEN {}").format(composing.Identifier(self._channel)))
                    self._woken.set()  # jobs may have been added before LISTEN
                    self._run_session(conn)
            except psycopg.Error as error:
                if not self._stopped.is_set():
                    log.warning(
                        "lost the database session that renews the lease: %s", " ".join(str(error).split())
                    )
                self._stopped.wait(RETRY_SECONDS)
            except Exception:
                log.exception("renewing the lease failed; trying again")
                self._stopped.wait(RETRY_SECONDS)

    def _run_session(self, conn: psycopg.Connection[Any]) -> None:
        tick = min(0.2, self._lease.interval / 2)
        purging = False
        while not self._stopped.is_set():
            for _ in conn.notifies(timeout=0 if purging else tick, stop_after=1):
                self._woken.set()

            self._check_running(conn)
            if self._clock() >= self._extend_at:
                self._extend(conn)
                self._extend_at = self._clock() + self._lease.interval
                self._count_failed_jobs(conn)

            if self._clock() >= self._check_at:
                self._rescue_jobs(conn)
                self._check_at = self._clock() + CHECK_SECONDS
                purging = True
            if purging:  # one batch at a time, so that a large purge does not delay the renewal
                purging = self._queue.purge(conn) == PURGE_AT_ONCE

    def _extend(self, conn: psycopg.Connection[Any]) -> None:
        """Extend the worker's lease. If the database reports that the lease is lost, stop renewing it."""
        worker = self._worker
        # The lease is counted from before the statement, so it never ends later here than in the database.
        begun = self._clock()
        if worker is not None:
            values = {"worker": worker, "lease": self._lease.seconds}
            alive = cursor_of(conn).execute(self._sql["durable_heartbeat"], values).rowcount == 1
            # The worker may have registered again meanwhile, and the answer is then about its old lease.
            if worker == self._worker:
                if alive:
                    self._expires_at = begun + self._lease.seconds
                else:
                    log.warning("the lease of worker %d has expired; its jobs go to other workers", worker)
                    self.set_worker(None)

    def _count_failed_jobs(self, conn: psycopg.Connection[Any]) -> None:
        values = {"consumer": self._consumer}
        (counts,) = cursor_of(conn).execute(self._sql["durable_count_failed"], values, prepare=False)
        self.dead_jobs, self.incompatible_jobs = counts

    def _rescue_jobs(self, conn: psycopg.Connection[Any]) -> None:
        values = {"consumer": self._consumer}
        dead = cursor_of(conn).execute(self._sql["durable_remove_expired_workers"], values).fetchall()
        rescued = cursor_of(conn).execute(self._sql["durable_take_back"], values, prepare=False).rowcount

        for name, ended in dead:
            log.warning(
                "the lease of worker %s has expired%s", name, ", its session was terminated" if ended else ""
            )

        if rescued:
            log.warning("returned %d jobs of dead workers to the queue", rescued)
            self._counters.rescued += rescued
            self._woken.set()

    def _check_running(self, conn: psycopg.Connection[Any]) -> None:
        """Release jobs that are stuck behind slow handlers, and fail the jobs of hung handlers."""
        worker = self._worker
        now = self._clock()
        if worker is None:
            return

        try:
            if self._jobs.stalled_seconds(now) >= SLOW_JOB_SECONDS:
                self._release_others(conn, worker)
            self._abandon_hung_handlers(conn)
        except psycopg.Error:
            # Let the lease expire, which frees any jobs that could not be released above.
            self.set_worker(None)
            raise

    def _release_others(self, conn: psycopg.Connection[Any], worker: int) -> None:
        waiting = self._jobs.take_waiting()
        handled = self._jobs.take_handled()
        if not (waiting or handled):
            return

        with conn.transaction():
            if waiting:
                self._counters.given_back += self._queue.give_back(conn, worker, waiting)
            if handled:
                self._counters.done += self._queue.finish(OwnStatements(conn), worker, handled)

    def _abandon_hung_handlers(self, conn: psycopg.Connection[Any]) -> None:
        """Fail the jobs whose handlers keep running after the watchdog has cancelled them.

        The worker records every other failure, but its thread may be the one that hangs. A thread cannot be
        killed, so if the `kill` option is set, the process exits after the grace period.
        """
        for running in self._watchdog.running.copy():
            seconds = time.monotonic() - running.timed_out_at
            has_failed = seconds > min(ABANDON_SECONDS, self._lease.grace)
            if (
                has_failed
                and isinstance(running.timeout, TimeLimitExceeded)
                and (attempt := self._jobs.abandon(running.event))
            ):
                self._record_timeout(conn, attempt, running.timeout)

            if self._lease.kill and seconds > self._lease.grace:
                log.error("the handler of %r has not returned; terminating the process", running.event)
                os._exit(EXIT_OVERDUE)

    def _record_timeout(self, conn: psycopg.Connection[Any], attempt: JobAttempt, error: Exception) -> None:
        job = attempt.job
        attempts = job.attempts + 1
        text = stored_error(error)
        with conn.transaction():
            if attempts >= attempt.route.max_attempts:
                dead = self._queue.mark_dead(conn, attempt.worker, job, attempts, text)
                self._counters.dead += dead
            else:
                delay = min(attempt.route.timeout or 0, LONGEST_DELAY)
                self._queue.fail(conn, attempt.worker, job, attempts, text, delay)

        log.error("%r failed, attempt %d: %s", job.event, attempts, describe(error))
        self._counters.timeouts += 1


def _connect(database: Database) -> psycopg.Connection[Any]:
    settings = database.connection_settings("outbox lease")
    return psycopg.connect("", autocommit=True, **settings)
