"""Handlers with a SQLAlchemy session, synchronous or not. Each call gets a new one from the sessionmaker.

All sessions of a transaction use one Connection, on which COMMIT does nothing and ROLLBACK returns to a
savepoint. SQLAlchemy's own `join_transaction_mode="create_savepoint"` would cost two round trips an event.
"""

from __future__ import annotations

import copy
import inspect
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, Final, TypeVar

from sqlalchemy import Connection, Engine, event
from sqlalchemy.event.attr import _ListenerCollection
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.pool import SingletonThreadPool, StaticPool
from sqlalchemy.util import await_only, greenlet_spawn
from sqlalchemy.util.concurrency import in_greenlet

from outbox_connectors.shared.clients.drivers import UserTransaction, transaction_of
from outbox_connectors.shared.clients.drivers.protocol import not_postgresql
from outbox_connectors.shared.clients.drivers.sqlalchemy import refuse_commit_without_await
from outbox_consumers.errors import (
    HandlerInterrupted,
    Skip,
    TransactionEndedByHandler,
    UnprovenTransaction,
    UsageError,
)
from outbox_consumers.handlers.orm.pending_rows import PendingRows
from outbox_consumers.handlers.orm.transaction import OrmTransaction, Status, libpq_dsn, no_connection
from outbox_consumers.handlers.other_connections import RUNNING
from outbox_consumers.handlers.runner import Runner, resolved
from outbox_consumers.handlers.session import Database
from outbox_consumers.handlers.statements import writes

log = logging.getLogger("outbox_consumers")

T = TypeVar("T")
_LIBPQ_NAMES: Final = {"database": "dbname", "ssl": "sslmode"}  # by asyncpg's
_OVERRIDDEN: Final = ("_commit_impl", "_rollback_impl", "close", "_execute_context")  # of the Connection
_CLOSING: Final = ("close", "reset", "invalidate")  # methods of a Session
_TO_AWAIT: Final = ("execute", "scalar", "scalars", "merge", "delete", "rollback", "run_sync")


class SqlAlchemy:
    """A sessionmaker or an async_sessionmaker."""

    def __init__(self, maker: Any) -> None:
        self.maker = maker
        self.asynchronous = not isinstance(maker, sessionmaker)

    @property
    def engine(self) -> Engine:
        """The sessions' engine. It is looked up late, because `configure` may set it."""
        settings = self.maker.kw
        binds = {settings["bind"]} if settings.get("bind") else set((settings.get("binds") or {}).values())
        engine = getattr(bind := binds.pop(), "sync_engine", bind) if len(binds) == 1 else None
        if not isinstance(engine, Engine):
            raise UsageError(
                "the sessions are not bound to one engine",
                remedy="write sessionmaker(engine), with the engine of the inbox's database",
            )
        if engine.dialect.name != "postgresql":
            raise not_postgresql(engine.dialect.name)
        if engine.dialect.is_async != self.asynchronous:
            raise UsageError(
                "of the engine and the sessionmaker, only one is asynchronous",
                remedy="use async_sessionmaker with create_async_engine, and sessionmaker with create_engine",
            )
        return engine

    def dsn(self) -> str:
        engine = self.engine
        given = dict(engine.dialect.create_connect_args(engine.url)[1])
        with suppress(TypeError):  # only the function that connects has `connect_args`
            given |= inspect.getclosurevars(engine.pool._creator).nonlocals.get("cparams", {})
        settings = {_LIBPQ_NAMES.get(name, name): value for name, value in given.items()}
        if isinstance(tls := settings.get("sslmode", ""), bool):
            settings["sslmode"] = "verify-full" if tls else "disable"
        elif not isinstance(tls, str | None) or callable(settings.get("password")):
            raise UsageError(
                "the engine has an SSL context or a password function, which libpq cannot use",
                remedy="pass dsn= as well, for the consumer's own connection",
            )
        for name, value in (settings.get("server_settings") or {}).items():
            escaped = str(value).replace("\\", "\\\\").replace(" ", "\\ ")
            settings["options"] = f"{settings.get('options', '')} -c {name}={escaped}"
        return libpq_dsn(settings)

    def wrong_handler(self, name: str) -> UsageError:
        if self.asynchronous:
            return UsageError(
                f"{name} is not asynchronous, but its session is",
                remedy="write `async def`, or pass sessions=sessionmaker(engine)",
            )
        return UsageError(
            f"{name} is asynchronous, but its session is not, and would block the event loop",
            remedy="write `def`, or pass sessions=async_sessionmaker(engine)",
        )

    @contextmanager
    def used(self, private: Runner | None) -> Iterator[None]:
        """An asynchronous connection works only in the loop that made it, so none enters or leaves ours."""
        engine = self.engine
        if isinstance(engine.pool, StaticPool | SingletonThreadPool):
            raise UsageError(
                f"the engine has a {type(engine.pool).__name__}, which gives one connection to all its users",
                remedy="leave out poolclass=",
            )
        if private is None or not self.asynchronous:
            yield
            return
        engine.dispose(close=False)
        try:
            yield
        finally:
            private.run(greenlet_spawn(engine.dispose))

    def session(self, database: Database, runner: Runner) -> SqlAlchemySession:
        return SqlAlchemySession(self, self.engine, database, runner)

    def test_session(self, held: Any, runner: Runner) -> SqlAlchemySession:
        held = getattr(held, "sync_session", None) or getattr(held, "sync_connection", held)
        if not isinstance(held, Session | Connection):
            raise UsageError("test() needs the test's session", remedy="write app.test(events, session)")
        if held.get_bind().dialect.is_async if isinstance(held, Session) else held.dialect.is_async:
            if not in_greenlet() or not self.asynchronous:
                raise _wrong_test(self.asynchronous)
        elif self.asynchronous:
            raise _wrong_test(self.asynchronous)
        try:
            connection = held.connection() if isinstance(held, Session) else held
        except SQLAlchemyError as error:
            raise UsageError(f"test() cannot use the session: {error}") from error
        transaction_of(held, "test()")
        return SqlAlchemySession(self, connection, None, _AWAITING if self.asynchronous else runner, held)

    def before_fork(self) -> None:
        self.engine.dispose(close=not self.asynchronous)


