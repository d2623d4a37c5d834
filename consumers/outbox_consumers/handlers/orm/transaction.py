"""What the transactions of all ORMs have in common.

A transaction begins with its first statement, ours or a handler's. A guard (see `handlers.connection`) keeps
anyone else from committing it, and closing the guard proves that it is still the same and has not failed.
A savepoint before the handler is set only for an event that is alone. In a shared transaction, a handler
that would need one fails, and is then called alone.
"""

from __future__ import annotations

import logging
import time
from abc import abstractmethod
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any, Final, Protocol, TypeVar

import psycopg
from psycopg import conninfo, pq
from psycopg.sql import quote

from outbox_connectors.shared.clients.drivers import Rows, UserTransaction, sqlstate_of
from outbox_connectors.shared.clients.drivers.protocol import Values
from outbox_consumers import sql
from outbox_consumers.errors import (
    NoConnection,
    SwallowedDatabaseError,
    UsageError,
)
from outbox_consumers.handlers.connection import CLOSE_GUARD, OPEN_GUARD, transaction_ended
from outbox_consumers.handlers.retry import is_database_error, is_transient
from outbox_consumers.handlers.runner import Runner
from outbox_consumers.handlers.session import Database
from outbox_consumers.handlers.statements import StatementKind, kind_of
from outbox_consumers.handlers.transaction import HandlerTransaction, Session

log = logging.getLogger("outbox_consumers")

T = TypeVar("T")
Status: Final = pq.TransactionStatus

_SAVEPOINT: Final = "SAVEPOINT outbox_handler"
_OF_SAVEPOINTS: Final = ("SAVEPOINT ", "RELEASE SAVEPOINT ", "ROLLBACK TO SAVEPOINT ")  # as ORMs write them
_NOTE_ROLE: Final = "SELECT set_config('outbox.role', current_setting('role'), true)"
_RESTORE_ROLE: Final = "SELECT set_config('role', current_setting('outbox.role'), true)"
_CHECK_CONSTRAINTS: Final = "SAVEPOINT outbox_check; SET CONSTRAINTS ALL IMMEDIATE; ROLLBACK TO outbox_check;"


class Orm(Protocol):
    """The application's `sessions`."""

    asynchronous: bool

    def dsn(self) -> str:
        """Return a libpq connection string for the same database. Does not connect."""

    def wrong_handler(self, name: str) -> UsageError:
        """Return the error for a handler that is asynchronous if the sessions are not, or the reverse."""

    def used(self, private: Runner | None) -> AbstractContextManager[None]:
        """Check the settings, and surround a run whose asynchronous handlers may have a `private` loop."""

    def session(self, database: Database, runner: Runner) -> Session:
        """Return a session for one thread. It does not connect yet."""

    def test_session(self, held: Any, runner: Runner) -> Session:
        """Return a session whose transactions are savepoints in the open transaction of a test."""

    def before_fork(self) -> None:
        """Let go of the connections that a child process must not inherit."""


def libpq_dsn(settings: Mapping[str, object]) -> str:
    """Make a connection string of those of a driver's settings that libpq knows."""
    known = {option.keyword.decode() for option in pq.Conninfo.get_defaults()}
    chosen = {
        name: ",".join(map(str, value)) if isinstance(value, list | tuple) else str(value)
        for name, value in settings.items()
        if name in known and value not in (None, "")
    }
    return conninfo.make_conninfo(str(settings.get("dsn") or ""), **chosen)


