"""A worker's operations on the job queue. No method commits.

A worker cannot change a job that it has lost to another worker. Each job has a fencing token, a number that
grows whenever the job is taken. An update of a leased job succeeds only if the row still has the worker's id
and the token that the worker received.

States of a job:

    new        has a key, and is not yet placed in that key's queue
    waiting    behind an earlier job with the same key
    later      not due yet
    ready      may be taken
    leased     taken by a worker
    done       succeeded
    dead       failed, and is not retried
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, Final

import psycopg
from psycopg.rows import dict_row

from outbox_connectors.shared.clients.drivers import run
from outbox_consumers.durable.jobs import LeasedJob, leased_job
from outbox_consumers.failures.dead_letter import storable
from outbox_consumers.handlers.transaction import HandlerTransaction
from outbox_consumers.inbox.claims import OwnStatements, Statements, cursor_of
from outbox_consumers.inbox.key_order import KeyQueues
from outbox_consumers.records.record_layout import RecordLayout

PURGE_AT_ONCE: Final = 1000
PLAN_SECONDS: Final = 1.0


class JobQueue(KeyQueues):
    """The jobs of one consumer.

    PostgreSQL could plan a prepared statement while the table is empty, and keep using that plan after the
    table has grown to a million rows. So only the statements that end a single job are prepared, and `take`
    discards the plans of its session every PLAN_SECONDS.
    """

    def __init__(self, consumer: str, table: str, keep: float, layout: RecordLayout | None = None) -> None:
        super().__init__(consumer, table)
        self._layout = layout
        self._keep = keep
        self._finish = self._sql["durable_finish_keeping" if keep else "durable_finish"]
        self._finish_one = self._sql["durable_finish_one_keeping" if keep else "durable_finish_one"]
        self._plans_until = 0.0

    def take(self, conn: psycopg.Connection[Any], worker: int, limit: int) -> list[LeasedJob]:
        """Lease and return up to `limit` jobs, highest priority first. An unregistered worker gets none."""
        cursor = psycopg.Cursor(conn, row_factory=dict_row)
        self._run(cursor, "durable_take", worker=worker, limit=limit)
        jobs = [leased_job(found, self._layout) for found in cursor.fetchall()]
        if jobs and conn.prepare_threshold is not None and time.monotonic() >= self._plans_until:
            cursor.execute(self._sql["durable_discard_plans"], prepare=False)
            self._plans_until = time.monotonic() + PLAN_SECONDS
        return sorted(jobs, key=lambda job: (-job.priority, job.position))

    def finish(self, transaction: Statements, worker: int, jobs: Sequence[LeasedJob]) -> int:
        """Mark jobs as done and return the number marked. Jobs this worker no longer holds are skipped."""
        ended = transaction.execute(self._finish, _fences(worker, jobs))
        run(transaction, self.advancing([queue for (queue,) in ended]))
        return len(ended)

    async def finish_one(self, transaction: HandlerTransaction, worker: int, job: LeasedJob) -> bool:
        """Mark a job as done in its handler's transaction. Returns False if this worker has lost it."""
        ended = await transaction.execute(self._finish_one, _fence(worker, job), prepare=True)
        if ended and (queue := ended[0][0]) is not None:
            values = {"consumer": self._consumer, "queue": queue}
            await transaction.execute(self._sql["durable_advance_one"], values, prepare=True)
        return bool(ended)

    def fail(
        self,
        conn: psycopg.Connection[Any],
        worker: int,
        job: LeasedJob,
        attempts: int,
        error: str,
        delay: float,
    ) -> bool:
        """Schedule a retry in `delay` seconds. Return False if this worker no longer holds the job."""
        values = _fence(worker, job) | {"attempts": attempts, "error": storable(error, conn), "delay": delay}
        return cursor_of(conn).execute(self._sql["durable_fail"], values).rowcount == 1

    def mark_dead(
        self, conn: psycopg.Connection[Any], worker: int, job: LeasedJob, attempts: int, error: str
    ) -> bool:
        """Mark a job as dead.

        Returns False if this worker no longer holds the job.
        """
        values = _fence(worker, job) | {"attempts": attempts, "error": storable(error, conn)}
        ended = cursor_of(conn).execute(self._sql["durable_mark_dead"], values).fetchall()
        run(OwnStatements(conn), self.advancing([queue for (queue,) in ended]))
        return len(ended) == 1

    def give_back(
        self, conn: psycopg.Connection[Any], worker: int, jobs: Sequence[LeasedJob], delay: float = 0
    ) -> int:
        """Release unhandled jobs so that any worker can take them after `delay` seconds.

        Returns the number released. Jobs that this worker no longer holds are skipped.
        """
        return self._run(cursor_of(conn), "durable_give_back", delay=delay, **_fences(worker, jobs)).rowcount

    def purge(self, conn: psycopg.Connection[Any]) -> int:
        if not self._keep:
            return 0
        return self._run(cursor_of(conn), "durable_purge", keep=self._keep, limit=PURGE_AT_ONCE).rowcount


def _fences(worker: int, jobs: Sequence[LeasedJob]) -> dict[str, object]:
    return {
        "worker": worker,
        "positions": [job.position for job in jobs],
        "tokens": [job.token for job in jobs],
    }


def _fence(worker: int, job: LeasedJob) -> dict[str, object]:
    return {"worker": worker, "position": job.position, "token": job.token}
