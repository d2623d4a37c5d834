"""Support for the application's SQLAlchemy sessionmaker or scoped session, synchronous or asynchronous."""

from __future__ import annotations

import ssl
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from copy import copy
from importlib import import_module
from typing import Any, Final

from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session
from sqlalchemy.pool import SingletonThreadPool, StaticPool

from outbox_connectors.shared.postgres.drivers import join_transaction
from outbox_connectors.shared.postgres.drivers.protocol import not_postgresql
from outbox_consumers.errors import UsageError
from outbox_consumers.handlers.executor import Call, Executor
from outbox_consumers.handlers.orm import asyncpg_scripts
from outbox_consumers.handlers.orm.base import libpq_dsn
from outbox_consumers.handlers.orm.connection_limit import ConnectionLimit
from outbox_consumers.handlers.orm.joined_session import JoinedSession, joined_async_class, joined_class
from outbox_consumers.handlers.orm.sqlalchemy_transaction import SqlalchemyTransaction, await_in_session
from outbox_consumers.handlers.statements import IN_A_TEST, TransactionSettings
from outbox_consumers.handlers.transaction import NewTransaction

_LIBPQ_NAMES: Final = {"database": "dbname", "ssl": "sslmode"}  # by asyncpg's
_ASKING: Final = ContextVar("outbox_asks_for_connect_args", default=False)


