"""The transaction of a handler that receives a SQLAlchemy session.

This module owns the Connection and its transaction, and the session joins that transaction. As long as the
transaction holds only the session's uncommitted work, `session.rollback()` rolls it back, and the next
statement begins a new transaction. After `session.commit()` or one of the consumer's statements, the session
rolls back to a savepoint instead.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, closing, suppress
from typing import Any, Final, Protocol, TypeVar, cast

from psycopg.pq import TransactionStatus as Status
from sqlalchemy import Connection, Engine, event, util
from sqlalchemy.engine.default import DefaultDialect
from sqlalchemy.exc import SQLAlchemyError

from outbox_connectors.shared.postgres.drivers import UserTransaction, join_transaction, sqlstate_of
from outbox_connectors.shared.postgres.drivers.sqlalchemy import refuse_commit_without_await
from outbox_consumers.errors import (
    CommitNotConfirmed,
    HandlerInterrupted,
    Skip,
    TransactionEndedByHandler,
    UsageError,
)
from outbox_consumers.event import Event
from outbox_consumers.handlers.executor import wait_until_done
from outbox_consumers.handlers.orm import asyncpg_scripts
from outbox_consumers.handlers.orm.base import OrmTransaction, is_overridden, log_failed_callback
from outbox_consumers.handlers.orm.connection_limit import ConnectionLimit
from outbox_consumers.handlers.orm.joined_session import MUST_BE_AWAITED, JoinedSession, overrides
from outbox_consumers.handlers.orm.schema_maps import SchemaMaps, can_share_transaction
from outbox_consumers.handlers.redaction import redacted
from outbox_consumers.handlers.routes import Route
from outbox_consumers.handlers.statements import Script, TransactionSettings, as_one_statement, writes
from outbox_consumers.handlers.transaction import OuterTransactionLost, no_connection, used_afterwards

log = logging.getLogger("outbox_consumers")

T = TypeVar("T")

# Awaits a coroutine in the synchronous code behind an AsyncSession. SQLAlchemy 2.1 has renamed it.
await_in_session: Final = getattr(util, "await_", None) or util.await_only

_statement_listeners: Final[dict[Connection, Callable[..., None]]] = {}


class SessionSource(Protocol):
    """A factory for the sessions that handlers receive."""

    asynchronous: bool
    sends_scripts: bool  # with asyncpg's BEGIN and COMMIT, on the connections that the engine opens now

    @property
    def bind(self) -> Engine | Connection | None:
        """What the sessions are bound to. In a test, that may be a connection or nothing."""

    def new_session(self, **options: Any) -> Any:
        """Return a JoinedSession, or an AsyncSession around one. `options` go to the sessionmaker."""

    def scope_of(self, session: Any) -> AbstractContextManager[None]:
        """Return a context manager that must be active while `session` is in use."""

    def wrong_handler(self, name: str) -> UsageError:
        """Return the error for an asynchronous handler with synchronous sessions, or vice versa."""


class SqlalchemyTransaction(OrmTransaction):
    """A transaction that takes a connection from the engine when its first statement runs."""

    savepoint_advice = "with session.begin_nested():"

    def __init__(
        self,
        sessions: SessionSource,
        source: Engine | Connection,
        settings: TransactionSettings,
        limit: ConnectionLimit,
        **session_options: Any,
    ) -> None:
        """`source` is the consumer's engine, or the connection of a test."""
        super().__init__(settings, asynchronous=sessions.asynchronous)
        self.coroutines: list[Coroutine[Any, Any, Any]] = []
        self.schema_maps = SchemaMaps(sessions.bind or source, source.engine)
        self._sessions = sessions
        self._source = source
        self._limit = limit
        self._request: Future[None] | None = None  # for permission to take a connection
        self._given = sessions.new_session(**session_options)  # what the handler receives
        self._session: JoinedSession = self._given.sync_session if self.asynchronous else self._given
        self._session.outbox_owner = self
        self._scope = ExitStack()
        self._connection: Any = None
        self._listened_to: list[Connection] = []
        self._outermost: Any = None  # the Connection's transaction, or a savepoint in that of a test
        self._running = False  # the handler, or the last flush of its session
        self._has_several_events = False
        self._joined = False  # by the session's present transaction
        self._holds_work = False  # that the session's rollback must not undo
        self._wrote = False  # in the session's present transaction
        self._flushed = False  # for the commit
        self._given_out = False  # a handler has had the session, which is not closed yet
        self._beginning = False  # a task is getting the connection ready
        self._abandoned = False  # the state of the connection is unknown
        self._lost = False  # the connection, before the session's last rollback
        self._closed = False

    @property
    def sqlalchemy_connection(self) -> Any:
        return self._connection

    # -- For the session

    def connection_for(self, bind: Engine | Connection, *, to_keep: bool) -> Engine | Connection:
        """Begin the transaction if necessary, and return its connection. This may wait for the engine's pool.

        If `bind` belongs to another engine, it is returned unchanged. A test uses only its own connection.
        """
        if not self._running:
            raise used_afterwards("session")
        if self._beginning:
            raise UsageError(
                "two tasks use a handler's session at once, which SQLAlchemy does not support",
                remedy="await each statement before starting the next",
            )

        if not self._is_ours(bind):
            return bind
        if not self._joined:
            self._join()

        connection: Connection = self._connection
        if bind is not connection:
            self.schema_maps.choose(connection, bind, to_keep=to_keep)
        if self.schema_maps.has_used_several and self._session.prepares_connections():
            self.refusal = UsageError(
                "a handler changes its schema_translate_map, but after_begin listeners have already run",
                remedy="commit the session before you change the tenant",
            )
            raise self.refusal
        return connection

    def note_connection(self, connection: Connection) -> None:
        """Allow only reads on a connection from another engine, such as a replica. It is never committed."""
        if connection is self._connection:
            return
        if connection.dialect.name == "postgresql":
            connection.exec_driver_sql("SET TRANSACTION READ ONLY")
        self._listen(connection, self._refuse_write)

    def _listen(self, connection: Connection, listener: Callable[..., None]) -> None:
        _statement_listeners[connection] = listener
        self._listened_to.append(connection)

    def _refuse_write(self, connection: Connection, cursor: object, statement: str, *_: object) -> None:
        if not (self._running and writes(statement)):
            return

        remedy = "use that engine only for reading, and move the write to a job or another consumer"
        if connection.engine.pool is self._source.engine.pool:
            remedy = (
                "pass only schema_translate_map to execution_options(), give that engine no listeners, and "
                "move any listeners for begin or engine_connect to the session's after_begin"
            )
        self.refusal = UsageError(
            f"a handler's session writes to another engine ({connection.engine.url.database}), "
            "outside the event's transaction",
            remedy=remedy,
        )
        raise self.refusal

    def note_session_end(self) -> None:
        """Note that the session has committed, rolled back or closed its own transaction.

        If the connection is still in a transaction, a later rollback of the session must not undo the work so
        far. If everything was rolled back, the next statement has to begin the transaction again.
        """
        if self._joined and self._connection is not None and self._running:
            if self._connection.in_transaction():
                self._holds_work = True
            elif not self._holds_work:  # rolled back
                self._lost = self._has_lost_connection()
                self._raw = None
                self._guarded = False
        self._joined = self._wrote = False
        self.schema_maps.reset()

    def note_rollback(self) -> None:
        """Fail a batch whose handler rolls back, because that may discard the writes for its other events."""
        if self._running and self._has_several_events:
            self.refusal = self.refusal or TransactionEndedByHandler(
                "a batch handler rolled its session back, which may discard the writes for other events",
                remedy=f"use `{self.savepoint_advice}` to undo the writes for one event",
            )

    def note_close(self) -> None:
        """Fail the attempt if the handler closes its session with uncommitted changes.

        The handler's intent is unclear: close() discards changes, whereas returning from the handler commits
        them. The session is closed anyway, and `refusal` is raised later.
        """
        if self._running and self._has_changes():
            self.refusal = TransactionEndedByHandler(
                "a handler closed its session, which would discard its changes",
                remedy="leave the session open, or call commit() or rollback() first",
            )

    def _has_changes(self) -> bool:
        session = self._session
        return bool(self._wrote or session.new or session.dirty or session.deleted)

    def _is_ours(self, bind: Engine | Connection) -> bool:
        """Return whether the statements for `bind` belong in the event's transaction."""
        if self._in_test or bind is self._source or bind is self._connection:
            return True
        return isinstance(bind, Engine) and can_share_transaction(bind, self._source.engine)

    def _join(self) -> None:
        self._beginning = True
        try:
            self._begin()
            if self._holds_work or self._in_test:
                self._connection.begin_nested()
        except Exception:
            raise  # keeps ordinary errors out of the next clause
        except BaseException:
            # After a cancellation, it is unknown whether BEGIN and the guard have reached the server.
            self._abandoned = True
            self.refusal = HandlerInterrupted(
                "a handler continued after one of its statements was cancelled, which ends the transaction",
                remedy="let the time-out propagate, or use SET LOCAL statement_timeout in a savepoint",
            )
            raise
        finally:
            self._beginning = False

        if not self._running:
            raise used_afterwards("session")
        self._joined = True

    def _before_statement(
        self,
        connection: Connection,
        cursor: object,
        statement: str,
        parameters: object,
        context: Any,
        *_: object,
    ) -> None:
        if self._running and not self._beginning:
            if self.schema_maps.is_ambiguous(context):
                self.refusal = UsageError(
                    "a handler's connection is needed with several values of schema_translate_map at once",
                    remedy="commit the session before you change the tenant, or call session.execute() "
                    "instead of session.connection()",
                )
                raise self.refusal

            self._inspect(statement)
            self._wrote = self._wrote or writes(statement)

    # -- The call

    async def _call(self, route: Route, events: Sequence[Event]) -> None:
        self._scope.enter_context(self._sessions.scope_of(self._given))
        self._holds_work = self.begun
        self._has_several_events = len(events) > 1
        self._running = self._given_out = True

        try:
            try:
                await self._invoke(route, self._given, events)
            except Skip:
                await self._flush(skipped=True)
                raise
            await self._flush(skipped=False)
        finally:
            self._running = False
            for coroutine in self.coroutines:
                if inspect.getcoroutinestate(coroutine) == inspect.CORO_SUSPENDED:
                    self._abandoned = True  # a task may still use the connection, so `_close` discards it
                else:
                    coroutine.close()

    async def _flush(self, *, skipped: bool) -> None:
        """Flush the session as `Session.commit` would, unless the handler has just committed it.

        After Skip, a session that has failed is rolled back instead. An overridden `commit` is called, but
        leaves the event's transaction open. Raises `refusal` if it is set, and UsageError if an `await` is
        missing.
        """
        session = self._session

        def work() -> bool:
            """Return whether the application's `commit` override still needs to be called."""
            if skipped and (not session.is_active or self._is_aborted()):
                session.rollback()
                return False

            refuse_commit_without_await(session)  # also if the handler has begun no transaction
            if session.awaits_after_commit() and not self._has_changes():
                return False  # only reads followed; a second before_commit could overwrite its state
            if session.in_transaction() or (session.autobegin and not session.outbox_committed):
                if self._overrides("commit"):
                    return True
                session.flush_for_commit()
                self._flushed = True
            return False

        self._require_finished()
        if await self._run_io(work):
            await self._call_method("commit")
            if self.refusal is None and self._has_changes():
                raise UsageError(
                    f"{type(self._given).__name__}.commit() left changes uncommitted",
                    remedy="call super().commit() after the last change in that method",
                )
        self._require_finished()

    def _overrides(self, method: str) -> bool:
        classes: tuple[type, ...] = (type(self._session), type(self._given))
        return any(overrides(session_class, method) for session_class in classes)

    async def _call_method(self, method: str) -> None:
        result = getattr(self._given, method)()
        if self.asynchronous:
            await result

    def _require_finished(self) -> None:
        if self.refusal is not None:
            raise self.refusal
        for coroutine in self.coroutines:
            state = inspect.getcoroutinestate(coroutine)
            name = getattr(coroutine, "__name__", "")
            forgotten = state == inspect.CORO_CREATED and name in MUST_BE_AWAITED
            if forgotten or state == inspect.CORO_SUSPENDED:
                raise UsageError(
                    "an asynchronous handler returned without awaiting one of its statements",
                    remedy="use `await session.execute(...)`, and wait for the tasks that use the session",
                )

    def _is_aborted(self) -> bool:
        """Return whether an error has aborted the transaction.

        This sends a query on every driver, because asyncpg does not report that state.
        """
        try:
            if self.begun:
                self._run_script(["SELECT"])
        except Exception as error:
            if sqlstate_of(error) != "25P02":  # in_failed_sql_transaction
                raise
            return True
        return False

    def _unexpected_awaitable(self) -> BaseException:
        return self._sessions.wrong_handler("the handler")

    def explain(self, error: BaseException) -> Exception | None:
        return None if self._abandoned else super().explain(error)  # a handler error, not an outage

    def _has_lost_connection(self) -> bool:
        return super()._has_lost_connection() if self.begun else self._lost

    # -- The connection

    async def _run_io(self, work: Callable[[], T]) -> T:
        if not self.asynchronous:
            return work()
        result: T = await self._given.run_unnoted(lambda _: work())
        return result

    def _complete(self, coroutine: Coroutine[Any, Any, object]) -> object:
        return await_in_session(coroutine) if self.asynchronous else super()._complete(coroutine)

    def _connect(self) -> Any:
        """Take a connection if needed, begin SQLAlchemy's transaction, and return the driver's connection.

        In a test, it begins a savepoint instead.
        """
        if self._connection is None:
            self._connection = self._source if isinstance(self._source, Connection) else self._check_out()
            self._listen(self._connection, self._before_statement)
            self._adapter = join_transaction(self._connection, "sessions=", allow_autocommit=True)
            if self._adapter.autocommit:
                raise UsageError(
                    "the engine has the isolation level AUTOCOMMIT, so a handler has no transaction",
                    remedy='bind the sessions to engine.execution_options(isolation_level="READ COMMITTED")',
                )

        connection = self._connection
        if self._in_test:
            self._outermost = connection.begin_nested()
        else:  # a listener of the engine may have begun it
            self._outermost = connection.get_transaction() or connection.begin()
        return connection.connection.driver_connection

    def _check_out(self) -> Connection:
        """Get a connection from the engine, with the time limit paused. Raises NoConnection on failure."""
        try:
            with self.stopwatch.paused():
                connection = self._connect_within_limit()
        except Exception as error:
            self.refusal = no_connection(error)
            raise self.refusal from error
        if self._abandoned:
            connection.close()
            raise used_afterwards("session")
        return connection

    def _connect_within_limit(self) -> Connection:
        """Connect within the connection limit. After a failure, retry if other handlers have connections."""
        while True:
            request = self._request = self._limit.request()
            if self.asynchronous and not request.done():
                await_in_session(wait_until_done(request))
            if request.cancelled():  # the attempt has ended, and this is a task that it left behind
                raise used_afterwards("session")
            request.result()
            try:
                return self._source.engine.connect()
            except Exception as error:
                if not self._limit.note_refusal(request, error):
                    raise

    def _statements(self) -> UserTransaction:
        return self._adapter

    def _open(self, statements: tuple[str, ...]) -> None:
        """On asyncpg, send the statements with BEGIN if possible, or else as one statement after it."""
        pooled = self._connection.connection
        if self._sends_scripts():
            if asyncpg_scripts.begin(pooled, ";".join(statements)):
                return
        elif self._sessions.sends_scripts and not self._in_test:
            pooled.invalidate(soft=True)  # it was opened before the consumer started; the pool replaces it

        if self._connection.dialect.driver == "asyncpg" and self._settings.may_use_plpgsql:
            statements = (as_one_statement(statements),)
        super()._open(statements)

    def _sends_scripts(self) -> bool:
        return self._sessions.sends_scripts and not self._in_test and asyncpg_scripts.has_mixin(self._raw)

    def _run_script_by_cursor(self, statements: Sequence[str]) -> None:
        pooled = self._connection.connection
        if self._connection.dialect.driver != "asyncpg":
            _execute(pooled, ";".join(statements))
            return

        if not self._raw.is_in_transaction():  # SQLAlchemy's cursor begins it, but takes only one statement
            _execute(pooled, statements[0])
            statements = statements[1:]
        if statements:
            pooled.dbapi_connection.run_async(lambda raw: raw.execute(";".join(statements)))

    def _has_commit_hook(self) -> bool:
        connection = self._connection
        has_listener = bool(connection.dispatch.commit)  # also one of its engine, or of all engines
        return has_listener or is_overridden(connection.dialect, DefaultDialect, "do_commit")

    def _commit_after(self, first: Script) -> None:
        if not self._sends_scripts() or self._has_commit_hook():
            super()._commit_after(first)
            return

        script = ";".join(cast("Sequence[str]", first))
        if not asyncpg_scripts.commit(self._raw, script, self._commit_connection):
            raise CommitNotConfirmed("asyncpg did not send the consumer's statements with its COMMIT")
        self._call_after_commit()

    def _commit_in_orm(self) -> None:
        """Commit, unless `_commit` has sent COMMIT already, and call the listeners of `after_commit`."""
        if self.begun:
            self._commit_connection()
        self._call_after_commit()

    def _commit_connection(self) -> None:
        """Commit, or release the savepoint in a test."""
        if self._in_test:
            while (savepoint := self._connection.get_nested_transaction()) is not self._outermost:
                savepoint.commit()
        self._outermost.commit()

        # asyncpg turns a nested transaction into a savepoint.
        if not self._in_test and self._status() != Status.IDLE:
            raise CommitNotConfirmed("the connection is still in a transaction after its commit")

    def _call_after_commit(self) -> None:
        """Call the listeners of `after_commit`. An exception raised by a listener is only logged."""
        self._outermost = None
        try:
            self._session.call_after_commit(flushed=self._flushed)
        except (Exception, SystemExit) as error:
            log_failed_callback(error)

    async def close(self) -> None:
        """Roll back and release the connection. If the application overrides `close`, call that first."""
        if self._closed:
            return

        with self._scope:
            try:
                if self._given_out and self._overrides("close"):
                    self._given_out = False
                    await self._call_method("close")
            except Exception as error:
                log.error("the close() of a handler's session failed", exc_info=redacted(error))
            finally:
                try:
                    await self._run_io(self._close)
                finally:
                    if self._request is not None:
                        self._limit.give_back(self._request)

        self._closed = True
        del self._given, self._session  # they refer to this object, and collecting cycles is slow

    def _close(self) -> None:
        with suppress(Exception):  # it fails if a task of the handler still uses the session
            self._session.close_for_good()

        while self._listened_to:
            _statement_listeners.pop(self._listened_to.pop(), None)

        connection = self._connection
        self._connection = None
        if connection is None:
            return
        if self._in_test:
            self.schema_maps.reset()
            self._roll_back_savepoint(connection)
            return

        try:
            if not self._abandoned:
                connection.rollback()
        except Exception as error:
            log.warning("closing the database connection: %s", error)
            self._abandoned = True
        finally:
            if self._abandoned or (self.begun and self._status() != Status.IDLE):
                connection.invalidate()
            self._raw = None  # so that the time limit leaves the connection's next user alone
            with suppress(SQLAlchemyError):
                connection.close()

    def _roll_back_savepoint(self, connection: Connection) -> None:
        try:
            while self._outermost is not None:
                savepoint = connection.get_nested_transaction()
                if savepoint is None:
                    raise OuterTransactionLost
                savepoint.rollback()
                if savepoint is self._outermost:
                    return
        except SQLAlchemyError as error:
            raise OuterTransactionLost from error


@event.listens_for(Engine, "before_cursor_execute")
def _call_statement_listener(connection: Connection, *arguments: Any) -> None:
    """One listener serves all connections, because adding one to each would slow every event down."""
    if listener := _statement_listeners.get(connection):
        listener(connection, *arguments)


def _execute(pooled: Any, text: str) -> None:
    with closing(pooled.cursor()) as cursor:
        cursor.execute(text)
