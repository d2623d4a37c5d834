"""Base classes and helpers shared by the ORM adapters."""

from __future__ import annotations

import logging
from abc import abstractmethod
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol, TypeVar, cast

import psycopg
from psycopg import conninfo, pq
from psycopg.pq import TransactionStatus as Status

from outbox_connectors.shared.postgres.drivers import Rows, UserTransaction
from outbox_connectors.shared.postgres.drivers.protocol import Values
from outbox_consumers.errors import UsageError
from outbox_consumers.handlers.connection import send
from outbox_consumers.handlers.executor import Executor, run_blocking
from outbox_consumers.handlers.orm.connection_limit import ConnectionLimit
from outbox_consumers.handlers.redaction import redacted
from outbox_consumers.handlers.statements import (
    IN_A_TEST,
    OPEN_GUARD,
    Script,
    StatementKind,
    TransactionSettings,
    kind_of,
)
from outbox_consumers.handlers.transaction import HandlerTransaction, NewTransaction

log = logging.getLogger("outbox_consumers")

T = TypeVar("T")


class Orm(Protocol):
    """An adapter for the ORM object that the application passes as `sessions`."""

    asynchronous: bool
    connection_per_thread: bool  # so that a ConnectionLimit cannot apply

    def dsn(self) -> str:
        """Return a libpq connection string for the same database."""

    def wrong_handler(self, name: str) -> UsageError:
        """Return the error for an asynchronous handler with synchronous sessions, or vice versa."""

    def prepare_run(self, executor: Executor) -> AbstractContextManager[None]:
        """Return a context manager that checks the ORM's settings and wraps a consumer or worker run.

        It may close this thread's Django connections, or the connections of an asynchronous engine.
        """

    def transaction(self, settings: TransactionSettings, limit: ConnectionLimit) -> HandlerTransaction:
        """Return a transaction for this thread or task. It does not connect yet."""

    def savepoints_in(self, held: Any) -> AbstractContextManager[NewTransaction]:
        """Provide transactions that are savepoints in the open transaction of a test."""

    def before_fork(self) -> None:
        """Release the connections that a child process must not inherit."""


def libpq_dsn(settings: Mapping[str, object]) -> str:
    """Build a connection string from a driver's settings, omitting any that libpq does not support."""
    known = {option.keyword.decode() for option in pq.Conninfo.get_defaults()}
    chosen = {
        name: ",".join(map(str, value)) if isinstance(value, list | tuple) else str(value)
        for name, value in settings.items()
        if name in known and value not in (None, "")
    }
    return conninfo.make_conninfo(str(settings.get("dsn") or ""), **chosen)