class SqlAlchemy:
    """Creates a session for each attempt. During the attempt, a scoped session refers to that session."""

    connection_per_thread = False
    sends_scripts = False
    bind: Engine | Connection | None = None  # set when a run or a test starts

    def __init__(self, sessions: Any) -> None:
        self._maker = getattr(sessions, "session_factory", sessions)
        if not hasattr(self._maker, "class_"):
            raise UsageError(
                "the scoped session must be created from a sessionmaker, not from a plain function",
                remedy="use scoped_session(sessionmaker(engine))",
            )
        self.asynchronous = hasattr(self._maker.class_, "sync_session_class")

        self._scoped = None if self._maker is sessions else sessions
        if self._scoped is not None and not isinstance(sessions.registry, _Registry):
            sessions.registry = _Registry(sessions.registry)

        bases = self._maker.class_.__mro__
        self._uses_flask = any(base.__module__.startswith("flask_sqlalchemy.") for base in bases)
        self._app_context: Callable[[], AbstractContextManager[object]] | None = None
        self._find_flask_app()

    @property
    def engine(self) -> Engine:
        """The engine of the sessions. It is looked up lazily, because `configure` may set it later."""
        engine = self._sync_bind()
        if not isinstance(engine, Engine):
            raise UsageError(
                "the sessions are not bound to one engine",
                remedy="use sessionmaker(engine), with an engine for the inbox's database",
            )

        if engine.dialect.name != "postgresql":
            raise not_postgresql(engine.dialect.name)
        if engine.dialect.is_async != self.asynchronous:
            raise UsageError(
                "the engine and the sessionmaker must both be synchronous or both be asynchronous",
                remedy="use async_sessionmaker with create_async_engine, and sessionmaker with create_engine",
            )
        return engine

    def dsn(self) -> str:
        """Return a libpq connection string with the settings that the engine connects with."""
        connect_args = _probe_connect_args(self.engine)
        settings = {_LIBPQ_NAMES.get(name, name): value for name, value in connect_args.items()}

        # asyncpg's `ssl` may also be a boolean or an SSL context, while libpq takes only the name of a mode.
        if isinstance(tls := settings.get("sslmode", ""), bool):
            settings["sslmode"] = "verify-full" if tls else "disable"
            if tls:  # asyncpg trusts Python's authorities. The OpenSSL of libpq's wheel looks elsewhere.
                settings["sslrootcert"] = ssl.get_default_verify_paths().cafile or "system"
        elif not isinstance(tls, str | None) or callable(settings.get("password")):
            raise UsageError(
                "the engine has an SSL context or a password function, which libpq cannot use",
                remedy="pass dsn= as well, as a string or a function, for the consumer's own connection",
            )

        # libpq takes asyncpg's `server_settings` in `options`, where a space separates the arguments.
        for name, value in (settings.get("server_settings") or {}).items():
            escaped = str(value).replace("\\", "\\\\").replace(" ", "\\ ")
            settings["options"] = f"{settings.get('options', '')} -c {name}={escaped}"

        return libpq_dsn(settings)

    def wrong_handler(self, name: str) -> UsageError:
        if self.asynchronous:
            return UsageError(
                f"{name} is not asynchronous, but its session is",
                remedy="define the handler with `async def`, or pass sessions=sessionmaker(engine)",
            )
        return UsageError(
            f"{name} is asynchronous, but its session is not, and would block the event loop",
            remedy="define the handler with `def`, or pass sessions=async_sessionmaker(engine)",
        )

    @contextmanager
    def prepare_run(self, executor: Executor) -> Iterator[None]:
        """Check the engine's pool, and prepare the engine for a run.

        An asynchronous connection works only in the event loop that created it. If the consumer runs its own
        event loop, the pool is therefore emptied before and after the run.
        """
        engine = self._engine = self.bind = self.engine
        if isinstance(engine.pool, StaticPool | SingletonThreadPool):
            raise UsageError(
                f"the engine has a {type(engine.pool).__name__}, which shares one connection between callers",
                remedy="leave out poolclass=",
            )

        if engine.dialect.driver == "asyncpg":
            asyncpg_scripts.install(engine)
            executor.run_in_loop(self._test_scripts)

        if not (self.asynchronous and executor.owns_loop):
            yield
            return

        async def dispose(call: Call) -> None:
            await self._bind().dispose()

        engine.dispose(close=False)
        try:
            yield
        finally:
            executor.run_in_loop(dispose)

    async def _test_scripts(self, call: Call) -> None:
        async with import_module("sqlalchemy.ext.asyncio").AsyncSession() as session:  # needs greenlet
            self.sends_scripts = await session.run_sync(lambda _: asyncpg_scripts.works_with(self._engine))

    def transaction(self, settings: TransactionSettings, limit: ConnectionLimit) -> SqlalchemyTransaction:
        return SqlalchemyTransaction(self, self._engine, settings, limit)

    @contextmanager
    def savepoints_in(self, held: Any) -> Iterator[NewTransaction]:
        """Yield a factory that creates each transaction as a savepoint in the test's session or connection.

        For asynchronous sessions, `held` is asynchronous too. Call this method inside its `run_sync`.
        """
        given = held() if callable(held) else held
        if hasattr(given, "run_sync") != self.asynchronous:
            raise _wrong_test(self.asynchronous)
        held = getattr(given, "sync_session", None) or getattr(given, "sync_connection", given)
        if not isinstance(held, Session | Connection):
            raise UsageError("test() needs the test's session", remedy="call app.test(events, session)")
        if (held.get_bind() if isinstance(held, Session) else held).dialect.is_async != self.asynchronous:
            raise _wrong_test(self.asynchronous)

        try:
            opened = self._connection_of(given) if isinstance(held, Session) else given
        except SQLAlchemyError as error:
            raise UsageError(f"test() cannot use the session: {error}") from error
        join_transaction(held, "test()")  # flushes a session, and refuses autocommit mode
        self._find_flask_app()
        self.bind = self._sync_bind()

        connection = getattr(opened, "sync_connection", opened)
        engine = opened.engine  # for `session.bind`, which must not lead to the application's database
        try:
            yield lambda _: SqlalchemyTransaction(
                self, connection, IN_A_TEST, ConnectionLimit(1), bind=engine
            )
        finally:
            if isinstance(held, Session):
                held.expire_all()  # so that the test sees what the handlers have changed

    def _connection_of(self, session: Any) -> Any:
        return await_in_session(session.connection()) if self.asynchronous else session.connection()

    def before_fork(self) -> None:
        self.engine.dispose(close=not self.asynchronous)

    def new_session(self, **options: Any) -> Any:
        """Create a session with the sessionmaker, using a subclass that joins an event's transaction."""
        handler_session = _joined_factory(self._maker)(**options)
        session = handler_session.sync_session if self.asynchronous else handler_session
        if not isinstance(session, JoinedSession):
            raise _unknown_factory()

        session.join_transaction_mode = "rollback_only"
        return handler_session

    @contextmanager
    def scope_of(self, session: Any) -> Iterator[None]:
        """Make the scoped session refer to `session` in the block. With Flask, also push an app context."""
        if self._scoped is None:
            yield
            return

        with self._flask_context(), self._scoped.registry.set_to(session):
            yield

    def _sync_bind(self) -> Any:
        bind = self._bind()
        return getattr(bind, "sync_connection", None) or getattr(bind, "sync_engine", bind)

    def _bind(self) -> Any:
        if self._uses_flask:  # whose sessions look their engine up in the current app
            with self._flask_context(), self._maker() as session:
                return session.get_bind()

        settings = self._maker.kw
        binds = {settings["bind"]} if settings.get("bind") else set((settings.get("binds") or {}).values())
        return binds.pop() if len(binds) == 1 else None

    def _find_flask_app(self) -> None:
        """Remember the current Flask app, if any, for threads and tasks that have no app context."""
        if self._uses_flask and sys.modules["flask"].has_app_context():
            self._app_context = sys.modules["flask"].current_app.app_context

    def _flask_context(self) -> AbstractContextManager[object]:
        if not self._uses_flask:
            return nullcontext()

        if self._app_context is None:
            self._find_flask_app()
        if self._app_context is None:
            raise UsageError(
                "db.session requires a Flask application context",
                remedy="create the consumer inside `with app.app_context():`",
            )
        return self._app_context()