class OrmTransaction(HandlerTransaction):
    """A transaction on an ORM's connection. Without `database`, it is a savepoint in a test's transaction."""

    savepoint_advice: str  # how the ORM's users set a savepoint

    def __init__(self, database: Database | None, *, shared: bool) -> None:
        super().__init__(shared=shared)
        self._database = database
        self._raw: Any = None  # the driver's connection, once the transaction has begun
        self._callbacks: list[Callable[[], object]] = []  # for after the commit
        self._stateful = self._role = False
        self._marked = False  # there is a savepoint to which the running handler can return
        self._active_at, self._longest_pause = 0.0, 0.0

    @property
    def stateful(self) -> bool:
        """Callbacks count too: alone, they would run before the next handler."""
        return self._stateful or bool(self._callbacks)

    @property
    def begun(self) -> bool:
        return self._raw is not None or bool(self._callbacks)

    @property
    def server_encoding(self) -> str:
        self._io(self._begin)
        return self._statements().server_encoding

    def execute(self, statement: bytes, values: Values, *, prepare: bool = False) -> Rows:
        def work() -> Rows:
            self._begin()
            return self._statements().execute(statement, values)

        try:
            return self._io(work)
        except Exception as error:
            self._explain(error)
            raise

    def restart(self) -> None:
        self._rollback()

    def commit(self) -> None:
        """Commit, and run the callbacks. Their errors are logged, since the event is done."""
        super().commit()
        callbacks, self._callbacks = self._callbacks, []
        for callback in callbacks:
            try:
                self._io(callback)
            except Exception:
                log.exception("a callback failed after the commit of %r; it is not repeated", self.called[-1])

    def _begin(self, *, savepoint: bool = False) -> None:
        if self._raw is None:
            self._raw, self._active_at = self._connect(), time.monotonic()
            self._script(_opening(self._database) + (f"; {_SAVEPOINT}" if savepoint else ""))
        elif savepoint:
            self._script(_SAVEPOINT)
        self._marked |= savepoint
        self._note_activity()

    def _note_activity(self) -> None:
        now = time.monotonic()
        self._active_at, self._longest_pause = now, max(self._longest_pause, now - self._active_at)

    def _begin_for_handler(self) -> None:
        if self.refusal is not None:
            raise self.refusal
        self._begin(savepoint=not self._shared and not self._marked)
        if self._status() == Status.IDLE:
            raise transaction_ended(self.savepoint_advice)

    def _inspect(self, statement: str) -> None:
        kind = StatementKind.PLAIN if statement.startswith(_OF_SAVEPOINTS) else kind_of(statement)
        if kind is StatementKind.REFUSED:
            raise transaction_ended(self.savepoint_advice)
        self._begin_for_handler()
        if kind is not StatementKind.PLAIN:
            self._stateful = True
            self._role |= "role" in statement.lower()

    def _undo_handler(self) -> bool:
        if self._marked:
            self._script(f"ROLLBACK TO {_SAVEPOINT}")
        return self._marked

    def _accept_skip(self) -> bool:
        try:
            return not self._io(self._failed) or self._io(self._undo_handler)
        except Exception as error:
            self._explain(error)
            raise

    def _failed(self) -> bool:
        """Return whether an error has aborted the transaction. asyncpg does not tell, so it is tried."""
        try:
            if self._raw is not None:
                self._script("SELECT")
        except Exception as error:
            if sqlstate_of(error) != "25P02":
                raise
            return True
        return False

    def _verify(self) -> None:
        self._marked = False
        if self.refusal is not None:
            raise self.refusal
        if self._raw is None:
            return
        if (status := self._status()) == Status.INERROR:
            raise self._swallowed()
        if status == Status.IDLE:
            raise transaction_ended(self.savepoint_advice)
        if self._role:  # a tenant's role has no rights on the inbox
            self._role = False
            self.execute(_RESTORE_ROLE.encode(), {})

    def _explain(self, error: BaseException) -> None:
        if self._raw is None or not (is_database_error(error) or isinstance(error, ConnectionError)):
            return
        # After a commit that the server refused, the pool may have closed a connection that was in order.
        if self._status() == Status.UNKNOWN and (sqlstate_of(error) is None or is_transient(error)):
            self._note_activity()
            if self._database is not None and 0 < self._database.idle_timeout <= self._longest_pause:
                text = "the handler kept its transaction idle for longer than idle_timeout"
                raise psycopg.errors.IdleInTransactionSessionTimeout(text) from error
            raise no_connection(error) from error
        if sqlstate_of(error) == "25P02":
            raise self._swallowed() from error
        if sqlstate_of(error) == "34000" and "outbox_guard" in str(error):
            raise transaction_ended(self.savepoint_advice) from error

    def _commit(self) -> None:
        def work() -> None:
            if self._raw is not None:
                test = "" if self._database else _CHECK_CONSTRAINTS + "RELEASE outbox_event"
                self._script(CLOSE_GUARD.decode() + test)
            self._end(commit=True)
            self._raw = None

        self._io(work)

    def _rollback(self) -> None:
        def work() -> None:
            try:
                if self._raw is not None and self._database is None:
                    self._script("ROLLBACK TO outbox_event; RELEASE outbox_event")
            except Exception as error:
                raise transaction_ended(self.savepoint_advice) from error
            finally:
                self._end(commit=False)
            self._raw, self._callbacks = None, []

        self._io(work)

    def _status(self) -> pq.TransactionStatus:
        """Return UNKNOWN if the connection is lost."""
        if (libpq := getattr(self._raw, "pgconn", None) or getattr(self._raw, "info", None)) is not None:
            return Status.UNKNOWN if self._raw.closed else Status(libpq.transaction_status)
        if self._raw.is_closed():
            return Status.UNKNOWN
        return Status.INTRANS if self._raw.is_in_transaction() else Status.IDLE

    def _swallowed(self) -> SwallowedDatabaseError:
        return SwallowedDatabaseError(
            "a handler returned although its transaction has failed or is marked for rollback",
            remedy=f"let the error propagate, or wrap the statement in `{self.savepoint_advice}`",
        )

    def _io(self, work: Callable[[], T]) -> T:
        """Run `work` where it can use the connection. The methods below are called only there."""
        return work()

    @abstractmethod
    def _connect(self) -> Any:
        """Get a connection whose next statement is in a transaction, and return the driver's own object."""

    @abstractmethod
    def _statements(self) -> UserTransaction:
        """Return the adapter that executes our statements."""

    @abstractmethod
    def _script(self, text: str) -> None:
        """Execute statements without parameters in one round trip, unseen by the ORM."""

    @abstractmethod
    def _end(self, *, commit: bool) -> None:
        """End the ORM's transaction, if any, and give back its connection. A rollback never raises."""


def no_connection(error: BaseException) -> NoConnection:
    """Return the error for a connection that the ORM has lost or cannot get."""
    cause = getattr(error, "orig", None) or error
    text = str(cause).strip().partition("\n")[0] or type(cause).__name__
    return NoConnection(f"the sessions have no database connection: {text}")


def _opening(database: Database | None) -> str:
    """Return the first statements of a transaction. No setting outlasts it: the connection is not ours."""
    if database is None:
        return f"SAVEPOINT outbox_event; {_NOTE_ROLE}; {OPEN_GUARD.decode()}"
    settings = sql.get("set_transaction") % {name: quote(value) for name, value in database.timeouts.items()}
    if database.label:
        settings += f"; SET LOCAL application_name = {quote(database.label)}"
    return f"{settings}; {_NOTE_ROLE}; {OPEN_GUARD.decode()}"
