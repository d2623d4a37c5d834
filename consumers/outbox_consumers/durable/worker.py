"""A worker that leases jobs, calls their handlers, and commits each job's writes and completion atomically.

    register --> take (lease) --> handler --wrote----------> mark as done, COMMIT
                                     |     --wrote nothing--> mark as done in a batch
                                     |raised
                                     v
                              ROLLBACK, then schedule a retry or mark as dead

The statement that marks a job as done runs in the handler's transaction and checks that this worker still
holds the job. A worker that has lost its lease therefore commits nothing, however late it resumes.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, Final

import psycopg

from outbox_consumers.durable.jobs import LeasedJob, WorkCounters
from outbox_consumers.durable.lease import RunningJob
from outbox_consumers.durable.registered_worker import (
    DATABASE_ERRORS,
    POLL_SECONDS,
    RegisteredWorker,
    WorkerSettings,
)
from outbox_consumers.event import about
from outbox_consumers.failures.classification import (
    Disposition,
    FailureKind,
    FailurePolicy,
    classify_attempt,
    decide,
)
from outbox_consumers.failures.dead_letter import FailureHistory, describe, stored_error
from outbox_consumers.failures.process_crashes import CrashedTooOften
from outbox_consumers.failures.tracebacks import exc_info
from outbox_consumers.handlers.attempt import Attempts, Superseded
from outbox_consumers.handlers.executor import Call, run_blocking
from outbox_consumers.handlers.orm import handler_transactions
from outbox_consumers.handlers.pool import Pool
from outbox_consumers.handlers.routes import Route, Routes
from outbox_consumers.handlers.transaction import HandlerTransaction
from outbox_consumers.inbox.claims import OwnStatements
from outbox_consumers.loop.embedded import Host

log = logging.getLogger("outbox_consumers")

UNKNOWN_SECONDS: Final = 30.0  # until a job without a handler becomes ready again
TAKE_SECONDS: Final = 0.5  # target duration of the jobs that are taken at once
QUICK_CALL_SECONDS: Final = 0.01  # a job that takes longer is marked as done at once, even without writes
GROUP_SECONDS: Final = 0.02  # for so long, quick jobs without writes wait to be marked as done together
MAX_TAKE: Final = 200


class JobWorker(RegisteredWorker):
    """A worker that calls the handler of one job at a time."""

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
        self._attempts: Attempts  # set when it runs
        self._handled_count = 0  # jobs without effects, handled since the last flush
        self._group_began = 0.0  # when the first job since the last flush was handled
        self._take_size = 1
        self._unknown_types: set[str] = set()

    @contextmanager
    def _prepared_for(self, host: Host) -> Iterator[None]:
        pool = Pool(self._session.connection, 1)
        with (
            closing(host.executor(1)) as executor,
            handler_transactions(self._settings.orm, self._session, pool, executor) as transactions,
        ):
            self._attempts = Attempts(transactions, executor)
            yield

    def _ensure_registered(self) -> None:
        """Also label the transactions on an ORM's connections, so that others can end them."""
        super()._ensure_registered()
        self._session.database = replace(self._session.database, label=self.renewal.label)

    def _work_once(self, stopping: Callable[[], bool]) -> None:
        try:
            self._ensure_registered()
            jobs = self._take()
        except DATABASE_ERRORS as error:
            self._back_off_or_raise(error)
            return
        self._outages = 0
        if not jobs:
            self.renewal.wait(POLL_SECONDS)
            return
        begun = self._now()
        self._jobs.add(jobs)
        while not stopping() and self.renewal.is_held() and (job := self._jobs.take_next()) is not None:
            self._handle(job)
        self._finish()
        self._adapt_take_size(len(jobs), self._now() - begun)

    def _finish(self) -> None:
        self._flush_handled()
        self._give_back(self._jobs.take_waiting())

    def _take(self) -> list[LeasedJob]:
        conn = self._session.connection()
        self._queue.sort_new(conn)
        self._queue.activate_due(conn)
        jobs = self._queue.take(conn, self._worker_id, self._take_size)
        self._session.commit()
        self._counters.taken += len(jobs)
        return jobs

    def _handle(self, job: LeasedJob) -> None:
        route = self._routes.find(job.event.raw_type)
        if route is None:
            self._defer_unknown(job)
            return
        quick = route.seconds <= QUICK_CALL_SECONDS and not job.suspect
        if not quick:
            self._flush_handled()
        if job.suspect:
            # A worker died holding this job. Run it alone, so that another crash can be attributed to it.
            self._give_back(self._jobs.take_waiting())
            self._take_size = 1
        if job.attempts >= route.max_attempts:
            self._mark_dead(job, job.attempts, CrashedTooOften("its worker died each time"))
        else:
            self._attempt(job, route)

    def _attempt(self, job: LeasedJob, route: Route) -> None:
        begun, later = self._now(), False

        async def finish(transaction: HandlerTransaction) -> None:
            nonlocal later
            self._jobs.end()
            route.note_duration(self._now() - begun)
            later = (
                not transaction.begun and route.seconds <= QUICK_CALL_SECONDS and self._settings.orm is None
            )
            if not later and not await self._queue.finish_one(transaction, self._worker_id, job):
                raise Superseded

        self._jobs.begin(RunningJob(job, begun, route.timeout, route.max_attempts))
        try:
            try:
                run_blocking(self._attempts.make(Call(), route, [job.event], finish))
            finally:
                self._jobs.end()
        except Superseded:
            self._count_fenced(1)
        except Exception as error:
            route.note_duration(self._now() - begun)
            self._record_failure(job, route, error)
        except BaseException:
            self._give_back([job])
            raise
        else:
            if later:
                self._add_handled(job)
            else:
                self._counters.done += 1

    def _flush_handled(self) -> None:
        """Mark finished jobs as done if their handlers wrote nothing to the database, then commit."""
        jobs, self._handled_count = self._jobs.take_handled(), 0
        if not jobs:
            return
        try:
            done = self._queue.finish(OwnStatements(self._session.connection()), self._worker_id, jobs)
            self._session.commit()
        except DATABASE_ERRORS as error:
            self._session.rollback()
            log.warning("could not mark %d jobs as done; they will be handled again: %s", len(jobs), error)
            self._give_back(jobs)
            return
        self._counters.done += done
        self._count_fenced(len(jobs) - done)

    def _add_handled(self, job: LeasedJob) -> None:
        now = self._now()
        if self._handled_count == 0:
            self._group_began = now
        self._handled_count += 1
        self._jobs.add_handled(job)
        if now - self._group_began > GROUP_SECONDS:
            self._flush_handled()

    def _record_failure(self, job: LeasedJob, route: Route, error: Exception) -> None:
        """Schedule a retry of a failed job, or mark it as dead.

        This is also safe when the outcome of a COMMIT is unknown. If the transaction did commit, the job is
        already done and the update matches no row.
        """
        kind = classify_attempt(error).kind
        policy = FailurePolicy("dead_letter", route.max_attempts, self._settings.retry)
        decision = decide(kind, FailureHistory(job.attempts), policy, datetime.now(UTC), random.random())
        attempts, delay = decision.history.attempts, decision.delay
        if kind in (FailureKind.OUTAGE, FailureKind.TRANSIENT):
            self._counters.transient += 1
            log.warning(
                "%r: %s; trying again soon", job.event, describe(error),
                exc_info=exc_info(error), extra=about(job.event),
            )  # fmt: skip
            self._give_back([job], delay)
            return
        self._counters.failed += 1
        if decision.disposition is Disposition.DEAD_LETTER:
            self._mark_dead(job, attempts, error)
            return
        log.error(
            "%r failed, attempt %d, trying again in %.1f s: %s", job.event, attempts, delay, describe(error),
            exc_info=exc_info(error), extra=about(job.event, attempts),
        )  # fmt: skip
        text = stored_error(error)
        if self._write(lambda conn: self._queue.fail(conn, self._worker_id, job, attempts, text, delay)) == 0:
            self._count_fenced(1)

    def _mark_dead(self, job: LeasedJob, attempts: int, error: Exception) -> None:
        log.error(
            "dead job %r, attempt %d: %s", job.event, attempts, describe(error),
            exc_info=exc_info(error), extra=about(job.event, attempts),
        )  # fmt: skip
        text = stored_error(error)
        dead = self._write(lambda conn: self._queue.mark_dead(conn, self._worker_id, job, attempts, text))
        self._counters.dead += dead or 0
        self._count_fenced(dead == 0)

    def _write(self, statement: Callable[[psycopg.Connection[Any]], int]) -> int | None:
        """Call `statement`, commit, and return its result: the number of jobs that this worker still held.

        After a database error it returns None. The worker then gives up its lease and takes a new one. This
        releases its jobs for another attempt.
        """
        try:
            count = statement(self._session.connection())
            self._session.commit()
        except DATABASE_ERRORS as error:
            self._session.rollback()
            self._registered_conn = None
            log.warning("jobs stay leased until the lease expires: %s", error)
            return None
        return count

    def _defer_unknown(self, job: LeasedJob) -> None:
        """Release a job that this worker has no handler for. A worker with newer code may have one."""
        if job.event.type not in self._unknown_types:
            self._unknown_types.add(job.event.type)
            log.warning("this worker has no handler for %r; leaving such jobs to other workers", job.event)
        self._counters.unknown += 1
        self._give_back([job], UNKNOWN_SECONDS)

    def _give_back(self, jobs: Sequence[LeasedJob], delay: float = 0) -> None:
        """Release jobs so that any worker can take them after `delay` seconds, and commit."""
        if jobs and self._worker_id:
            given = self._write(lambda conn: self._queue.give_back(conn, self._worker_id, jobs, delay))
            self._counters.given_back += given or 0

    def _count_fenced(self, jobs: int) -> None:
        if jobs:
            log.warning("this worker lost its lease on %d jobs; their effects were rolled back", jobs)
            self._counters.fenced += jobs

    def _adapt_take_size(self, jobs: int, seconds: float) -> None:
        """Adjust how many jobs the worker leases at a time, based on how long the last batch took.

        A slow batch holds jobs that idle workers could run, so the size shrinks if the batch took longer than
        TAKE_SECONDS. If a full batch was faster than that, the size doubles, up to MAX_TAKE.
        """
        if seconds > TAKE_SECONDS:
            self._take_size = max(1, int(jobs * TAKE_SECONDS / (2 * seconds)))
        elif jobs >= self._take_size:
            self._take_size = min(MAX_TAKE, self._take_size * 2)