adapt = SqlAlchemy


def _wrong_test(asynchronous: bool) -> UsageError:
    return UsageError(
        f"the consumer's sessions are {'' if asynchronous else 'not '}asynchronous",
        remedy="write `await app.test_async(events, async_session)`"
        if asynchronous
        else "write app.test(events, session)",
    )


def _used_afterwards() -> UsageError:
    return UsageError("a session was used after its handler had returned", remedy="finish in the handler")


class _Awaiting:
    """The Runner of code in SQLAlchemy's greenlet."""

    def run(self, awaitable: Awaitable[T]) -> T:
        return await_only(awaitable)

    call = run

    def close(self) -> None:
        """The event loop is the test's."""


_AWAITING: Final = _Awaiting()


@dataclass
class SqlAlchemySession:
    """Makes transactions on the connections of an engine, or savepoints on the connection of a `test`."""

    orm: SqlAlchemy
    source: Engine | Connection
    database: Database | None
    runner: Runner
    test: Session | Connection | None = None

    def transaction(self, *, shared: bool = False) -> SqlAlchemyTransaction:
        return SqlAlchemyTransaction(self, shared=shared)

    def close(self) -> None:
        if isinstance(self.test, Session):
            self.test.expire_all()  # so that the test sees what the handlers have changed


class _AfterRealCommit(_ListenerCollection[Any]):
    """A session's `after_commit` listeners, which have to wait for the commit of the whole transaction."""

    __slots__ = ()

    def __call__(self, *arguments: Any, **_: Any) -> None:
        (session,) = arguments
        session.outbox_committed = True
        if self:
            session.expire_on_commit = False  # listeners read objects, which by then have no session
            session.outbox_callbacks += [partial(one, session) for one in self]


@event.listens_for(Session, "before_commit")
def _warn_of_other_session(session: Session) -> None:
    running = RUNNING.get()
    if running is not None and not hasattr(session, "outbox_committed"):
        _warn_once(running[0])


@cache
def _warn_once(event_type: str) -> None:
    log.warning(
        "the handler of %s commits a session of its own, outside the transaction of its event, so a retry "
        "or a crash repeats its writes; use the session that the handler receives",
        event_type,
    )


