"""A worker that leases jobs, calls their handlers, and commits each job's writes and completion atomically.

    register --> take (lease) --> handler --wrote----------> mark as done, COMMIT
                                     |     --wrote nothing--> mark as done in a batch
                                     |raised
                                     v
                              ROLLBACK, then schedule a retry or mark as dead

The statement that marks a job as done runs in the handler's transaction, and fails unless this worker still
holds the job. A worker that has lost its lease therefore commits nothing, even if it resumes much later.

The worker's thread takes jobs and records failures on a dedicated connection. An executor runs up to
`concurrency` attempts at once. Only the first job in each key's queue can be taken, so all leased jobs can
safely run concurrently.
"""

from __future__ import annotations

import logging
import math
import random
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final

import psycopg

from outbox_consumers import sql
from outbox_consumers.durable.jobs import LeasedJob, WorkCounters
from outbox_consumers.durable.lease import JobAttempt
from outbox_consumers.durable.queue import is_lost_job
from outbox_consumers.durable.registered_worker import (
    DATABASE_ERRORS,
    POLL_SECONDS,
    RegisteredWorker,
    WorkerSettings,
)
from outbox_consumers.errors import InboxUnusable, Stopped
from outbox_consumers.event import log_fields
from outbox_consumers.failures.classification import (
    Disposition,
    FailureKind,
    FailurePolicy,
    classify_attempt_or_raise,
    decide,
    recheck_seconds,
)
from outbox_consumers.failures.dead_letter import FailureHistory, describe, stored_error
from outbox_consumers.failures.process_crashes import CrashedTooOften
from outbox_consumers.failures.tracebacks import exc_info
from outbox_consumers.handlers.attempt import Attempts
from outbox_consumers.handlers.database import Database, connect
from outbox_consumers.handlers.executor import CANCEL_SECONDS, CHECK_SECONDS, Call, Executor, HandlerCancelled
from outbox_consumers.handlers.inbox_database import InboxDatabase
from outbox_consumers.handlers.orm import handler_transactions
from outbox_consumers.handlers.pool import Pool
from outbox_consumers.handlers.psycopg_transaction import psycopg_transactions
from outbox_consumers.handlers.routes import Routes
from outbox_consumers.handlers.transaction import HandlerTransaction, NewTransaction
from outbox_consumers.handlers.watchdog import Backlog, TimeLimitExceeded
from outbox_consumers.inbox.claims import OwnStatements
from outbox_consumers.loop.embedded import Host

log = logging.getLogger("outbox_consumers")

UNKNOWN_SECONDS: Final = 30.0  # until a job without a handler becomes ready again
PREFETCH_SECONDS: Final = 0.25  # of work to lease in advance; more would starve idle workers
MAX_PREFETCH: Final = 200  # jobs
GROUP_SECONDS: Final = 0.02  # how long jobs without writes wait, to be marked as done in a batch