adapt = SqlAlchemy


def _joined_factory(factory: Any) -> Any:
    if Session in getattr(factory, "__mro__", ()):
        return joined_class(factory)
    if not hasattr(factory, "class_"):
        raise _unknown_factory()

    maker = copy(factory)
    maker.kw = factory.kw | {"close_resets_only": False}
    if hasattr(factory.class_, "sync_session_class"):
        maker.class_ = joined_async_class(factory.class_)
        sync_factory = factory.kw.get("sync_session_class") or factory.class_.sync_session_class
        maker.kw["sync_session_class"] = _joined_factory(sync_factory)
    else:
        maker.class_ = joined_class(factory.class_)
    return maker


def _unknown_factory() -> UsageError:
    return UsageError(
        "the session class is a function, which the consumer cannot subclass to join an event's transaction",
        remedy="pass a subclass of Session as class_= or sync_session_class=",
    )


class _Registry:
    """A replacement for `scoped_session.registry` that returns the attempt's session during an attempt.

    `has()` then returns False, so that `remove()` at the end of a Flask app context does not close it.
    """

    def __init__(self, usual: Any) -> None:
        self._usual = usual
        self._attempt: ContextVar[list[Any] | None] = ContextVar("outbox_session", default=None)

    def __call__(self) -> Any:
        sessions = self._attempt.get()
        return sessions[0] if sessions else self._usual()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._usual, name)

    def has(self) -> bool:
        return not self._attempt.get() and self._usual.has()

    def clear(self) -> None:
        if not self._attempt.get():
            self._usual.clear()

    @contextmanager
    def set_to(self, session: Any) -> Iterator[None]:
        sessions = [session]  # emptied, since tasks that outlive the handler have copies of its context
        self._attempt.set(sessions)
        try:
            yield
        finally:
            sessions.clear()


class _ConnectArgs(BaseException):
    """Raised to interrupt a pool's connection attempt and capture the arguments for the driver."""


def _probe_connect_args(engine: Engine) -> dict[str, Any]:
    """Return an engine's connection arguments. Only the `do_connect` event exposes all of them."""
    arguments = dict(engine.dialect.create_connect_args(engine.url)[1])

    # The dialect holds the listener. `contains` goes by id(), and a new engine may reuse an old one's id.
    if not event.contains(engine.dialect, "do_connect", _show_connect_args):
        event.listen(engine.dialect, "do_connect", _show_connect_args)

    # A new pool is empty and has to connect. The listener interrupts that by raising the arguments.
    token = _ASKING.set(True)
    pool = engine.pool.recreate()
    try:
        with suppress(Exception):  # an engine with a `creator` has no such event, and connects
            pool.connect().close()
    except _ConnectArgs as shown:
        arguments |= shown.args[0]
    finally:
        _ASKING.reset(token)
        pool.dispose()

    return arguments


def _show_connect_args(dialect: object, record: object, arguments: object, options: dict[str, Any]) -> None:
    if _ASKING.get():
        raise _ConnectArgs(dict(options))


def _wrong_test(asynchronous: bool) -> UsageError:
    call = "`await app.test_async(events, async_session)`" if asynchronous else "app.test(events, session)"
    kind = "asynchronous" if asynchronous else "not asynchronous"
    return UsageError(f"the consumer's sessions are {kind}", remedy=f"use {call}")
