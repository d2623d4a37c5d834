"""Run the processes of a job queue: the workers, and a receiver that stores events as jobs."""

from __future__ import annotations

import os
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Any

import psycopg

from outbox_connectors.shared.service.health_port import Monitored
from outbox_connectors.shared.service.metrics import MetricReading, labelled, readings_by
from outbox_connectors.shared.text.masking import Secret
from outbox_consumers import sql
from outbox_consumers.consumer import Consumer
from outbox_consumers.durable.jobs import WorkCounters
from outbox_consumers.durable.lease import LeaseRenewal
from outbox_consumers.durable.registered_worker import RegisteredWorker, WorkerConnection
from outbox_consumers.errors import UsageError
from outbox_consumers.handlers.database import Database, outage_as_unreachable
from outbox_consumers.handlers.executor import Executor
from outbox_consumers.handlers.orm import Orm, handler_transactions
from outbox_consumers.handlers.pool import Pool
from outbox_consumers.inbox.claims import cursor_of
from outbox_consumers.loop.embedded import Embedded, Host, HostedPart, StopRequest
from outbox_consumers.maintenance import IdRetention, InboxMaintenance
from outbox_consumers.processes.fleet import (
    Address,
    Fleet,
    Role,
    can_fork,
    require_supported_process,
    run_on_threads,
    stopping_within,
    warn_of_single_worker,
)
from outbox_consumers.processes.health import ProcessState
from outbox_consumers.records.subscription import Subscription


@dataclass(frozen=True, slots=True)
class WorkerHealth:
    """The health of a worker: it is healthy while it holds its lease and is not stalled.

    `alive` and `problem` have the same meaning as for a consumer. If a handler exceeds its `timeout` by more
    than `grace` seconds, the worker is considered hung, and is neither alive nor healthy.
    """

    consumer: str
    healthy: bool
    lease_seconds_left: float
    seconds_at_work: float  # since the oldest running handler was called; 0 if none runs
    alive: bool
    problem: str | None
    stalled_seconds: float  # since the worker last made progress


class MonitoredWorker:
    """The health and metrics of one worker.

    `renewal` is a function that returns the worker's LeaseRenewal. It returns None until the worker starts.
    """

    def __init__(
        self,
        name: str,
        counters: WorkCounters,
        renewal: Callable[[], LeaseRenewal | None],
        state: ProcessState | None = None,
    ) -> None:
        self.name = name
        self._state = state or ProcessState()
        self._counters = counters
        self._renewal = renewal

    def health(self) -> WorkerHealth:
        """Report the worker as healthy while it makes progress and holds its lease."""
        renewal = self._renewal()
        left, busy = (renewal.seconds_left(), renewal.job_seconds()) if renewal is not None else (0.0, 0.0)
        stall = self._state.stall
        return WorkerHealth(
            self.name,
            healthy=left > 0 and stall.problem is None,
            lease_seconds_left=round(left, 3),
            seconds_at_work=round(busy, 3),
            alive=self._state.running and not stall.hung,
            problem=self._state.problem or stall.problem,
            stalled_seconds=round(stall.seconds, 3),
        )

    def readings(self) -> Iterator[MetricReading]:
        return labelled(self._readings(), consumer=self.name)

    def _readings(self) -> Iterator[MetricReading]:
        health, renewal = self.health(), self._renewal()
        yield from readings_by("outbox_durable_jobs", "outcome", self._counters.document())
        if renewal is not None:  # a 0 before the first count would clear their alerts on every restart
            yield MetricReading("outbox_durable_dead_jobs", renewal.dead_jobs)
            yield MetricReading("outbox_durable_incompatible_jobs", renewal.incompatible_jobs)

        yield MetricReading("outbox_durable_worker_healthy", health.healthy)
        yield MetricReading("outbox_durable_worker_stalled_seconds", health.stalled_seconds)
        yield MetricReading("outbox_durable_worker_lease_seconds_left", health.lease_seconds_left)
        yield MetricReading("outbox_durable_worker_seconds_at_work", health.seconds_at_work)


