"""The base class of job queue workers: registration, lease renewal and recovery from database outages."""

from __future__ import annotations

import logging
import random
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass
from typing import Any, Final

import psycopg
from psycopg import errors

from outbox_consumers import sql
from outbox_consumers.durable.jobs import WorkCounters, missing
from outbox_consumers.durable.lease import JobsInProgress, Lease, LeaseRenewal
from outbox_consumers.durable.queue import JobQueue
from outbox_consumers.errors import ReadOnlyDatabase
from outbox_consumers.handlers.orm import Orm, handler_session
from outbox_consumers.handlers.retry import TRANSIENT, RetryStrategy, is_transient
from outbox_consumers.handlers.runner import PrivateLoop
from outbox_consumers.handlers.session import ConsumerSession, Database, Status, connect
from outbox_consumers.inbox.claims import cursor_of
from outbox_consumers.loop.embedded import Host
from outbox_consumers.records.record_layout import RecordLayout

log = logging.getLogger("outbox_consumers")

POLL_SECONDS: Final = 1.0
DATABASE_ERRORS: Final = (psycopg.Error, ReadOnlyDatabase)  # the latter during a failover


class WorkerSession(ConsumerSession):
    """The PostgreSQL session of a job worker. Not thread-safe.

    A transaction begins with a handler's first statement, not before. A slow handler spends most of its time
    waiting for other systems. Keeping a transaction open during that wait would hold back vacuum and could
    trigger PostgreSQL's idle-in-transaction time-out.
    """

    def connection(self) -> psycopg.Connection[Any]:
        """Return the open connection; connect if there is none or it is broken.

        The next transaction is READ COMMITTED, whatever a handler chose for the last one. Raises
        psycopg.OperationalError while the server cannot be reached.
        """
        conn = super().connection()
        if conn.isolation_level != psycopg.IsolationLevel.READ_COMMITTED and self.status() == Status.IDLE:
            conn.isolation_level = psycopg.IsolationLevel.READ_COMMITTED
        return conn

    def begin(self) -> psycopg.Cursor[Any]:
        return cursor_of(self.connection())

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
    keep: float  # seconds for which done jobs are kept
    layout: RecordLayout | None
    orm: Orm | None = None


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
        self._session = WorkerSession(database)
        self._queue = JobQueue(database.consumer, database.table, settings.keep, settings.layout)
        self._jobs = JobsInProgress()
        self.renewal = LeaseRenewal(database, settings.lease, self._jobs, self._queue, counters, now)
        self._sql = sql.of(database.table)
        self._worker_id = self._former_id = 0  # the former id is kept until it has been unregistered
        self._registered_conn: psycopg.Connection[Any] | None = None
        self._outages = 0
        self._started: Callable[[], object] = bool

    def run_in(self, host: Host) -> None:
        self._session.runner, self._started = host.runner or self._session.runner, host.started
        self.run(host.stopping)

    def run(self, stopping: Callable[[], bool]) -> None:
        """Process jobs until `stopping` returns True, then finish the current job and release the rest.

        Raises Unreachable, ReadOnlyDatabase or InboxUnusable if startup fails. If the database becomes
        unreachable later, the worker waits for it.
        """
        with closing(self._session), ExitStack() as running:
            self._session.open()
            own_loop = isinstance(self._session.runner, PrivateLoop)
            running.enter_context(handler_session(self._settings.orm, self._session, own_loop=own_loop))
            self._ensure_registered()
            self.renewal.start()
            running.callback(self.renewal.stop)
            running.callback(self._unregister)
            self._started()
            while not stopping():
                self._work_once(stopping)

    @abstractmethod
    def _work_once(self, stopping: Callable[[], bool]) -> None:
        """Take some jobs and work on them; wait if there are none."""

    @abstractmethod
    def _finish(self) -> None:
        """Complete or release the jobs that this worker still holds."""

    def _ensure_registered(self) -> None:
        """Make sure that this worker is registered in the database and holds a lease.

        It registers again after a reconnect, and after its lease has expired.
        """
        conn = self._session.connection()
        if conn is self._registered_conn and self.renewal.is_held():
            return
        self._former_id, self._worker_id = self._worker_id or self._former_id, 0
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
            found = cursor.execute(self._sql["durable_register"], values).fetchone()
        except errors.UndefinedTable:
            raise missing(self._settings.database.table) from None
        self._session.commit()
        assert found is not None
        self._worker_id, self._former_id, self._registered_conn = found[0], 0, conn
        self.renewal.label = found[1]
        self.renewal.set_worker(self._worker_id, conn)

    def _unregister(self) -> None:
        try:
            self._finish()
            if self._worker_id:
                self.renewal.set_worker(None)
                cursor_of(self._session.connection()).execute(
                    self._sql["durable_unregister"], {"worker": self._worker_id}
                )
                self._session.commit()
        except DATABASE_ERRORS as error:
            log.warning(
                "could not release this worker's jobs; they are freed when its lease expires: %s", error
            )
            self._session.rollback()

    def _back_off_or_raise(self, error: Exception) -> None:
        self._session.rollback()
        if not is_transient(error):
            raise error
        self._outages += 1
        delay = TRANSIENT.delay(self._outages, random.random())
        log.warning("no database connection, trying again in %.1f s: %s", delay, " ".join(str(error).split()))
        self.renewal.wait(delay)
