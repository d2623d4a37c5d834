"""Run handlers inside Django's `atomic()`, on the connection of the handler's thread.

Inside `atomic()`, Django rejects `commit()` and `rollback()`, and a nested `atomic()` becomes a savepoint.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakSet

from django import db
from django.db import Error, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.connection import ConnectionDoesNotExist
from psycopg.pq import TransactionStatus as Status

from outbox_connectors.shared.postgres.drivers import UserTransaction, join_transaction
from outbox_connectors.shared.postgres.drivers.protocol import not_postgresql
from outbox_consumers.errors import TransactionEndedByHandler, UsageError
from outbox_consumers.event import Event
from outbox_consumers.handlers.executor import Executor, ThreadHasNoConnection
from outbox_consumers.handlers.orm.base import OrmTransaction, is_overridden, libpq_dsn, log_failed_callback
from outbox_consumers.handlers.orm.connection_limit import ConnectionLimit
from outbox_consumers.handlers.routes import Route
from outbox_consumers.handlers.statements import IN_A_TEST, TransactionSettings
from outbox_consumers.handlers.transaction import NewTransaction, OuterTransactionLost, no_connection

log = logging.getLogger("outbox_consumers")


def adapt(connection: Any) -> Django:
    """Adapt `django.db.connection` or one of `django.db.connections`, without reading the settings."""
    return Django(db.DEFAULT_DB_ALIAS if connection is db.connection else connection.alias)


class ThreadConnections:
    """The connections of the threads that have called handlers."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._connections: WeakSet[Any] = WeakSet()

    def add(self, connection: Any) -> None:
        with self._lock:
            self._connections.add(connection)

    def is_any_open(self) -> bool:
        with self._lock:
            opened = [connection.connection for connection in self._connections]
        return any(raw is not None and not raw.closed for raw in opened)


@dataclass
class Django:
    """One of Django's databases."""

    alias: str
    asynchronous: bool = False
    connection_per_thread: bool = True
    threads: ThreadConnections = field(default_factory=ThreadConnections)

    def dsn(self) -> str:
        connection = _connection(self.alias)
        settings = connection.get_connection_params()
        if role := connection.settings_dict["OPTIONS"].get("assume_role"):
            escaped = role.replace("\\", "\\\\").replace(" ", "\\ ")
            settings["options"] = f"{settings.get('options', '')} -c role={escaped}"
        return libpq_dsn(settings)

    def wrong_handler(self, name: str) -> UsageError:
        return _asynchronous_handler(name)

    @contextmanager
    def prepare_run(self, executor: Executor) -> Iterator[None]:
        """Check that handlers can commit, and close each thread's Django connections after the run."""
        connection = _connection(self.alias)
        if connection.in_atomic_block or not connection.settings_dict["AUTOCOMMIT"]:
            raise UsageError(
                "the consumer runs inside atomic(), or with AUTOCOMMIT off, where nothing would be committed",
                remedy="run it outside a transaction; in a test, use app.test(events)",
            )
        executor.on_thread_end = _close_connections
        try:
            yield
        finally:
            _close_connections()

    def transaction(self, settings: TransactionSettings, limit: ConnectionLimit) -> DjangoTransaction:
        return DjangoTransaction(self.alias, settings, self.threads)

    @contextmanager
    def savepoints_in(self, held: Any) -> Iterator[NewTransaction]:
        """Yield a factory of savepoints in the test's atomic() block. `held` is a connection or None."""
        if held is not None and getattr(held, "alias", None) != self.alias:
            raise UsageError(
                f"test() was given something other than Django's connection {self.alias!r}",
                remedy="call app.test(events)",
            )
        if not _connection(self.alias).in_atomic_block:
            raise UsageError(
                "test() needs an open transaction", remedy="use TestCase, or pytest-django's db fixture"
            )
        yield lambda asynchronous: DjangoTransaction(self.alias, IN_A_TEST, self.threads)

    def before_fork(self) -> None:
        opened: list[Any] = list(connections.all(initialized_only=True))
        for connection in opened:
            connection.close()
            if connection.settings_dict["OPTIONS"].get("pool"):
                connection.close_pool()


