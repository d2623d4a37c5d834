"""A worker that leases jobs, calls their handlers, and commits each job's writes and completion atomically.

    register --> take (lease) --> handler --wrote----------> mark as done, COMMIT
                                     |     --wrote nothing--> mark as done in a batch
                                     |raised
                                     v
                              ROLLBACK, then schedule a retry or mark as dead

Quick handlers registered with `together=True` share a transaction. If it fails, each handler is called again
in its own transaction.

The statement that marks a job as done runs in the handler's transaction and checks that this worker still
holds the job. A worker that has lost its lease therefore commits nothing, however late it resumes.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Sequence
from dataclasses import replace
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
from outbox_consumers.errors import Reject
from outbox_consumers.event import about
from outbox_consumers.failures.dead_letter import describe, stored_error
from outbox_consumers.failures.process_crashes import CrashedTooOften
from outbox_consumers.failures.tracebacks import exc_info
from outbox_consumers.handlers.retry import TRANSIENT, is_transient
from outbox_consumers.handlers.routes import Route, Routes
from outbox_consumers.handlers.transaction import HandlerTransaction
from outbox_consumers.inbox.claims import OwnStatements

log = logging.getLogger("outbox_consumers")

UNKNOWN_SECONDS: Final = 30.0  # until a job without a handler becomes ready again
TAKE_SECONDS: Final = 0.5  # target duration of the jobs that are taken at once
QUICK_CALL_SECONDS: Final = 0.01  # a handler that takes longer gets a transaction of its own
GROUP_SECONDS: Final = 0.02  # maximum duration of a transaction that quick handlers share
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
        self._group: list[LeasedJob] = []  # handled in the open, shared transaction
        self._shared: HandlerTransaction | None = None
        self._handled_count = 0  # jobs without effects, handled since the last flush
        self._group_began = 0.0  # when the first job since the last flush was handled
        self._take_size = 1
        self._unknown_types: set[str] = set()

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
        self._flush_group()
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
            self._flush_group()
            self._defer_unknown(job)
            return
        quick = route.seconds <= QUICK_CALL_SECONDS and not job.suspect
        if not (quick and route.together):
            self._flush_group()
        if not quick:
            self._flush_handled()
        if job.suspect:
            # A worker died holding this job. Run it alone, so that another crash can be attributed to it.
            self._give_back(self._jobs.take_waiting())
            self._take_size = 1
        if job.attempts >= route.max_attempts:
            self._flush_group()
            self._mark_dead(job, job.attempts, CrashedTooOften("its worker died each time"))
        elif quick and route.together:
            self._handle_together(job, route)
        else:
            self._handle_alone(job, route)

    def _transaction(self, *, shared: bool = False) -> HandlerTransaction:
        """Return a transaction for handlers. On an ORM's connection, its label lets others end it."""
        own, orm = self._session, self._settings.orm
        if orm is None:
            return own.transaction(shared=shared)
        labelled = replace(own.database, label=self.renewal.label)
        return orm.session(labelled, own.runner).transaction(shared=shared)

    def _call_handler(self, transaction: HandlerTransaction, job: LeasedJob, route: Route) -> None:
        begun = self._now()
        self._jobs.begin(RunningJob(job, begun, route.timeout, route.max_attempts))
        try:
            transaction.call(route, [job.event])
        finally:
            self._jobs.end()
            route.note_duration(self._now() - begun)

    def _handle_together(self, job: LeasedJob, route: Route) -> None:
        """Run the job's handler in a transaction that is shared with other jobs.

        If the handler fails, the shared transaction is rolled back. Each of its jobs is then run again in a
        separate transaction.
        """
        self._flush_handled()
        self._group.append(job)
        try:
            if self._shared is None:
                self._group_began = self._now()
                self._shared = self._transaction(shared=True)
            self._call_handler(self._shared, job, route)
        except Exception as error:
            log.info("%r failed in a shared transaction: %s", job.event, describe(error))
            self._redo_alone()
        except BaseException:
            self._give_back(self._roll_back_group())
            raise
        else:
            if self._shared.stateful or self._now() - self._group_began > GROUP_SECONDS:
                self._flush_group()

    def _flush_group(self) -> None:
        """Mark the current group of jobs as done, and commit the transaction that they share.

        If marking or committing fails, each job is run again in its own transaction.
        """
        if self._shared is None:
            return
        written = self._shared.begun
        try:
            done = self._queue.finish(self._shared, self._worker_id, self._group)
            if done == len(self._group) or not written:
                self._shared.commit()
                self._shared, self._group, jobs = None, [], self._group
                self._counters.done += done
                self._count_fenced(len(jobs) - done)
                return
        except Exception as error:
            log.info(
                "could not mark %d jobs as done in one transaction: %s", len(self._group), describe(error)
            )
        self._redo_alone()

    def _flush_handled(self) -> None:
        """Mark finished jobs as done if their handlers wrote nothing to the database, then commit.

        Do not call this method while the `together=True` transaction has uncommitted writes, because they
        would be committed too.
        """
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

    def _redo_alone(self) -> None:
        """Roll back the transaction that several jobs share, and handle each job again in a separate one.

        If the connection broke during COMMIT, the shared transaction may have been committed after all.
        Handling the jobs again is still safe: the worker finds each job already done, and rolls back the
        repeated writes.
        """
        jobs = self._roll_back_group()
        for at, job in enumerate(jobs):
            route = self._routes.find(job.event.raw_type)
            if route is None or not self.renewal.is_held():
                self._give_back(jobs[at:])
                return
            self._handle_alone(job, route)

    def _roll_back_group(self) -> list[LeasedJob]:
        if self._shared is not None:
            self._shared.rollback()
        self._shared, self._group, jobs = None, [], self._group
        return jobs

    def _handle_alone(self, job: LeasedJob, route: Route) -> None:
        """Call a handler in a transaction of its own, so that an error affects no other job."""
        try:
            transaction = self._transaction()
            try:
                self._call_handler(transaction, job, route)
                later = not transaction.begun and route.seconds <= QUICK_CALL_SECONDS
                if not later and self._queue.finish(transaction, self._worker_id, [job], prepare=True):
                    transaction.commit()
                    self._counters.done += 1
                    return
            finally:
                transaction.rollback()
            self._add_handled(job) if later else self._count_fenced(1)
        except Exception as error:
            self._session.rollback()
            self._record_failure(job, route, error)
        except BaseException:
            self._session.rollback()
            self._give_back([job])
            raise

    def _record_failure(self, job: LeasedJob, route: Route, error: Exception) -> None:
        """Schedule a retry of a failed job, or mark it as dead.

        This is also safe when the outcome of a COMMIT is unknown. If the transaction did commit, the job is
        already done and the update matches no row.
        """
        if is_transient(error, connected=self._session.usable()):
            self._counters.transient += 1
            log.warning(
                "%r: %s; trying again soon", job.event, describe(error),
                exc_info=exc_info(error), extra=about(job.event),
            )  # fmt: skip
            self._give_back([job], TRANSIENT.delay(1, random.random()))
            return
        self._counters.failed += 1
        attempts = job.attempts + 1
        if isinstance(error, Reject) or attempts >= route.max_attempts:
            self._mark_dead(job, attempts, error)
            return
        delay = self._settings.retry.delay(attempts, random.random())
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
        """Release jobs so that any worker can take them after `delay` seconds, and commit.

        Do not call this while `together=True` handlers have uncommitted writes: it would commit them too.
        """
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