class OrmTransaction(HandlerTransaction):
    """A transaction on an ORM's connection. With the settings IN_A_TEST, it is a savepoint."""

    def __init__(self, settings: TransactionSettings, *, asynchronous: bool) -> None:
        super().__init__(settings, asynchronous=asynchronous)
        self._in_test = settings is IN_A_TEST
        self._raw: Any = None  # the driver's connection, once the transaction has begun
        self._guarded = False

    @property
    def begun(self) -> bool:
        return self._raw is not None

    @property
    def guarded(self) -> bool:
        return self._guarded

    def held_connection(self) -> object:
        return self._raw

    async def _send(self, statements: Sequence[str]) -> None:
        await self._run_io(lambda: self._run_script(statements))

    async def _execute(self, statement: str | bytes, values: Values, *, prepare: bool) -> Rows:
        def work() -> Rows:
            self._begin()
            return self._statements().execute(statement, values)

        return await self._run_io(work)

    async def _commit(self, first: Script) -> None:
        """Execute the statements `first`, and commit through the ORM.

        The ORM hides the server's response to COMMIT, but `first` fails if the transaction is aborted. If the
        ORM's commit runs no application code, COMMIT is sent together with `first` to save a round trip.
        """

        def work() -> None:
            self._begin()
            self._commit_after(first)

        await self._run_io(work)

    def _commit_after(self, first: Script) -> None:
        self._run_script([*first, "COMMIT"] if self._may_commit_first() else first)
        self._commit_in_orm()

    async def _commit_nothing(self) -> None:
        await self._run_io(self._commit_in_orm)

    def _may_commit_first(self) -> bool:
        """Return whether COMMIT may be sent before the ORM commits.

        This requires psycopg, because other drivers would send a second COMMIT.
        """
        base = psycopg.AsyncConnection if self.asynchronous else psycopg.Connection
        if self._in_test or not isinstance(self._raw, base):
            return False
        return not (is_overridden(self._raw, base, "commit") or self._has_commit_hook())

    def _begin(self) -> None:
        """Connect, begin the transaction and declare its guard cursor, if not already done.

        Connecting may wait for the ORM's pool. Raises an error if the transaction cannot continue.
        """
        if self.refusal is not None:
            raise self.refusal
        if not self._guarded:
            self._raw = self._connect()
            self._guarded = True
            self._open((*self._settings.opening, OPEN_GUARD))
        elif self._status() == Status.IDLE:
            raise self.ended_by_handler()
        self._note_activity()

    def _open(self, statements: tuple[str, ...]) -> None:
        """Execute the first statements of the transaction."""
        self._run_script(statements)

    def _sends_by_libpq(self) -> bool:
        raw = self._raw
        return isinstance(raw, psycopg.BaseConnection) and not (raw.isolation_level or raw.read_only)

    def _run_script(self, statements: Script) -> None:
        """Execute statements directly on the driver's connection, bypassing the ORM."""
        if not self._sends_by_libpq():
            self._run_script_by_cursor(cast("Sequence[str]", statements))
            return

        # psycopg would send BEGIN separately, and its cursor's overhead exceeds these statements' run time.
        begin = ["BEGIN"] if self._status() == Status.IDLE else []
        self._complete(send(self._raw.pgconn, [*begin, *statements], asynchronous=self.asynchronous))

    def _inspect(self, statement: str) -> None:
        """Check a handler's statement, and begin the transaction if necessary.

        A statement that would end the transaction or make it read only raises an error. The attempt then
        fails, even if the handler catches the error.
        """
        if kind_of(statement) is StatementKind.REFUSED:
            raise self.ended_by_handler()
        self._begin()

    def _status(self) -> Status:
        # psycopg 3 has `pgconn`, and psycopg2 has `info`. What remains is asyncpg.
        if (libpq := getattr(self._raw, "pgconn", None) or getattr(self._raw, "info", None)) is not None:
            return Status.UNKNOWN if self._raw.closed else Status(libpq.transaction_status)
        if self._raw.is_closed():
            return Status.UNKNOWN
        return Status.INTRANS if self._raw.is_in_transaction() else Status.IDLE

    async def _run_io(self, work: Callable[[], T]) -> T:
        """Run `work` in a context that allows database I/O. The methods below require that context."""
        return work()

    def _complete(self, coroutine: Coroutine[Any, Any, object]) -> object:
        return run_blocking(coroutine)

    @abstractmethod
    def _connect(self) -> Any:
        """Acquire a connection whose next statement runs in a transaction. Return the driver's connection."""

    @abstractmethod
    def _statements(self) -> UserTransaction:
        """Return the adapter that executes our statements."""

    @abstractmethod
    def _run_script_by_cursor(self, statements: Sequence[str]) -> None:
        """A driver-independent version of `_run_script`."""

    @abstractmethod
    def _has_commit_hook(self) -> bool:
        """Return whether `_commit_in_orm` runs code of the application before it commits."""

    @abstractmethod
    def _commit_in_orm(self) -> None:
        """Commit, and run the application's callbacks, logging their errors with `log_failed_callback`."""


def is_overridden(instance: object, base: type, method: str) -> bool:
    """Return whether `instance` overrides the given method of `base`."""
    return getattr(getattr(instance, method), "__func__", None) is not getattr(base, method)


def log_failed_callback(error: BaseException) -> None:
    """Log an exception raised by a callback. The event is already committed and is not affected."""
    text = "a callback failed after its event was committed; the callback will not be retried"
    log.error(text, exc_info=redacted(error))
