"""Renew a worker's lease, release the jobs of dead workers, and listen for new jobs.

All of it runs in one thread with its own database session, so that a busy handler or its transaction
cannot delay it.
"""

from __future__ import annotations

import logging
import os
import threading
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import psycopg
from psycopg import sql as composing

from outbox_consumers import sql
from outbox_consumers.durable.jobs import LeasedJob, WorkCounters
from outbox_consumers.durable.queue import PURGE_AT_ONCE, JobQueue
from outbox_consumers.handlers.session import Database
from outbox_consumers.inbox import job_tables
from outbox_consumers.inbox.claims import OwnStatements

log = logging.getLogger("outbox_consumers")

SLOW_JOB_SECONDS: Final = 1.0  # once a job has run this long, the worker's unstarted jobs are released
RETRY_SECONDS: Final = 1.0
CHECK_SECONDS: Final = 1.0  # between checks for workers whose lease has expired
LONGEST_DELAY: Final = 60.0  # before a job that exceeded its time limit is tried again
EXIT_OVERDUE: Final = 70


@dataclass(frozen=True, slots=True)
class RunningJob:
    """A job whose handler is running, with its start time and time limit in seconds (None for no limit)."""

    job: LeasedJob
    since: float  # monotonic clock
    limit: float | None
    max_attempts: int


