"""A worker's operations on the job queue. Only `take` commits.

A worker cannot change a job that it has lost to another worker. Each job has a fencing token, a number that
grows whenever the job is taken. An update of a leased job succeeds only if the row still has the worker's id
and the token that the worker received.

States of a job:

    new        has a key, and is not yet placed in that key's queue
    waiting    behind an earlier job with the same key
    later      not due yet: a timer, or a job that waits for a retry
    ready      may be taken
    leased     taken by a worker
    done       succeeded
    dead       failed, and is not retried
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import psycopg
from psycopg.rows import dict_row
from psycopg.sql import Identifier, quote

from outbox_connectors.shared.postgres.drivers import run, sqlstate_of
from outbox_consumers.durable.jobs import LeasedJob, leased_job
from outbox_consumers.failures.dead_letter import storable
from outbox_consumers.handlers.database import require_commit
from outbox_consumers.inbox.claims import OwnStatements, Statements, cursor_of
from outbox_consumers.inbox.key_order import ACTIVATE_AT_ONCE, KeyQueues, execute_together, in_turns
from outbox_consumers.records.record_layout import RecordLayout

PURGE_AT_ONCE: Final = 1000


class JobQueue(KeyQueues):
    """The jobs of one consumer.

    Prepared statements are not used, because PostgreSQL could build a plan while the table is empty, and keep
    using that plan after the table has grown to a million rows. Only `finish_statement`, which runs for each
    job, has cached plans. It calls a function that makes the planner use indexes.
    """

    def __init__(
        self, consumer: str, table: str, retention: float, layout: RecordLayout | None = None
    ) -> None:
        super().__init__(consumer, table)
        self._layout = layout
        self._retention = retention
        self._finish = self._sql["durable_finish_keeping" if retention else "durable_finish"]
        self._finish_one = self._sql["durable_finish_one"].decode()

        schema, dot, _ = table.partition(".")
        path = quote(Identifier(schema).as_string(None)) if dot else "current_setting('search_path')"
        self._finish_one_values = {"path": path, "keep": quote(bool(retention))}

    def take(self, conn: psycopg.Connection[Any], worker: int, limit: int) -> list[LeasedJob]:
        """Lease and return up to `limit` jobs, highest priority first.

        An unregistered worker gets no jobs. Before leasing, this method sorts due timers and new jobs into
        their queues, and marks due jobs as ready. It begins and commits its own transaction, so `conn` must
        be in autocommit mode. It takes two round trips if there is nothing to sort.
        """
        preparing = self._lock_and_plan(conn, self._begin_and_read_new(conn))
        preparing.append(self._bound(conn, "durable_make_due_ready", limit=ACTIVATE_AT_ONCE))

        taking = self._bound(conn, "durable_take", worker=worker, limit=limit)
        cursor = execute_together(conn, [*preparing, taking, "COMMIT"])

        # Each statement has a result of its own. The jobs follow those of the preparing statements.
        for _ in preparing:
            cursor.nextset()
        cursor.row_factory = dict_row
        rows = cursor.fetchall()
        cursor.nextset()
        require_commit(cursor.statusmessage)

        jobs = [leased_job(row, self._layout) for row in rows]
        return sorted(jobs, key=lambda job: (-job.priority, job.position))

    def _begin_and_read_new(self, conn: psycopg.Connection[Any]) -> list[tuple[int, bytes]]:
        """Begin a transaction, let the due timers join their queues, and return the jobs to sort."""
        read_new = self._read_new_statement(conn)
        read_timers = self._bound(
            conn, "durable_read_timers", lock=self._lock_name, limit=ACTIVATE_AT_ONCE, now=None
        )
        cursor = execute_together(conn, ["BEGIN", read_timers, read_new])
        cursor.nextset()
        if turns := in_turns(cursor.fetchall()):
            joining = [self._bound(conn, "durable_join_timers", positions=turn) for turn in turns]
            cursor = execute_together(conn, [*joining, read_new])

        while cursor.nextset():
            pass
        return cursor.fetchall()

    def finish(self, transaction: Statements, worker: int, jobs: Sequence[LeasedJob]) -> int:
        """Mark jobs as done and return the number marked. Jobs this worker no longer holds are skipped."""
        ended = transaction.execute(self._finish, _fences(worker, jobs))
        run(transaction, self.advance_steps([queue for (queue,) in ended]))
        return len(ended)

    def finish_statement(self, worker: int, job: LeasedJob) -> str:
        """Return a statement that marks a job as done.

        The statement has no parameters. It fails if the worker no longer holds the job (see `is_lost_job`).
        """
        return self._finish_one % (self._finish_one_values | _fence(worker, job))

    def fail(
        self,
        conn: psycopg.Connection[Any],
        worker: int,
        job: LeasedJob,
        attempts: int,
        error: str,
        delay: float,
        *,
        incompatible: bool = False,
    ) -> bool:
        """Schedule a retry in `delay` seconds. Return False if this worker no longer holds the job."""
        failure = {"attempts": attempts, "error": storable(error, conn), "incompatible": incompatible}
        values = _fence(worker, job) | failure | {"delay": delay}
        return cursor_of(conn).execute(self._sql["durable_fail"], values).rowcount == 1

    def mark_dead(
        self, conn: psycopg.Connection[Any], worker: int, job: LeasedJob, attempts: int, error: str
    ) -> bool:
        """Mark a job as dead.

        Returns False if this worker no longer holds the job.
        """
        values = _fence(worker, job) | {"attempts": attempts, "error": storable(error, conn)}
        ended = cursor_of(conn).execute(self._sql["durable_mark_dead"], values).fetchall()
        run(OwnStatements(conn), self.advance_steps([queue for (queue,) in ended]))
        return len(ended) == 1

    def give_back(
        self, conn: psycopg.Connection[Any], worker: int, jobs: Sequence[LeasedJob], delay: float = 0
    ) -> int:
        """Release unhandled jobs so that any worker can take them after `delay` seconds.

        Returns the number released. Jobs that this worker no longer holds are skipped.
        """
        return self._run(cursor_of(conn), "durable_give_back", delay=delay, **_fences(worker, jobs)).rowcount

    def purge(self, conn: psycopg.Connection[Any]) -> int:
        if not self._retention:
            return 0
        return self._run(
            cursor_of(conn), "durable_purge", retention=self._retention, limit=PURGE_AT_ONCE
        ).rowcount


def is_lost_job(error: BaseException) -> bool:
    """Return whether `finish_statement` has failed because its worker no longer holds the job."""
    return sqlstate_of(error) == psycopg.errors.UndefinedObject.sqlstate and "outbox_job_is_lost" in str(
        error
    )


def _fences(worker: int, jobs: Sequence[LeasedJob]) -> dict[str, object]:
    return {
        "worker": worker,
        "positions": [job.position for job in jobs],
        "tokens": [job.token for job in jobs],
    }


def _fence(worker: int, job: LeasedJob) -> dict[str, object]:
    return {"worker": worker, "position": job.position, "token": job.token}