class JobApplication(ABC):
    """Base class that runs job workers and, optionally, a receiver that stores Kafka events as jobs."""

    def __init__(self, name: str, database: Database, grace: float, id_retention: IdRetention) -> None:
        self.name = name
        self.counters = WorkCounters()
        self._grace = grace
        self._database = database
        self._now: Callable[[], float] = time.monotonic
        self._stop = StopRequest()
        self._renewal: LeaseRenewal | None = None  # of the worker that runs in this process
        self._state = ProcessState()
        self._receiver: Consumer | None = None
        self._orm: Orm | None = None
        self._maintenance_without_topics = InboxMaintenance(name, {}, (), id_retention)

    def run(self, workers: int = 4, listen: Address | None = None) -> None:
        """Run worker processes until SIGTERM, SIGINT or `stop`.

        If the application has topics, one more process runs: the receiver, which stores Kafka events as jobs.
        A process that dies is restarted, and its jobs become available to other workers immediately.

        On shutdown, each worker has the application's `grace` seconds to finish its running jobs. It returns
        its other jobs to the queue.

        :param workers: The number of workers. On macOS, where forking is not safe, one worker and the
            receiver run on threads, as in `run_async`.
        :param listen: The host and port for the first worker's health and metrics. Other workers use the
            following ports, and the receiver the last one.

        Raises Unreachable, ReadOnlyDatabase, InboxUnusable or Failed if startup fails.
        """
        _check_process(workers)
        self._check()

        if not can_fork():
            warn_of_single_worker(workers)
            run_on_threads([self], self._monitored_parts(), self._grace, listen)
            return

        roles = self._prepare_fork(workers)
        with self._stop.run():
            Fleet(roles, self._grace, listen).run(self._stop)

    async def run_async(self) -> None:
        """Run one worker and the receiver on threads, until `stop` or a cancellation.

        This works like `Consumer.run_async`, except that handlers have `grace` seconds to finish after
        `stop`.
        """
        await self._embedded().run()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the application for the duration of an `async with` block. See `Consumer.running`."""
        async with self._embedded().running():
            yield

    def work(self) -> None:
        """Run one worker in this thread until SIGTERM, SIGINT or `stop`. Raises the same errors as `run`.

        If the worker is still running `grace` + 15 seconds after a signal, the process exits with code 70.
        """
        require_supported_process()
        with self._stop.run(), stopping_within(self._grace, self._stop.set), self._state.run():
            self._work(Host(self._stop.is_set))

    def receive(self) -> None:
        """Store Kafka events as jobs, in this thread, until SIGTERM, SIGINT or `stop`.

        Raises the same errors as `Consumer.run`.
        """
        if self._receiver is None:
            raise UsageError(f"{self!r} has no topics", remedy="pass kafka={...} and topics=[...]")
        self._receiver._check()
        with self._stop.run():
            self._receiver._consume_alone(self._stop)

    def stop(self) -> None:
        """Ask `run`, `work` and `receive` to stop, as `Consumer.stop` does. Safe to call from any thread."""
        self._stop.set()

    def health(self) -> WorkerHealth:
        """Report the health of the worker and the receiver in this process. See `Consumer.health`."""
        health = self._monitored().health()
        if self._receiver is None or not self._receiver._state.running:
            return health

        receiver = self._receiver.health()
        return replace(
            health,
            healthy=receiver.healthy and (health.healthy or not self._state.running),
            alive=receiver.alive and (health.alive or not self._state.running),
            problem=health.problem or receiver.problem,
            stalled_seconds=max(health.stalled_seconds, receiver.stalled_seconds),
        )

    def _read_id_window(self, requested: timedelta | None = None) -> timedelta | None:
        """Return how long the inbox must keep event ids, or None if it must keep them forever.

        The minimum is determined by the retention of the Kafka topics, because an id must outlive its record.
        Pass `requested` to keep ids longer. Raises RefusedWindow if `requested` is below the minimum. If the
        application reads no topics, the minimum is a day and the default is forever.
        """
        return self._maintenance.read_window(requested)

    def _subscription(self) -> Subscription:
        if self._receiver is None:
            raise UsageError(f"{self!r} has no topics", remedy="specify an application that reads from Kafka")
        return self._receiver._subscription()

    @property
    def dsn(self) -> Secret:
        """The connection string of the database."""
        return self._database.dsn

    @property
    def table(self) -> str:
        """The name of the inbox table."""
        return self._database.table

    @abstractmethod
    def _new_worker(self, name: str, kill: bool) -> RegisteredWorker:
        """Create a worker.

        With `kill=True`, the process exits when a handler hangs. Use this only for a worker that runs in a
        dedicated process.
        """

    @abstractmethod
    def _check(self) -> None:
        """Raise an error if workers cannot start, such as InboxUnusable for a missing table."""

    @property
    def _maintenance(self) -> InboxMaintenance:
        return self._maintenance_without_topics if self._receiver is None else self._receiver._maintenance

    def _monitored(self) -> MonitoredWorker:
        return MonitoredWorker(self.name, self.counters, lambda: self._renewal, self._state)

    @contextmanager
    def _open_connection(self) -> Iterator[psycopg.Connection[Any]]:
        with outage_as_unreachable(), closing(WorkerConnection(self._database)) as bookkeeping:
            bookkeeping.open()
            yield bookkeeping.connection()

    def _prepare_fork(self, workers: int) -> dict[str, Role]:
        """Return the role of each process, by a name for the logs."""
        worker = Role(self._run_worker, self.stop, self._monitored(), self._expire)
        roles = {f"worker-{number}": worker for number in range(1, workers + 1)}
        if self._receiver is not None:
            receive = partial(self._receiver._consume_alone, self._stop)
            roles["receiver"] = Role(lambda name: receive(), self.stop, self._receiver._monitored())

        if self._orm is not None:  # report a configuration error once, instead of in every worker
            with (
                outage_as_unreachable(),
                closing(WorkerConnection(self._database)) as own,
                closing(Executor()) as executor,
                handler_transactions(self._orm, own, Pool(own.connection, 1), executor),
            ):
                pass
            self._orm.before_fork()

        return roles

    def _monitored_parts(self) -> list[Monitored]:
        return [self._monitored(), *([] if self._receiver is None else [self._receiver._monitored()])]

    def _embedded(self) -> Embedded:
        require_supported_process()
        parts = [HostedPart(self._work, self._state)]
        if self._receiver is not None:
            parts.append(HostedPart(self._receiver._consume, self._receiver._state))
        return Embedded(self.name, parts, self._stop, self._grace)

    def _work(self, host: Host) -> None:
        self._check()
        self._run_in(host, self._new_worker(f"{socket.gethostname()}/{os.getpid()}", kill=False))

    def _run_worker(self, name: str) -> None:
        with self._state.run():
            self._run_in(Host(self._stop.is_set), self._new_worker(name, kill=True))

    def _run_in(self, host: Host, worker: RegisteredWorker) -> None:
        self._renewal = worker.renewal
        self._state.watchdog = worker.watchdog
        with self._maintenance.run_in_background(self._database):
            worker.run_in(host)

    def _expire(self, name: str) -> None:
        """Expire the lease of a dead process, so that other workers can take its jobs immediately."""
        with closing(WorkerConnection(self._database)) as bookkeeping:
            values = {"consumer": self._database.consumer, "name": name}
            cursor_of(bookkeeping.connection()).execute(sql.of(self.table)["durable_expire_lease"], values)
            bookkeeping.commit()


def retention_seconds(retention: object) -> float:
    """Return the argument `retention` in seconds. Raises UsageError unless it is a timedelta of 0 or more."""
    if not isinstance(retention, timedelta) or retention < timedelta(0):
        raise UsageError(
            f"retention={retention!r}: must be a timedelta that is not negative",
            remedy="use a value such as retention=timedelta(days=3)",
        )
    return retention.total_seconds()


def _check_process(workers: int) -> None:
    require_supported_process()
    if workers < 1:
        raise UsageError(f"workers={workers}: must be at least one")
