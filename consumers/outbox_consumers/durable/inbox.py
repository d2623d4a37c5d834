"""The durable inbox: events are stored in a table as they arrive, and handled later by workers."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any, TypeVar
from uuid import UUID

import psycopg

from outbox_connectors.record import OutboxEvent
from outbox_connectors.shared.postgres.drivers import (
    AsyncConnectionOrSession,
    ConnectionOrSession,
    Joined,
    Steps,
    join_transaction,
    join_transaction_async,
    must_be_awaited,
    run,
    run_async,
)
from outbox_consumers import sql
from outbox_consumers.consumer import Consumer
from outbox_consumers.durable.job_application import JobApplication, retention_seconds
from outbox_consumers.durable.job_trial import QueuedJobsTrial
from outbox_consumers.durable.jobs import Count, Job, JobWriter, missing, not_a_uuid, require_moment, states
from outbox_consumers.durable.lease import Lease
from outbox_consumers.durable.registered_worker import WorkerSettings
from outbox_consumers.durable.worker import JobWorker
from outbox_consumers.errors import UsageError
from outbox_consumers.event import Event, type_and_data
from outbox_consumers.failures import dead_letter
from outbox_consumers.failures.administration import DeadJob, dead_job
from outbox_consumers.failures.dead_letter import JOB, DeadLetterFilter, find
from outbox_consumers.handlers.database import Database, Dsn, locate_tables
from outbox_consumers.handlers.middleware import M
from outbox_consumers.handlers.optional_tracing import trace_handlers
from outbox_consumers.handlers.orm import check_handler, dsn_of, orm_of, pool_size_of
from outbox_consumers.handlers.retry import RetryStrategy
from outbox_consumers.handlers.routes import (
    DEFAULT_JOB_ATTEMPTS,
    AsyncHandler,
    Handler,
    PayloadVersion,
    Route,
    Routes,
    U,
    type_name,
)
from outbox_consumers.handlers.settings import Policies, Timeouts, stall_limit
from outbox_consumers.inbox import job_tables
from outbox_consumers.inbox.claims import (
    DEFAULT_TABLE,
    OnStale,
    OwnStatements,
    claim_steps,
    cursor_of,
    give_back_statement,
)
from outbox_consumers.kafka.offsets import Start
from outbox_consumers.maintenance import IdRetention
from outbox_consumers.records.record_layout import RecordLayout, foreign_layout
from outbox_consumers.trial import Result, Trial

T = TypeVar("T")
H = TypeVar("H", bound=Handler | AsyncHandler)


class DurableInbox(JobApplication):
    """A job queue in your PostgreSQL, filled from Kafka, from your own transactions, or both.

        durable = DurableInbox("billing", kafka={"bootstrap.servers": "..."}, dsn="...", topics=["orders"])

        @durable.handler("OrderPlaced", max_attempts=5, timeout=600)
        def placed(conn, event):
            pdf = render(event.data)                  # takes minutes; no transaction is open yet
            conn.execute("INSERT INTO invoice VALUES (%s, %s)", (event.key, pdf))

        durable.run(workers=4)

    Each Kafka event is deduplicated and stored as a job in one transaction. The position advances with that
    commit, so slow handlers never delay the consumer group.

    A handler's writes through `conn` take effect exactly once. They are committed in the transaction that
    marks the job as done, and only if the worker still holds the job. External effects (HTTP, mail) may be
    repeated after a crash. Include `event.id` in them so that the recipient can detect duplicates.

    Jobs with the same key are handled one at a time and in order; a failed job delays only its own key.

    :param kafka, topics: Without them, jobs come only from `put`.
    :param id_retention: Without Kafka, how long the ids given to `put` are kept, by default forever.
    :param concurrency: How many handlers each worker runs at once.
    :param lease: A worker that has not renewed its lease for this many seconds is considered dead: its
        session is terminated and its jobs become available to other workers.
    :param retention: How long finished and cancelled jobs stay in the table, for `outboxctl trace`.
    :param notify: Whether `put` notifies the workers with NOTIFY. PostgreSQL serializes commits that contain
        a NOTIFY, so on a busy database False may be better. A job then waits up to a second before a worker
        finds it.
    :param grace: Seconds for running jobs to finish on shutdown.
    :param timeouts: `Timeouts.idle` does not limit a job's transaction, because the lease already protects
        against a frozen worker.

    See `Consumer` for the other parameters. `start`, `policies`, `record` and `id_scope` apply to events from
    Kafka.
    """

    def __init__(
        self,
        name: str,
        *,
        dsn: Dsn = "",
        sessions: object = None,
        kafka: Mapping[str, Any] | None = None,
        topics: Sequence[str] = (),
        retry: RetryStrategy | None = None,
        table: str = DEFAULT_TABLE,
        id_retention: IdRetention = None,
        concurrency: int = 1,
        pool_size: int | None = None,
        batch_size: int = 1000,
        start: Start = "earliest",
        policies: Policies | None = None,
        record: RecordLayout | str = "outbox",
        id_scope: str | Mapping[str, str] | None = None,
        lease: float = 30.0,
        retention: timedelta = timedelta(0),
        notify: bool = True,
        grace: float = 30.0,
        timeouts: Timeouts | None = None,
    ) -> None:
        if not name or "\0" in name:
            raise UsageError("a durable inbox needs a name", remedy='use DurableInbox("billing", ...)')
        if lease < 1 or grace < 0:
            raise UsageError(
                f"lease={lease:g}, grace={grace:g}: "
                "lease must be at least 1 second, and grace must not be negative"
            )

        policies = policies or Policies()
        timeouts = timeouts or Timeouts()
        orm = orm_of(sessions)
        database = Database(dsn_of(dsn, orm), name, table, timeouts.lock, idle_timeout=0)
        super().__init__(name, database, grace, id_retention)

        self._orm = orm
        self._retry = retry or RetryStrategy()
        self._concurrency = concurrency
        self._pool_size = pool_size_of(pool_size, concurrency, orm)
        self._lease = lease
        self._timeouts = timeouts
        self._retention = retention_seconds(retention)
        self._stale: OnStale = "stop" if policies.stale == "dead_letter" else policies.stale
        self._layout = foreign_layout(record)

        self._routes = Routes()
        self._writer = JobWriter(name, table, notify)
        # All event types share this batch handler, so that one INSERT stores events of different types.
        self._store = Route(name, self._writer.enqueue, batch_size)

        if kafka is not None or topics:
            self._receiver = Consumer(
                name, kafka=kafka or {}, topics=topics, dsn=self.dsn, table=table, batch_size=batch_size,
                start=start, record=record, id_scope=id_scope, id_retention=id_retention, policies=policies,
                timeouts=timeouts,
            )  # fmt: skip
            self._receiver._define(self, self._routes)

    def __repr__(self) -> str:
        return f"<DurableInbox {self.name}>"

    def handler(
        self,
        event_type: str | type,
        *,
        max_attempts: int | None = None,
        timeout: float | None = None,
        version: PayloadVersion = None,
        distinct_from: Collection[str] = (),
    ) -> Callable[[H], H]:
        """Register a function `(conn, event)` as the handler for an event type or payload class.

        The outcome of a call decides what happens to the job:

        - It returns or raises `Skip`: the job is done.
        - It raises `Reject`: the job is marked as dead, which means that it is kept but not retried.
        - It raises another exception: the job is retried after the delay of the RetryStrategy.

        If a job's payload has another version or does not fit the class, the handler is not called. The job
        and the later jobs with its key wait until a release can read it, and no attempt is counted.

        :param max_attempts: After this many failures, the job is marked as dead and the next job with its key
            can run. The default is the RetryStrategy's limit, or 10 if it has none.
        :param timeout: A call that takes more seconds than this is treated as a failure. Its task or running
            statement is cancelled, and its writes are never committed. The default is `Timeouts.handler`.

        See `Consumer.handler` for the other parameters.
        """
        name = type_name(event_type)

        def register(function: H) -> H:
            check_handler(self._orm, function)
            given = self._retry.max_attempts if max_attempts is None else max_attempts
            attempts = DEFAULT_JOB_ATTEMPTS if given is None else given
            self._routes.add(
                Route(
                    name,
                    function,
                    version=version,
                    distinct_from=distinct_from,
                    max_attempts=attempts,
                    timeout=self._timeouts.handler if timeout is None else timeout,
                ),
                event_type,
            )

            if self._receiver is not None:
                self._receiver._routes.by_type[name.encode()] = self._store
            return function

        return register

    def middleware(self, function: M) -> M:
        """Register a generator function `(attempt)` that wraps each attempt. See `Consumer.middleware`."""
        self._routes.add_middleware(function)
        return function

    def ignore(self, *event_types: str | type) -> None:
        """Declare the event types that this inbox should ignore, by name or by class.

        Events of these types are skipped without a warning, regardless of the `unknown` policy. Raises
        UsageError for a type that has a handler.
        """
        self._routes.ignore(event_types)
        if self._receiver is not None:
            self._receiver.ignore(*event_types)

    def upcast(self, event_type: str | type, *, from_version: int) -> Callable[[U], U]:
        """Register a function `(data)` that converts a payload from `from_version` to the next version.

        Upcasts form a chain: a payload of version 1 passes through the upcasts from version 1, 2 and so on.
        The rows in the table are not changed.
        """
        return self._routes.upcast(event_type, from_version)

    # -- Without Kafka ---------------------------------------------------------------------------------

    def put(
        self,
        conn: ConnectionOrSession,
        type: object,
        data: Any = None,
        *,
        key: str | int | UUID = "",
        id: UUID | None = None,
        priority: int = 0,
        run_at: datetime | None = None,
        headers: Mapping[str, Any] | None = None,
        allow_autocommit: bool = False,
    ) -> bool:
        """Add a job to the queue in the caller's transaction.

        This method never commits that transaction. Workers see the job once the caller commits. If the call
        raises an exception, the `id` remains unused.

        :param conn: A connection or session on the inbox's database, as for `claim`.
        :param type: A name, or an instance of a dataclass, pydantic model or msgspec struct, which also
            supplies `data`: `put(conn, SendMail(...))`.
        :param allow_autocommit: If no transaction is open, use a separate one instead of raising UsageError.
        :return: True, or False if a job with this `id` was added before.
        :raises Stopped: For a stale `id`, unless the policy `stale` is "process" or "skip".

        See `Job` for the other parameters.
        """
        jobs = [Job(*type_and_data(type, data), _key_text(key), id, priority, run_at, headers)]
        transaction = join_transaction(conn, "put()", allow_autocommit=allow_autocommit, expect_commit=True)
        return bool(run(transaction, self._put_steps(transaction, jobs)))

    @must_be_awaited
    async def put_async(
        self,
        conn: AsyncConnectionOrSession,
        type: object,
        data: Any = None,
        *,
        key: str | int | UUID = "",
        id: UUID | None = None,
        priority: int = 0,
        run_at: datetime | None = None,
        headers: Mapping[str, Any] | None = None,
        allow_autocommit: bool = False,
    ) -> bool:
        """Asynchronous version of `put`, for an asynchronous connection or session."""
        jobs = [Job(*type_and_data(type, data), _key_text(key), id, priority, run_at, headers)]
        transaction = await join_transaction_async(
            conn, "put_async()", allow_autocommit=allow_autocommit, expect_commit=True
        )
        return bool(await run_async(transaction, self._put_steps(transaction, jobs)))

    def put_many(
        self, conn: ConnectionOrSession, jobs: Sequence[Job], *, allow_autocommit: bool = False
    ) -> int:
        """Add jobs to the queue with one statement, and return how many were new.

        :param jobs: Added in order.

        See `put` for the other parameters.
        """
        transaction = join_transaction(
            conn, "put_many()", allow_autocommit=allow_autocommit, expect_commit=True
        )
        return run(transaction, self._put_steps(transaction, jobs))

    @must_be_awaited
    async def put_many_async(
        self, conn: AsyncConnectionOrSession, jobs: Sequence[Job], *, allow_autocommit: bool = False
    ) -> int:
        """Asynchronous version of `put_many`, for an asynchronous connection or session."""
        transaction = await join_transaction_async(
            conn, "put_many_async()", allow_autocommit=allow_autocommit, expect_commit=True
        )
        return await run_async(transaction, self._put_steps(transaction, jobs))

    def cancel(self, conn: ConnectionOrSession, id: UUID, *, allow_autocommit: bool = False) -> bool:
        """Remove a job that has not started, in the caller's transaction, and return whether it was removed.

        A job is either cancelled or run, never both. The result is False if a worker has taken the job, if an
        attempt has failed, or if there is no such job. The id remains used, so a job that replaces this one
        needs another id. The later jobs with its key may have to wait until the caller's transaction ends.

        :param id: The `id` that was passed to `put`, or the id of an event from Kafka.

        See `put` for the other parameters.
        """
        transaction = join_transaction(
            conn, "cancel()", allow_autocommit=allow_autocommit, expect_commit=True
        )
        return run(transaction, self._cancel_steps(transaction, id))

    @must_be_awaited
    async def cancel_async(
        self, conn: AsyncConnectionOrSession, id: UUID, *, allow_autocommit: bool = False
    ) -> bool:
        """Asynchronous version of `cancel`, for an asynchronous connection or session."""
        transaction = await join_transaction_async(
            conn, "cancel_async()", allow_autocommit=allow_autocommit, expect_commit=True
        )
        return await run_async(transaction, self._cancel_steps(transaction, id))

    def _cancel_steps(self, transaction: Joined, job_id: object) -> Steps[bool]:
        if not isinstance(job_id, UUID):
            raise not_a_uuid(job_id)
        steps = self._writer.cancel_steps(job_id, keep=bool(self._retention))
        return _in_own_transaction(steps) if transaction.autocommit else steps

    def _put_steps(self, transaction: Joined, jobs: Sequence[Job]) -> Steps[int]:
        steps = self._add_steps(transaction, [(job, job.event()) for job in jobs])
        has_claims = any(job.id is not None for job in jobs)  # or else there is only one statement
        return _in_own_transaction(steps) if transaction.autocommit and has_claims else steps

    def _add_steps(self, transaction: Joined, jobs: Sequence[tuple[Job, Event]]) -> Steps[int]:
        named = [job.id for job, _ in jobs if job.id is not None]
        fresh: set[Any] = set((yield from claim_steps(self.name, named, self.table, self._stale)))

        unused = set(fresh)  # of several jobs with the same id, only the first is new
        new = []
        for job, event in jobs:
            if job.id is None or job.id in unused:
                unused.discard(job.id)
                new.append((job, event))

        try:
            if new:
                yield from self._writer.enqueue_steps(
                    transaction, [e for _, e in new], [job for job, _ in new]
                )
        except Exception:
            # No job was stored, so release the claimed ids in case the caller commits all the same.
            if fresh:
                with suppress(Exception):  # fails if the transaction is aborted, which releases them too
                    yield give_back_statement(self.name, self.table, fresh)
            raise
        return len(new)

    # -- Running ---------------------------------------------------------------------------------------

    def _check(self) -> None:
        if not self._routes.by_type:
            raise UsageError(f"{self!r} has no handlers", remedy='add one with @durable.handler("...")')
        with self._open_connection() as conn:
            if job_tables.missing(conn, self.table):
                raise missing(self.table, "worker")
            job_tables.require_function(conn, self.table)
            run(OwnStatements(conn), job_tables.require_trigger_steps(self.table))

    def _new_worker(self, name: str, kill: bool) -> JobWorker:
        lease = Lease(self._lease, self._grace, kill)
        settings = WorkerSettings(
            locate_tables(self._database),
            lease,
            self._retry,
            self._retention,
            self._layout,
            self._orm,
            self._concurrency,
            self._pool_size,
            stall_limit(self._timeouts),
        )
        trace_handlers(self._routes, self.name)
        return JobWorker(name, settings, self._routes, self.counters, self._now)

    def test(
        self,
        jobs: Iterable[Job | Event | OutboxEvent] | None = None,
        conn: ConnectionOrSession | None = None,
        *,
        now: datetime | None = None,
    ) -> Result:
        """Run jobs through the handlers in a test's transaction, without workers, commits or retries.

        Without `jobs`, it runs the queued jobs that are due, and each key's jobs run in the same order as in
        a worker. A job that a worker would try again stays in the queue, and the later jobs with its key are
        counted as `parked`. Jobs that the handlers add are left for the next call.

        :param jobs: Jobs or events to run instead of the queued jobs.
        :param now: Run what is due at this time, with a time zone. The handlers' clock is not changed. If
            you pass `jobs` without `now`, their `run_at` is ignored.

        See `Consumer.test` for `conn` and the result.
        """
        return self._trial(jobs is None, now).run(conn, _due_events(jobs, now))

    async def test_async(
        self,
        jobs: Iterable[Job | Event | OutboxEvent] | None = None,
        session: AsyncConnectionOrSession | None = None,
        *,
        now: datetime | None = None,
    ) -> Result:
        """Asynchronous version of `test`. Handlers run in the test's event loop.

        :param session: The test's AsyncSession.
        """
        return await self._trial(jobs is None, now).run_async(session, _due_events(jobs, now))

    def _trial(self, is_of_queue: bool, now: datetime | None) -> Trial:
        require_moment("now", now)
        if is_of_queue:
            return QueuedJobsTrial(self._routes, self.name, self.table, self._orm, self._layout, now)
        return Trial(self._routes, self.name, self.table, self._orm)

    # -- Administration --------------------------------------------------------------------------------

    def status(self, conn: psycopg.Connection[Any]) -> dict[str, Count]:
        """Count the jobs by state. Reads the whole table, so do not call it often."""
        return states(conn, self.table, self.name).get(self.name, {})

    def dead(
        self, conn: psycopg.Connection[Any], *, event_type: str | None = None, limit: int | None = None
    ) -> list[DeadJob]:
        """List dead jobs in the order in which they died.

        :param conn: A psycopg connection.
        :param event_type: Selects one type.
        :param limit: The most jobs to return.
        """
        wanted = DeadLetterFilter(consumer=self.name, event_type=event_type, limit=limit)
        return [dead_job(row, self._layout) for row in find(conn, wanted, self.table, JOB)]

    def retry(self, conn: psycopg.Connection[Any], jobs: Sequence[DeadJob]) -> int:
        """Put dead jobs back in the queue with their attempt counts reset, and return the number of jobs.

        Runs in the caller's transaction.
        """
        count = len(dead_letter.retry(conn, [job.position for job in jobs], self.table, kind=JOB))
        self._writer.notify(conn)
        return count

    def discard(self, conn: psycopg.Connection[Any], jobs: Sequence[DeadJob]) -> int:
        """Delete dead jobs in the caller's transaction and return the number deleted.

        Their ids stay in the inbox, so a redelivery is still treated as a duplicate.
        """
        return len(dead_letter.discard(conn, [job.position for job in jobs], self.table, JOB))

    def repair(self, conn: psycopg.Connection[Any]) -> int:
        """Repair the job queue after its rows were deleted or changed by hand.

        Jobs with the same key run in order, so deleting one job can leave the next one blocked forever.
        This method scans all waiting jobs and unblocks the stranded ones. Returns the number of keys
        whose jobs were unblocked.
        """
        count = cursor_of(conn).execute(
            sql.of(self.table)["durable_repair_queues"], {"consumer": self.name}, prepare=False
        )
        self._writer.notify(conn)
        return count.rowcount


def _due_events(
    jobs: Iterable[Job | Event | OutboxEvent] | None, now: datetime | None
) -> list[Event | OutboxEvent]:
    if jobs is None:
        return []
    if hasattr(jobs, "commit"):
        raise UsageError("the first argument must be a list of jobs", remedy="pass the connection by name")
    if now is not None:
        present = min(now, datetime.now(UTC))

        def joins_at(job: object) -> datetime:
            return max(present, job.run_at) if isinstance(job, Job) and job.run_at else present

        jobs = sorted((job for job in jobs if joins_at(job) <= now), key=joins_at)
    return [job.event() if isinstance(job, Job) else job for job in jobs]


def _key_text(key: str | int | UUID) -> str:
    return str(key) if isinstance(key, int | UUID) else key


def _in_own_transaction(steps: Steps[T]) -> Steps[T]:
    try:
        yield "BEGIN", {}
        result = yield from steps
    except BaseException:
        with suppress(Exception):
            yield "ROLLBACK", {}
        raise
    yield "COMMIT", {}
    return result