class JobsInProgress:
    """The jobs that one worker has leased.

    Each method is atomic, so one thread cannot release a job that the other thread has taken to run.

    Shared by the worker's two threads: one calls the handlers, the other renews the lease.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: deque[LeasedJob] = deque()
        self._running: RunningJob | None = None
        self._handled: list[LeasedJob] = []

    def add(self, jobs: Sequence[LeasedJob]) -> None:
        with self._lock:
            self._waiting.extend(jobs)

    def take_next(self) -> LeasedJob | None:
        """Remove and return the next waiting job, or None if there is none. The caller then owns the job."""
        with self._lock:
            return self._waiting.popleft() if self._waiting else None

    def begin(self, running: RunningJob) -> None:
        with self._lock:
            self._running = running

    def end(self) -> None:
        with self._lock:
            self._running = None

    def add_handled(self, job: LeasedJob) -> None:
        with self._lock:
            self._handled.append(job)

    def take_handled(self) -> list[LeasedJob]:
        """Return the jobs whose handlers have finished, and stop tracking them.

        The caller must mark these jobs as done in the database.
        """
        with self._lock:
            jobs, self._handled = self._handled, []
            return jobs

    def take_waiting(self) -> list[LeasedJob]:
        with self._lock:
            jobs = list(self._waiting)
            self._waiting.clear()
            return jobs

    def running_seconds(self, now: float) -> float:
        """Return the seconds since the running handler was called; 0 if none is running."""
        running = self._running
        return 0.0 if running is None else now - running.since

    def overdue(self, now: float) -> RunningJob | None:
        running = self._running
        if running is None or running.limit is None or now - running.since < running.limit:
            return None
        return running


@dataclass(frozen=True, slots=True)
class Lease:
    """The duration of a worker's lease in seconds, and what to do about a handler that hangs.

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
        clock: Callable[[], float],
    ) -> None:
        table, self._consumer = database.table, database.consumer
        self._database = database
        self._lease = lease
        self._jobs = jobs
        self._queue = queue
        self._counters = counters
        self._clock = clock
        self._sql = sql.of(table)
        self._channel = job_tables.channel(table, self._consumer)
        self._thread = threading.Thread(target=self._run, name="outbox lease", daemon=True)
        self._stopped = threading.Event()
        self._woken = threading.Event()
        self.label = ""  # of the worker's transactions on an ORM's connections
        self._worker: int | None = None
        self._worker_conn: psycopg.Connection[Any] | None = None  # the worker's, for cancelling
        self._expires_at = 0.0
        self._extend_at = self._check_at = 0.0

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join(2 * RETRY_SECONDS + 10)

    def set_worker(self, worker: int | None, session: psycopg.Connection[Any] | None = None) -> None:
        """Start renewing the lease of the worker with the id `worker`, or stop renewing if it is None.

        `session` is the connection on which that worker runs its handlers. It is needed to cancel the
        statement of a handler that exceeds its time limit.
        """
        self._expires_at = self._clock() + self._lease.seconds
        self._worker, self._worker_conn = worker, session

    def is_held(self) -> bool:
        """Return whether the lease is still valid by the local clock. Only the database is authoritative."""
        return self._worker is not None and self._clock() < self._expires_at

    def seconds_left(self) -> float:
        """Return the seconds until the lease expires, as far as this process knows; 0 without a lease."""
        return max(0.0, self._expires_at - self._clock()) if self._worker is not None else 0.0

    def job_seconds(self) -> float:
        """Return the seconds since the running handler was called; 0 if none is running."""
        return self._jobs.running_seconds(self._clock())

    def wait(self, seconds: float) -> None:
        self._woken.wait(seconds)
        self._woken.clear()

    def wake(self) -> None:
        """Interrupt `wait`. Safe to call from a signal handler."""
        self._woken.set()

    def _run(self) -> None:
        while not self._stopped.is_set():
            try:
                with _connect(self._database) as conn:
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
            if self._clock() >= self._check_at:
                self._rescue_jobs(conn)
                self._check_at = self._clock() + CHECK_SECONDS
                purging = True
            if purging:  # one batch at a time, so that a large purge does not delay the renewal
                purging = self._queue.purge(conn) == PURGE_AT_ONCE

    def _extend(self, conn: psycopg.Connection[Any]) -> None:
        """Extend the worker's lease. If the database reports that the lease is lost, stop renewing it."""
        worker, begun = self._worker, self._clock()
        if worker is not None:
            values = {"worker": worker, "lease": self._lease.seconds}
            alive = conn.execute(self._sql["durable_heartbeat"], values).rowcount == 1
            if worker == self._worker:
                if alive:
                    self._expires_at = begun + self._lease.seconds
                else:
                    log.warning("the lease of worker %d has expired; its jobs go to other workers", worker)
                    self.set_worker(None)

    def _rescue_jobs(self, conn: psycopg.Connection[Any]) -> None:
        values = {"consumer": self._consumer}
        dead = conn.execute(self._sql["durable_remove_expired_workers"], values).fetchall()
        rescued = conn.execute(self._sql["durable_requeue"], values, prepare=False).rowcount
        for name, ended in dead:
            log.warning(
                "the lease of worker %s has expired%s", name, ", its session was terminated" if ended else ""
            )
        if rescued:
            log.warning("%d jobs of dead workers are ready again", rescued)
            self._counters.rescued += rescued
            self._woken.set()

    def _check_running(self, conn: psycopg.Connection[Any]) -> None:
        """Enforce the time limit of the job that the worker is running.

        If the running job takes more than SLOW_JOB_SECONDS, the remaining jobs are released so that other
        workers can run them.
        """
        worker, now = self._worker, self._clock()
        if worker is None:
            return
        try:
            if self._jobs.running_seconds(now) >= SLOW_JOB_SECONDS:
                self._release_others(conn, worker)
            running = self._jobs.overdue(now)
            if running is not None:
                self._end_overdue(conn, worker, running)
        except psycopg.Error:
            # Let the lease expire, which frees any jobs that could not be released above.
            self.set_worker(None)
            raise

    def _release_others(self, conn: psycopg.Connection[Any], worker: int) -> None:
        waiting, handled = self._jobs.take_waiting(), self._jobs.take_handled()
        with conn.transaction():
            if waiting:
                self._counters.given_back += self._queue.give_back(conn, worker, waiting)
            if handled:
                self._counters.done += self._queue.finish(OwnStatements(conn), worker, handled)

    def _end_overdue(self, conn: psycopg.Connection[Any], worker: int, running: RunningJob) -> None:
        """Fail a job whose handler has exceeded its time limit.

        The handler's running statement is cancelled, and its writes are never committed. If the lease's
        `kill` option is set and the handler is still running after the grace period, the process exits.
        """
        job, limit = running.job, running.limit or 0
        late = self._clock() - running.since - limit
        if self._lease.kill and late > self._lease.grace:
            log.error("the handler of %r has not returned; ending the process", job.event)
            os._exit(EXIT_OVERDUE)
        attempts = job.attempts + 1
        text = f"took longer than {limit:g} s"
        with conn.transaction():
            if attempts >= running.max_attempts:
                taken = self._queue.mark_dead(conn, worker, job, attempts, text)
            else:
                delay = min(limit, LONGEST_DELAY)
                taken = self._queue.fail(conn, worker, job, attempts, text, delay)
        if taken:
            log.error("%r %s, attempt %d", job.event, text, attempts)
            self._counters.timeouts += 1
            conn.execute(sql.get("durable_cancel_handler"), {"label": self.label})
            session = self._worker_conn
            if session is not None and not session.closed:
                session.cancel_safe(timeout=5)


def _connect(database: Database) -> psycopg.Connection[Any]:
    settings = database.connection_settings("outbox lease")
    return psycopg.connect("", autocommit=True, **settings)
