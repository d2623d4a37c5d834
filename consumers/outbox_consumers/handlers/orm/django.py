"""Handlers inside Django's `atomic()`, on the connection of their thread.

Django itself refuses `commit()` and `rollback()` there, and makes a savepoint of an inner `atomic()`.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from django.db import Error, connections, transaction
from django.utils.connection import ConnectionDoesNotExist

from outbox_connectors.shared.clients.drivers import UserTransaction, transaction_of
from outbox_connectors.shared.clients.drivers.protocol import not_postgresql
from outbox_consumers.errors import UsageError
from outbox_consumers.handlers.orm.transaction import OrmTransaction, Status, libpq_dsn, no_connection
from outbox_consumers.handlers.other_connections import HOLDS_TRANSACTION
from outbox_consumers.handlers.runner import Runner
from outbox_consumers.handlers.session import Database

log = logging.getLogger("outbox_consumers")


def adapt(connection: Any) -> Django:
    """Adapt `django.db.connection` or one of `django.db.connections`, without reading the settings."""
    return Django(vars(connection).get("_alias") or connection.alias)


@dataclass
class Django:
    """One of Django's databases."""

    alias: str
    asynchronous: bool = False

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
    def used(self, private: Runner | None) -> Iterator[None]:
        connection = _connection(self.alias)
        if connection.in_atomic_block or not connection.settings_dict["AUTOCOMMIT"]:
            raise UsageError(
                "the consumer runs inside atomic(), or with AUTOCOMMIT off, where nothing would be committed",
                remedy="run it outside a transaction; in a test, use app.test(events)",
            )
        yield

    def session(self, database: Database, runner: Runner) -> DjangoSession:
        return DjangoSession(self.alias, database)

    def test_session(self, held: Any, runner: Runner) -> DjangoSession:
        if held is not None and getattr(held, "alias", None) != self.alias:
            raise UsageError(
                f"test() was given something other than Django's connection {self.alias!r}",
                remedy="write app.test(events)",
            )
        if not _connection(self.alias).in_atomic_block:
            raise UsageError(
                "test() needs an open transaction", remedy="use TestCase, or pytest-django's fixture db"
            )
        return DjangoSession(self.alias, None)

    def before_fork(self) -> None:
        opened: list[Any] = list(connections.all(initialized_only=True))
        for connection in opened:
            connection.close()
            if _pooled(connection):
                connection.close_pool()


@dataclass
class DjangoSession:
    """The connection of one thread. It stays open between transactions, unless Django has a pool."""

    alias: str
    database: Database | None

    def transaction(self, *, shared: bool = False) -> AtomicTransaction:
        return AtomicTransaction(self.alias, self.database, shared=shared)

    def close(self) -> None:
        if self.database is not None:
            with suppress(Error):
                connections.close_all()  # of this thread, as Django does after a request


class AtomicTransaction(OrmTransaction):
    """An `atomic()` block. The driver sends BEGIN with its first statement."""

    savepoint_advice = "with transaction.atomic():"

    def __init__(self, alias: str, database: Database | None, *, shared: bool) -> None:
        super().__init__(database, shared=shared)
        self.django_alias = alias
        self._connection: Any = connections[alias]
        self._block: transaction.Atomic | None = None
        self._registered: list[Any] = []  # with on_commit(), by the last handler

    def _enter(self) -> None:
        if self._block is not None:
            return
        connection = self._connection
        # A test's savepoint is our own, but Django has to know that `durable=True` cannot be kept.
        block = transaction.atomic(self.django_alias, savepoint=False)
        try:
            block.__enter__()
        except Error as error:
            with suppress(Error):
                connection.close()
            raise no_connection(error) from error
        self._block = block
        setattr(connection, HOLDS_TRANSACTION, True)

    def _connect(self) -> Any:
        self._enter()
        return self._connection.connection

    def _statements(self) -> UserTransaction:
        return transaction_of(self._connection, "a handler's transaction")

    def _script(self, text: str) -> None:
        with self._connection.wrap_database_errors, self._raw.cursor() as cursor:
            cursor.execute(text)

    @contextmanager
    def _calling(self) -> Iterator[object]:
        self._enter()
        connection = self._connection
        before = len(connection.run_on_commit)
        connection.close = lambda: None  # code outside requests often calls close_old_connections()
        try:
            with connection.execute_wrapper(self._wrap):
                yield connection
        finally:
            del connection.close
            while (block := connection.atomic_blocks[-1]) is not self._block:  # our commit would end this one
                self.refusal = UsageError(
                    "a handler returned inside an atomic() block", remedy="write `with transaction.atomic():`"
                )
                block.__exit__(Exception, None, None)
            self._registered = connection.run_on_commit[before:]
            del connection.run_on_commit[before:]

    def _wrap(self, execute: Callable[..., Any], statement: Any, *rest: Any) -> Any:
        if hasattr(statement, "as_string"):
            self._inspect(statement.as_string(self._connection.connection))
        else:
            self._inspect(statement.decode(errors="replace") if isinstance(statement, bytes) else statement)
        return execute(statement, *rest)

    def _await(self, result: Awaitable[object]) -> object:
        if inspect.iscoroutine(result):
            result.close()
        raise _asynchronous_handler("the handler")

    def _failed(self) -> bool:
        return self._connection.needs_rollback or super()._failed()

    def _undo_handler(self) -> bool:
        self._registered, self._connection.needs_rollback = [], False
        return self._raw is None or super()._undo_handler()

    def _verify(self) -> None:
        if self._connection.needs_rollback:  # `atomic` would roll back in silence
            raise self._swallowed()
        if self._raw is None and self._connection.connection.info.transaction_status != Status.IDLE:
            self.execute(b"SELECT", {})  # the handler has bypassed Django's cursor, as COPY does
        super()._verify()
        if self._database is not None:
            self._callbacks += [callback for _, callback, _ in self._registered]

    def _end(self, *, commit: bool) -> None:
        block, connection, self._block = self._block, self._connection, None
        if block is None:
            return
        delattr(connection, HOLDS_TRANSACTION)
        if self._database is None:
            block.__exit__(None, None, None)
            connection.needs_rollback = False
            if commit:  # a test finds them with captureOnCommitCallbacks()
                connection.run_on_commit += self._registered
            return
        try:
            block.__exit__(None if commit else Exception, None, None)
        except Error as error:
            if commit:
                raise
            log.warning("closing the database connection: %s", error)
            connection.close()
        finally:
            if connection.connection is not None and (connection.connection.closed or _pooled(connection)):
                connection.close()


def _pooled(connection: Any) -> bool:
    return bool(connection.settings_dict["OPTIONS"].get("pool"))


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
        remedy="write `def`, and set concurrency= to handle several events at once",
    )