class SqlAlchemyTransaction(OrmTransaction):
    """A transaction on a connection that is taken from the pool for its first statement."""

    savepoint_advice = "with session.begin_nested():"

    def __init__(self, owner: SqlAlchemySession, *, shared: bool) -> None:
        super().__init__(owner.database, shared=shared)
        self._owner = owner
        self._asynchronous = owner.orm.asynchronous
        self._connection: Any = None
        self._session: Any = None  # of the running handler
        self._used = self._wrote = False  # since that handler's last commit() or rollback()
        self._engine = owner.orm.engine
        self._pending, self._flushing = PendingRows(), False
        # A handler's tasks may use its session at once, or outlive it.
        self._busy = 0  # operations on the connection that have not returned
        self._preparing = False  # a task is getting the connection ready
        self._abandoned = False  # an operation outlived its handler, so the connection cannot be trusted
        self._coroutines: list[Coroutine[Any, Any, Any]] = []  # that the running handler has to await

    @property
    def begun(self) -> bool:
        return bool(self._pending) or super().begun

    def _commit(self) -> None:
        if self._pending:
            self._io(self._flush_pending)
        super()._commit()

    def _flush_pending(self) -> None:
        """Insert what earlier handlers have added. If that fails, their events are tried alone."""
        self._flushing = True
        try:
            self._begin()
            self._pending.flush(self._connection)
        except Exception as error:
            self.refusal = error  # the running handler may take it for its own, and catch it
            raise
        finally:
            self._flushing = False

    def _io(self, work: Callable[[], T]) -> T:
        if not self._asynchronous or in_greenlet():
            return work()
        return self._owner.runner.run(greenlet_spawn(work))

    def _connect(self) -> Any:
        source = self._owner.source
        if isinstance(source, Connection):  # a twin, so that SQLAlchemy leaves the test's transaction alone
            connection: Any = copy.copy(source)
            connection._transaction = connection._nested_transaction = None
            connection._trans_context_manager = None
        else:
            try:
                connection = source.connect()
            except Exception as error:
                raise no_connection(error) from error
            if self._abandoned:
                connection.close()
                raise _used_afterwards()
        self._connection = connection
        counted = partial(self._counted, connection._execute_context)
        replacements = (self._keep, self._discard, lambda: None, counted)
        vars(connection).update(zip(_OVERRIDDEN, replacements, strict=True))
        event.listen(connection, "before_cursor_execute", self._before_statement)
        self._adapter = transaction_of(connection, "sessions=", allow_autocommit=True)
        if self._adapter.autocommit:
            raise UsageError(
                "the engine has the isolation level AUTOCOMMIT, so that a handler would have no transaction",
                remedy='give the consumer engine.execution_options(isolation_level="READ COMMITTED")',
            )
        return connection.connection.driver_connection

    def _statements(self) -> UserTransaction:
        return self._adapter

    def _script(self, text: str) -> None:
        self._counted(self._send, text)

    def _send(self, text: str) -> None:
        pooled = self._connection.connection
        if self._connection.dialect.driver == "asyncpg":  # whose cursor takes one statement only
            if not self._raw.is_in_transaction():
                await_only(pooled.dbapi_connection._start_transaction())
            await_only(self._raw.execute(text))
            return
        cursor = pooled.cursor()
        try:
            cursor.execute(text)
        finally:
            cursor.close()

    def _end(self, *, commit: bool) -> None:
        connection, self._connection, self._pending = self._connection, None, PendingRows()
        if connection is None:
            return
        event.remove(connection, "before_cursor_execute", self._before_statement)
        if self._database is None:
            return
        for name in _OVERRIDDEN:
            delattr(connection, name)
        try:
            if commit:
                (connection.get_transaction() or connection.begin()).commit()
                if self._status() != Status.IDLE:  # asyncpg makes a savepoint of a transaction in another
                    raise UnprovenTransaction("the connection is still in a transaction after its commit")
            elif not (self._abandoned or connection.invalidated):
                connection.connection.rollback()
        except Exception as error:
            if commit:
                raise
            log.warning("closing the database connection: %s", error)
            connection.invalidate()
        finally:
            if self._abandoned or (self._raw is not None and self._status() != Status.IDLE):
                connection.invalidate()
            with suppress(SQLAlchemyError):
                connection.close()

    # -- What a handler's session does -----------------------------------------------------------------

    @contextmanager
    def _calling(self) -> Iterator[object]:
        given = self._owner.orm.maker(join_transaction_mode="control_fully", close_resets_only=False)
        session = self._session = given.sync_session if self._asynchronous else given
        session.outbox_callbacks, session.outbox_committed = [], False
        session.dispatch.after_commit.for_modify(session.dispatch).__class__ = _AfterRealCommit
        session.get_bind = partial(self._get_bind, session, session.get_bind)
        close = session.close
        vars(session).update(dict.fromkeys(_CLOSING, partial(self._close, session, session.reset)))
        if self._asynchronous:
            vars(given).update({name: partial(self._noted, getattr(given, name)) for name in _TO_AWAIT})
        try:
            with self._finishing() if not self._asynchronous else nullcontext():
                yield given
            if self._session is not None:
                raise self._owner.orm.wrong_handler("the handler")
        finally:
            self._session, self._used, self._wrote = None, False, False
            with suppress(Exception):  # it fails only if the transaction has, which the caller learns
                self._io(close) if session.in_transaction() else close()
            for name in _CLOSING:
                delattr(session, name)

    @contextmanager
    def _finishing(self) -> Iterator[None]:
        try:
            yield
        except Skip:
            self._finish(skipped=True)
            raise
        self._finish()

    def _await(self, result: Awaitable[object]) -> object:
        if not self._asynchronous:
            if inspect.iscoroutine(result):
                result.close()
            raise self._owner.orm.wrong_handler("the handler")
        return self._owner.runner.call(self._awaited(result))

    async def _awaited(self, result: object) -> object:
        """The session is taken from the handler's tasks here, in the event loop, where none of them runs."""
        try:
            try:
                result = await resolved(result)
            except Skip:
                await greenlet_spawn(self._finish, skipped=True)
                raise
            await greenlet_spawn(self._finish)
            return result
        finally:
            self._session = None
            self._abandoned |= self._busy > 0
            for coroutine in self._not_started():
                coroutine.close()
            self._coroutines.clear()

    def _noted(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        self._coroutines.append(coroutine := method(*arguments, **options))
        return coroutine

    def _not_started(self) -> list[Coroutine[Any, Any, Any]]:
        return [one for one in self._coroutines if inspect.getcoroutinestate(one) == inspect.CORO_CREATED]

    def _counted(self, work: Callable[..., T], *arguments: Any, **options: Any) -> T:
        """Use the connection. If that is cancelled, nobody knows its state, and it must not be used again."""
        self._busy += 1
        try:
            return work(*arguments, **options)
        except Exception:
            raise
        except BaseException:
            self._abandoned = True
            self.refusal = HandlerInterrupted(
                "a handler went on after one of its statements was cancelled, which ends the transaction",
                remedy="let the time-out propagate, or use SET LOCAL statement_timeout in a savepoint",
            )
            raise
        finally:
            self._busy -= 1

    def _explain(self, error: BaseException) -> None:
        if not self._abandoned:  # or else the handler has lost the connection, and there is no outage
            super()._explain(error)

    def _require_finished(self) -> None:
        if self.refusal is not None:
            raise self.refusal
        if self._busy or self._not_started():
            raise UsageError(
                "an asynchronous handler returned without awaiting one of its statements",
                remedy="write `await session.execute(...)`, and wait for the tasks that use the session",
            )

    def _finish(self, *, skipped: bool = False) -> None:
        """Flush the session as its commit would, so that an error is raised for the event that caused it."""
        session = self._session
        self._require_finished()
        if skipped and (not session.is_active or self._failed()):
            session.rollback()
        else:
            refuse_commit_without_await(session)  # also if the handler has begun no transaction
            may_wait = self._shared and not (self._used or self._stateful)
            if may_wait and self._pending.take_from(session, self._engine):
                session.rollback()  # of nothing
            elif session.in_transaction() or (session.autobegin and not session.outbox_committed):
                session.expire_on_commit = False
                session.commit()
        self._require_finished()
        self._callbacks += session.outbox_callbacks
        self._session = None

    def _get_bind(self, session: Any, get_bind: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        bind = get_bind(*arguments, **options)
        if self._preparing:
            raise UsageError(
                "two tasks use a handler's session at once, which SQLAlchemy does not support",
                remedy="await one statement after the other",
            )
        if session is not self._session:
            raise _used_afterwards()
        if self.refusal is not None:
            raise self.refusal
        if bind is not self._connection and bind is not self._engine and not self._in_test(bind):
            raise UsageError(
                f"a handler's session uses another database ({bind.engine.url.database}) than the inbox",
                remedy="use a session of its own for that database, and only to read",
            )
        if self._asynchronous and not in_greenlet():  # the handler itself asks, not a statement
            return bind
        if self._pending:
            self._prepare(self._flush_pending)
        if not self._used:
            self._prepare(self._begin_for_handler)
        if session is not self._session:
            raise _used_afterwards()
        self._used = True
        if not self._connection.in_transaction():  # `outbox.add` refuses a session outside a transaction
            self._connection.begin()
        return self._connection

    def _prepare(self, work: Callable[[], None]) -> None:
        self._preparing = True
        try:
            self._counted(work)
        finally:
            self._preparing = False

    def _in_test(self, bind: object) -> bool:
        return self._database is None and isinstance(bind, Connection)

    def _before_statement(self, connection: Connection, cursor: object, statement: str, *_: object) -> None:
        if self._session is not None and connection is self._connection and not self._flushing:
            self._inspect(statement)
            self._used, self._wrote = True, self._wrote or writes(statement)

    def _keep(self) -> None:
        """Take the place of COMMIT."""
        self._used = self._wrote = self._marked = False

    def _discard(self) -> None:
        """Take the place of ROLLBACK. It does not raise, which would hide the error that led here."""
        usable = self._used and not self._abandoned and self._status() != Status.UNKNOWN
        if usable and not self._undo_handler():
            self.refusal = TransactionEndedByHandler("a handler rolled back, so it has to be called alone")
        self._used = self._wrote = False

    def _close(self, session: Session, close: Callable[[], None]) -> None:
        """Refuse what is ambiguous: close() discards changes, and returning commits them."""
        if self._wrote or session.new or session.dirty or session.deleted:
            self.refusal = TransactionEndedByHandler(
                "a handler closed its session, which would discard its changes",
                remedy="leave the session open, or call commit() or rollback() first",
            )
        self._used = False
        close()