class JobWorker(RegisteredWorker):
    """A worker that calls the handlers of up to `concurrency` jobs at once."""

    def __init__(
        self,
        name: str,
        settings: WorkerSettings,
        routes: Routes,
        counters: WorkCounters,
        now: Callable[[], float],
    ) -> None:
        super().__init__(name, settings, counters, now)
        self._routes = routes
        self._inbox_database = InboxDatabase.of(settings.database)
        self._executor: Executor  # this and the next are set when it runs
        self._new_transaction: NewTransaction

        self._pool = self._new_pool()
        self._unsubmitted: deque[LeasedJob] = deque()
        self._submitted: dict[Call, JobAttempt] = {}
        self._prefetched = 0  # jobs to hold beyond those that run
        self._job_seconds = math.inf  # the estimate for the handler that ended last
        self._more_ready = False  # the last take got all that it asked for
        self._next_take = 0.0
        self._next_flush = math.inf
        self._unknown_types: set[str] = set()

        self._put_off: LeasedJob | None = None  # hit an outage or a lock; reset on any progress
        self._put_off_at = 0.0

    @contextmanager
    def _prepare_run(self, host: Host) -> Iterator[None]:
        settings = self._settings
        try:
            with (
                closing(host.executor(settings.concurrency)) as self._executor,
                handler_transactions(
                    settings.orm, self._bookkeeping, self._pool, self._executor
                ) as transactions,
            ):
                self._new_transaction = transactions
                yield
        finally:
            self._pool.close()

    def _on_registered(self) -> None:
        """Label the handlers' sessions, so that another worker can terminate them if this lease expires."""
        self._bookkeeping.database = replace(self._bookkeeping.database, label=self.renewal.label)
        if self._settings.orm is None:
            self._pool.close()
            self._pool = self._new_pool()
            self._new_transaction = psycopg_transactions(self._bookkeeping.database, self._pool)

    def _backlog(self) -> Backlog:
        if (job := self._put_off) is not None:
            return Backlog(self._progress, waiting=True, oldest=job.event)
        if running := self.watchdog.running.copy():
            # Each is judged by its own time limit, unless all of them wait for a connection.
            return Backlog(self._progress, waiting=all(attempt.stopwatch.paused_at for attempt in running))
        return super()._backlog()

    def _note_progress(self) -> None:
        self._progress += 1
        self._put_off = None

    def _new_pool(self) -> Pool:
        return Pool(partial(_connect_labelled, self._bookkeeping.database), self._settings.pool_size)

    def _work_once(self, stopping: Callable[[], bool]) -> None:
        if not self._is_registered():
            self._finish()  # registering anew would give the running jobs to other workers

        try:
            self._ensure_registered()
            if count := self._jobs_to_take():
                self._take(count)
        except DATABASE_ERRORS as error:
            self._back_off_or_raise(error)
            return
        self._outages = 0

        self._submit()
        if self._submitted:
            self._collect(GROUP_SECONDS)
        if self._now() >= self._next_flush or self._held == 0:
            self._flush_handled()

        idle = self._held == 0 and self._jobs_to_take() == 0
        if idle and self._now() > self._put_off_at + 3 * POLL_SECONDS:  # or it would have been taken again
            self._note_progress()
        notified = self.renewal.wait(CHECK_SECONDS if idle else 0)
        if notified:
            self._next_take = 0.0

    def _finish(self) -> None:
        self._release_waiting()

        # A cancelled handler may never return, so the wait is limited once all of them are cancelled.
        give_up_at = math.inf
        while self._submitted and time.monotonic() < give_up_at:
            self._collect(CHECK_SECONDS)
            self._flush_handled()
            if all(call.cancelled for call in self._submitted):
                give_up_at = min(give_up_at, time.monotonic() + CANCEL_SECONDS)
        self._flush_handled()

    # -- Taking

    @property
    def _held(self) -> int:
        return len(self._submitted) + len(self._unsubmitted)

    def _jobs_to_take(self) -> int:
        concurrency = self._settings.concurrency
        refill_below = concurrency
        if self._more_ready:
            refill_below += self._prefetched // 2
        if self._held >= refill_below or time.monotonic() < self._next_take:
            return 0
        # A job whose last worker died must run alone, so no other job is taken beside it.
        if self._suspect_runs() or any(job.suspect for job in self._unsubmitted):
            return 0

        # The prefetch doubles with each take, up to what the handlers can finish in PREFETCH_SECONDS.
        handled_in_time = concurrency * PREFETCH_SECONDS / max(self._job_seconds, 1e-6)
        prefetch = int(min(handled_in_time, 2 * self._prefetched + 1, MAX_PREFETCH))
        return max(0, concurrency + prefetch - self._held)

    def _take(self, limit: int) -> list[LeasedJob]:
        with self._bookkeeping.in_autocommit() as conn:
            jobs = self._queue.take(conn, self._worker_id, limit)

        self._counters.taken += len(jobs)
        self._jobs.add(jobs, self._now())
        self._unsubmitted.extend(jobs)

        self._more_ready = len(jobs) == limit
        self._prefetched = max(0, self._held - self._settings.concurrency)
        self._next_take = 0.0 if self._more_ready else time.monotonic() + POLL_SECONDS
        return jobs

    # -- Attempts

    def _submit(self) -> None:
        """Submit up to twice `concurrency` jobs, so that the executor does not wait for this thread."""
        concurrency = self._settings.concurrency
        room = 1 if concurrency == 1 else 2 * concurrency  # a single call runs inside `submit`
        while self._unsubmitted and len(self._submitted) < room and not self._suspect_runs():
            job = self._unsubmitted[0]
            if job.suspect and self._submitted and self._jobs.is_waiting(job):
                return
            self._start(self._unsubmitted.popleft())

    def _suspect_runs(self) -> bool:
        return len(self._submitted) == 1 and any(attempt.job.suspect for attempt in self._submitted.values())

    def _start(self, job: LeasedJob) -> None:
        route = self._routes.find(job.event.raw_type)
        if route is None:
            if self._jobs.try_take(job):
                self._defer_unknown(job)
            return
        if job.attempts >= route.max_attempts:
            if self._jobs.try_take(job):
                self._mark_dead(job, job.attempts, CrashedTooOften("its worker died each time"))
            return

        if job.suspect and self._jobs.is_waiting(job):
            # A worker died holding this job. It runs alone, so that another crash can be attributed to it.
            self._release_waiting(but=job)
        if job.suspect or (self._settings.concurrency == 1 and route.seconds > GROUP_SECONDS):
            self._flush_handled()  # or the handled jobs would wait for this one

        attempt = JobAttempt(job, route, self._worker_id)
        attempts = Attempts(
            self._new_transaction,
            self._executor,
            self._inbox_database,
            self.watchdog,
            self._settings.database.schemas,
        )
        function = partial(self._make_attempt, attempts, attempt)
        self._submitted[self._executor.submit(function, asynchronous=route.asynchronous)] = attempt

    async def _make_attempt(self, attempts: Attempts, attempt: JobAttempt, call: Call) -> None:

        async def mark_done(transaction: HandlerTransaction) -> None:
            self._jobs.end(attempt, self._now())
            # Neither an ORM's callbacks nor middleware may be notified of success before the job is done.
            observed = self._settings.orm is not None or bool(attempt.route.middleware)
            attempt.wrote = transaction.begun or observed
            if attempt.wrote:
                transaction.send_with_commit(self._queue.finish_statement(attempt.worker, attempt.job))

        if not self.renewal.is_held() or not self._jobs.try_begin(attempt, self._now()):
            return
        try:
            await attempts.make(call, attempt.route, [attempt.job.event], mark_done)
        finally:
            self._jobs.end(attempt, self._now())

    def _collect(self, timeout: float) -> None:
        """Record the outcomes of finished attempts. Errors that are fatal to the worker are re-raised."""
        fatal: BaseException | None = None
        for call in self._executor.collect(timeout):
            attempt = self._submitted.pop(call)
            error = call.error
            self._next_take = 0.0  # the next job of its key is ready
            # If the handler was never called, the job was released or the lease was lost while it waited.
            if attempt.began_at is None:
                continue

            attempt.route.note_duration(attempt.seconds)
            self._job_seconds = attempt.route.seconds

            if attempt.abandoned and isinstance(error, Exception):
                # The thread that renews the lease has already recorded this failure.
                self._note_progress()
            elif error is None:
                self._note_done(attempt)
            elif isinstance(error, Exception):
                self._record_failure(attempt, error)
            else:
                self._give_back([attempt.job])
                if not isinstance(error, HandlerCancelled):
                    fatal = error

        if fatal is not None:
            raise fatal

    # -- Outcomes

    def _note_done(self, attempt: JobAttempt) -> None:
        self._note_progress()
        if attempt.wrote:
            self._counters.done += 1
        else:
            self._jobs.add_handled(attempt.job)
            self._next_flush = min(self._next_flush, self._now() + GROUP_SECONDS)

    def _flush_handled(self) -> None:
        jobs = self._jobs.take_handled()
        self._next_flush = math.inf
        if not jobs:
            return
        done = self._write(lambda conn: self._queue.finish(OwnStatements(conn), self._worker_id, jobs))
        if done is not None:
            self._counters.done += done
            self._count_fenced(len(jobs) - done)
            self._next_take = 0.0

    def _record_failure(self, attempt: JobAttempt, error: Exception) -> None:
        """Schedule a retry of a failed job, or mark it as dead.

        This is also safe when the outcome of a COMMIT is unknown. If the transaction did commit, the job is
        already done and the update matches no row.
        """
        job = attempt.job
        if is_lost_job(error):
            self._count_fenced(1)
            return

        if isinstance(error, InboxUnusable | Stopped):  # would stop a consumer, but fails this job alone
            kind = FailureKind.EVENT
        else:
            kind = classify_attempt_or_raise(error).kind
        if kind is FailureKind.INCOMPATIBLE:
            self._defer_incompatible(job, error)
            return

        policy = FailurePolicy("dead_letter", attempt.route.max_attempts, self._settings.retry)
        decision = decide(kind, FailureHistory(job.attempts), policy, datetime.now(UTC), random.random())
        attempts = decision.history.attempts
        delay = decision.delay

        if kind in (FailureKind.OUTAGE, FailureKind.TRANSIENT):
            # The job is not at fault, so this does not use up one of its attempts.
            self._counters.transient += 1
            self._put_off = job
            self._put_off_at = self._now()
            log.warning(
                "%r: %s; trying again soon", job.event, describe(error),
                exc_info=exc_info(error), extra=log_fields(job.event),
            )  # fmt: skip
            self._give_back([job], delay)
            return

        if isinstance(error, TimeLimitExceeded):
            self._counters.timeouts += 1
        else:
            self._counters.failed += 1
        self._note_progress()

        if decision.disposition is Disposition.DEAD_LETTER:
            self._mark_dead(job, attempts, error)
            return

        log.error(
            "%r failed, attempt %d, trying again in %.1f s: %s", job.event, attempts, delay, describe(error),
            exc_info=exc_info(error), extra=log_fields(job.event, attempts),
        )  # fmt: skip
        text = stored_error(error)
        held = self._write(lambda conn: self._queue.fail(conn, self._worker_id, job, attempts, text, delay))
        if held == 0:
            self._count_fenced(1)

    def _mark_dead(self, job: LeasedJob, attempts: int, error: Exception) -> None:
        log.error(
            "dead job %r, attempt %d: %s", job.event, attempts, describe(error),
            exc_info=exc_info(error), extra=log_fields(job.event, attempts),
        )  # fmt: skip
        text = stored_error(error)
        dead = self._write(lambda conn: self._queue.mark_dead(conn, self._worker_id, job, attempts, text))
        if dead == 0:
            self._count_fenced(1)
        elif dead is not None:
            self._counters.dead += dead

    def _write(self, statement: Callable[[psycopg.Connection[Any]], int]) -> int | None:
        """Call `statement`, commit, and return the number of jobs that were updated.

        After a database error it returns None. The worker then gives up its lease and takes a new one. This
        releases its jobs for another attempt.
        """
        try:
            count = statement(self._bookkeeping.connection())
            self._bookkeeping.commit()
        except DATABASE_ERRORS as error:
            self._bookkeeping.rollback()
            self._registered_conn = None
            log.warning("could not update jobs; they stay leased until the lease expires: %s", error)
            return None
        return count

    def _defer_unknown(self, job: LeasedJob) -> None:
        """Release a job that this worker has no handler for. A worker with newer code may have one."""
        if job.event.type not in self._unknown_types:
            self._unknown_types.add(job.event.type)
            log.warning("this worker has no handler for %r; leaving such jobs to other workers", job.event)
        self._counters.unknown += 1
        self._note_progress()
        self._give_back([job], UNKNOWN_SECONDS)

    def _defer_incompatible(self, job: LeasedJob, error: Exception) -> None:
        """Leave a job that this code cannot read at the head of its queue. No attempt is counted."""
        if not job.was_incompatible:
            text = "%r waits until a release can read it; later jobs with its key wait too: %s"
            log.error(text, job.event, describe(error), extra=log_fields(job.event))
        self._note_progress()

        reason, delay = stored_error(error), recheck_seconds(self.renewal.incompatible_jobs or 0)
        self._write(
            lambda conn: self._queue.fail(
                conn, self._worker_id, job, job.attempts, reason, delay, incompatible=True
            )
        )

    def _release_waiting(self, but: LeasedJob | None = None) -> None:
        self._unsubmitted.clear()
        self._prefetched = 0
        self._give_back(self._jobs.take_waiting(but))

    def _give_back(self, jobs: Sequence[LeasedJob], delay: float = 0) -> None:
        if jobs and self._worker_id:
            given = self._write(lambda conn: self._queue.give_back(conn, self._worker_id, jobs, delay))
            self._counters.given_back += given or 0

    def _count_fenced(self, jobs: int) -> None:
        if jobs:
            log.warning("this worker lost its lease on %d jobs; their effects were rolled back", jobs)
            self._counters.fenced += jobs


def _connect_labelled(database: Database) -> psycopg.Connection[Any]:
    conn = connect(database, "outbox worker")
    try:
        conn.execute(sql.get("durable_label_session"), {"label": database.label})
    except BaseException:
        conn.close()
        raise
    return conn
