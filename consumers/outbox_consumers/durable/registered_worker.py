"""The base class of job queue workers: registration, lease renewal and recovery from database outages."""

from __future__ import annotations

import logging
import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any, Final

import psycopg
from psycopg import errors

from outbox_consumers import sql
from outbox_consumers.durable.jobs import WorkCounters, missing
from outbox_consumers.durable.lease import JobsInProgress, Lease, LeaseRenewal
from outbox_consumers.durable.queue import JobQueue
from outbox_consumers.errors import ReadOnlyDatabase
from outbox_consumers.handlers.database import (
    BookkeepingConnection,
    Database,
    connect,
    explaining_vanished_tables,
    outage_as_unreachable,
)
from outbox_consumers.handlers.orm import Orm
from outbox_consumers.handlers.retry import TRANSIENT, RetryStrategy, is_transient
from outbox_consumers.handlers.watchdog import Backlog, Watchdog
from outbox_consumers.inbox.claims import cursor_of
from outbox_consumers.loop.embedded import Host
from outbox_consumers.records.record_layout import RecordLayout

log = logging.getLogger("outbox_consumers")

POLL_SECONDS: Final = 1.0
DATABASE_ERRORS: Final = (psycopg.Error, ReadOnlyDatabase)  # the latter during a failover


class WorkerConnection(BookkeepingConnection):
    """The session on which a worker leases and completes jobs. Its first statement begins a transaction."""

    @contextmanager
    def in_autocommit(self) -> Iterator[psycopg.Connection[Any]]:
        """Switch to autocommit, so that the block can send BEGIN together with other statements.

        If the block leaves a transaction open, it is rolled back.
        """
        conn = self.connection()
        conn.autocommit = True
        try:
            yield conn
        finally:
            self.rollback()
            if self.usable():
                conn.autocommit = False

    def _connect(self) -> psycopg.Connection[Any]:
        conn = connect(self.database, "outbox worker")
        conn.autocommit = False
        return conn


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    """The settings that all workers of one durable inbox share."""

    database: Database
    lease: Lease
    retry: RetryStrategy
    retention: float  # seconds for which done jobs are kept
    layout: RecordLayout | None
    orm: Orm | None = None
    concurrency: int = 1
    pool_size: int = 1
    stall_limit: float = 300.0  # seconds


class RegisteredWorker(ABC):
    """Base class for a worker that runs in the calling thread while a second thread renews its lease."""

    def __init__(
        self, name: str, settings: WorkerSettings, counters: WorkCounters, now: Callable[[], float]
    ) -> None:
        database = settings.database
        self._name = name
        self._settings = settings
        self._counters = counters
        self._now = now

        self._bookkeeping = WorkerConnection(database)
        self._queue = JobQueue(database.consumer, database.table, settings.retention, settings.layout)
        self._jobs = JobsInProgress()
        self.watchdog = Watchdog(settings.stall_limit, leased=True, grace=settings.lease.grace)
        self.renewal = LeaseRenewal(
            database, settings.lease, self._jobs, self._queue, counters, self.watchdog, now
        )

        self._sql = sql.of(database.table)
        self._worker_id = self._former_id = 0  # the former id is kept until it has been unregistered
        self._registered_conn: psycopg.Connection[Any] | None = None
        self._outages = 0
        self._progress = 0  # incremented when a job finishes, or when a poll finds no ready job

    def run(self, stopping: Callable[[], bool]) -> None:
        self.run_in(Host(stopping))

    def run_in(self, host: Host) -> None:
        """Process jobs until the host is stopping, then finish the current job and release the rest.

        Raises Unreachable, ReadOnlyDatabase or InboxUnusable if startup fails. If the database becomes
        unreachable later, the worker waits for it.
        """
        with outage_as_unreachable(), closing(self._bookkeeping), ExitStack() as running:
            self._bookkeeping.open()
            running.enter_context(self._prepare_run(host))
            self._ensure_registered()

            running.enter_context(explaining_vanished_tables())
            running.enter_context(
                self.watchdog.run_in_background(
                    self._settings.database,
                    self._backlog,
                    lambda: [self._bookkeeping.current, self.renewal.conn],
                )
            )

            self.renewal.start()
            running.callback(self.renewal.stop)
            running.callback(self._unregister)

            host.started()
            while not host.stopping():
                self._work_once(host.stopping)

    def _backlog(self) -> Backlog:
        return Backlog(self._progress, waiting=True, unstarted=not self._outages)

    def _prepare_run(self, host: Host) -> AbstractContextManager[object]:
        """Return a context manager that sets up the resources that the handlers need during the run."""
        return nullcontext()

    @abstractmethod
    def _work_once(self, stopping: Callable[[], bool]) -> None:
        """Lease and process some jobs, or wait if none are available."""

    @abstractmethod
    def _finish(self) -> None:
        """Complete or release the jobs that this worker still holds."""

    def _on_registered(self) -> None:
        """Called after each registration, once `renewal.label` is set."""
        return

    def _is_registered(self) -> bool:
        conn = self._registered_conn
        return conn is not None and not conn.closed and self.renewal.is_held()

    def _ensure_registered(self) -> None:
        """Make sure that this worker is registered in the database and holds a lease.

        It registers again after a reconnect, and after its lease has expired.
        """
        if self._is_registered():
            return

        conn = self._bookkeeping.connection()
        # Give up the old registration first. Its id is kept until the commit below, so that a failed attempt
        # can be repeated.
        self._former_id = self._worker_id or self._former_id
        self._worker_id = 0
        self.renewal.set_worker(None)

        values = {
            "consumer": self._settings.database.consumer,
            "name": self._name,
            "lease": self._settings.lease.seconds,
        }
        cursor = cursor_of(conn)
        try:
            if self._former_id:
                cursor.execute(self._sql["durable_unregister"], {"worker": self._former_id})
            row = cursor.execute(self._sql["durable_register"], values).fetchone()
            self._queue.recheck_incompatible(conn)
        except errors.UndefinedTable:
            raise missing(self._settings.database.table) from None
        self._bookkeeping.commit()

        assert row is not None
        self._worker_id = row[0]
        self._former_id = 0
        self._registered_conn = conn
        self.renewal.label = row[1]
        self.renewal.set_worker(self._worker_id)
        self._on_registered()

    def _unregister(self) -> None:
        try:
            self._finish()
            if self._worker_id:
                self.renewal.set_worker(None)
                cursor_of(self._bookkeeping.connection()).execute(
                    self._sql["durable_unregister"], {"worker": self._worker_id}
                )
                self._bookkeeping.commit()
        except DATABASE_ERRORS as error:
            log.warning(
                "could not release this worker's jobs; they are freed when its lease expires: %s", error
            )
            self._bookkeeping.rollback()

    def _back_off_or_raise(self, error: Exception) -> None:
        self._bookkeeping.rollback()
        if not is_transient(error):
            raise error
        self._outages += 1
        delay = TRANSIENT.delay(self._outages, random.random())
        log.warning("no database connection, trying again in %.1f s: %s", delay, " ".join(str(error).split()))
        self.renewal.wait(delay)