class DjangoTransaction(OrmTransaction):
    """An `atomic()` block. The driver sends BEGIN with its first statement.

    The thread's connection stays open between transactions, unless Django has a pool.
    """

    savepoint_advice = "with transaction.atomic():"

    def __init__(self, alias: str, settings: TransactionSettings, threads: ThreadConnections) -> None:
        super().__init__(settings, asynchronous=False)
        self.django_connection = connections[alias]
        self._threads = threads
        self._block: transaction.Atomic | None = None
        self._committed = False

    def verify(self) -> None:
        if self.refusal is None and self.django_connection.needs_rollback:  # a silent rollback would follow
            raise self._swallowed()
        super().verify()

    async def has_failed(self) -> bool:
        return await super().has_failed() or (self.refusal is None and self.django_connection.needs_rollback)

    def explain(self, error: BaseException) -> Exception | None:
        if self.refusal is not None and self.refusal is not error:  # Django's errors only follow from it
            return self.refusal
        return super().explain(error)

    async def close(self) -> None:
        connection = self.django_connection
        try:
            self._leave(Exception)  # rolls back, unless the commit has left the block already
        except Error as error:
            log.warning("closing the database connection: %s", error)
            connection.close()
        if self._in_test and connection.needs_rollback:
            raise OuterTransactionLost

    async def _call(self, route: Route, events: Sequence[Event]) -> None:
        """Call the handler. Set `refusal` if it leaves an atomic() block open or closes the connection.

        `verify` later raises that error, and the attempt fails.
        """
        self._enter()
        connection = self.django_connection
        self._threads.add(connection)

        try:
            with connection.execute_wrapper(self._wrap):
                await self._invoke(route, connection, events)
        finally:
            while (block := connection.atomic_blocks[-1]) is not self._block:  # our commit would end this one
                self.refusal = UsageError(
                    "a handler returned inside an atomic() block", remedy="use `with transaction.atomic():`"
                )
                block.__exit__(Exception, None, None)
            if connection.closed_in_transaction:
                self.refusal = TransactionEndedByHandler(
                    "a handler closed Django's connection, which rolls its transaction back",
                    remedy="remove close() and close_old_connections(); reconnecting is automatic",
                )
            elif not self.begun and connection.connection.info.transaction_status != Status.IDLE:
                self._raw = connection.connection  # the handler has bypassed Django's cursor, as COPY does

    def _wrap(self, execute: Callable[..., Any], statement: Any, *rest: Any) -> Any:
        """Begin the transaction and execute a handler's statement. Rejects statements such as COMMIT."""
        if hasattr(statement, "as_string"):
            self._inspect(statement.as_string(self.django_connection.connection))
        else:
            self._inspect(statement.decode(errors="replace") if isinstance(statement, bytes) else statement)
        return execute(statement, *rest)

    def _unexpected_awaitable(self) -> BaseException:
        return _asynchronous_handler("the handler")

    def _enter(self) -> None:
        """Enter the attempt's `atomic()` block if it has not been entered yet.

        Raises NoConnection if it cannot connect, which is treated as an outage. If other threads are
        connected, it raises ThreadHasNoConnection instead, and only this thread pauses.
        """
        if self._block is not None:
            return
        if self.django_connection.in_atomic_block and not self._in_test:
            raise UsageError(
                "a handler cannot be called inside an atomic() block, because it could not commit",
                remedy="remove the atomic() around a middleware's `yield`",
            )

        block = transaction.atomic(self.django_connection.alias)
        try:
            with self.stopwatch.paused():  # it may connect, or wait for Django's pool
                block.__enter__()
        except Error as error:
            if self._in_test:
                raise
            with suppress(Error):
                self.django_connection.close()
            refusal = no_connection(error)
            if self._threads.is_any_open():
                raise ThreadHasNoConnection(refusal.problem) from error
            raise refusal from error

        self._block = block
        if not self._in_test:  # runs first, to distinguish a failed callback from a failed commit
            transaction.on_commit(self._note_commit, block.using)

    def _note_commit(self) -> None:
        self._committed = True

    def _leave(self, error: type[Exception] | None) -> None:
        """Leave the attempt's `atomic()` block, if entered: commit if `error` is None, else roll back."""
        block = self._block
        self._block = None
        if block is not None:
            block.__exit__(error, None, None)

    def _connect(self) -> Any:
        self._enter()
        return self.django_connection.connection

    def _statements(self) -> UserTransaction:
        return join_transaction(self.django_connection, "a handler's transaction")

    def _run_script_by_cursor(self, statements: Sequence[str]) -> None:
        with self.django_connection.wrap_database_errors, self._raw.cursor() as cursor:
            cursor.execute(";".join(statements))

    def _has_commit_hook(self) -> bool:
        connection = self.django_connection
        return any(is_overridden(connection, BaseDatabaseWrapper, name) for name in ("commit", "_commit"))

    def _commit_in_orm(self) -> None:
        """Commit by leaving `atomic()`. Raises SwallowedDatabaseError if Django has rolled back instead.

        `_commit` may have sent COMMIT already, in which case only the callbacks remain.
        """
        try:
            self._leave(None)  # commits, and runs the callbacks of on_commit, `_note_commit` first
        except (Exception, SystemExit) as error:
            if not self._committed:
                raise
            log_failed_callback(error)

        if not (self._committed or self._in_test):
            raise self._swallowed()


def _close_connections() -> None:
    """Close the connections of this thread, as Django does after a request."""
    with suppress(Error):
        connections.close_all()


def _connection(alias: str) -> Any:
    try:
        connection = connections[alias]
    except ConnectionDoesNotExist:
        raise UsageError(f"Django has no database {alias!r}", remedy="add it to DATABASES") from None
    if connection.vendor != "postgresql":
        raise not_postgresql(connection.vendor)
    return connection


def _asynchronous_handler(name: str) -> UsageError:
    return UsageError(
        f"{name} is asynchronous, but Django has no transactions in asynchronous code",
        remedy="define the handler with `def`, and set concurrency= to handle several events at once",
    )
