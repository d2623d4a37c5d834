"""The adapter for SQLAlchemy 2 on psycopg, psycopg2 or asyncpg.

Statements use SQLAlchemy's connection. SQLAlchemy therefore starts the transaction, logs the statements,
applies its prepared statement settings for PgBouncer, and raises its own errors.

Our listeners are added to individual sessions, not to the class. SQLAlchemy fails if a list of listeners
changes while it is calling them, and this module may be imported at any time, when the first event is
written.
"""

from __future__ import annotations

import inspect
import sys
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final

from sqlalchemy import Connection, event
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.orm import Session, SessionTransaction, scoped_session

from outbox_connectors.errors import UsageError
from outbox_connectors.shared.postgres.drivers.protocol import (
    Rows,
    Values,
    closed,
    numbered,
    plain_rows,
    pyformat,
)

# Keys of Session.info.
_CALLS: Final = "outbox_calls"  # our coroutines of this transaction
_UNCOMMITTED: Final = "outbox_uncommitted"  # the first _Write of this transaction; None after its end


@dataclass(frozen=True)
class _Write:
    caller: str
    savepoint: SessionTransaction | None  # in which it was made
    during: BaseException | None  # the exception that was being handled then


@dataclass
class _Blocking:
    connection: Connection

    @property
    def autocommit(self) -> bool:
        pooled: Any = self.connection.connection
        if self.connection.dialect.name == "sqlite":
            sqlite = pooled.driver_connection
            return sqlite.isolation_level is None and not sqlite.in_transaction

        if not pooled.dbapi_connection.autocommit:
            return False
        raw = pooled.driver_connection  # it may have executed a BEGIN of its own
        return not (raw.is_in_transaction() if self._on_asyncpg else raw.info.transaction_status)

    @property
    def server_encoding(self) -> str:
        raw: Any = self.connection.connection.driver_connection
        if self._on_asyncpg:
            return str(raw.get_settings().server_encoding)
        return str(raw.info.parameter_status("server_encoding"))

    @property
    def _on_asyncpg(self) -> bool:
        return self.connection.dialect.driver == "asyncpg"

    def execute(self, statement: str | bytes, values: Values) -> Rows:
        form = numbered if self._on_asyncpg else pyformat
        text, sent = form(statement, values)
        # Wrap the row in a list. Otherwise, a tuple that starts with a list would be treated as many rows.
        result = self.connection.exec_driver_sql(text, [sent])
        return plain_rows(result) if result.returns_rows else []


@dataclass
class _Asynchronous:
    """Runs the blocking adapter in SQLAlchemy's greenlet, as AsyncSession does for its own methods."""

    held: Any
    blocking: _Blocking

    @property
    def autocommit(self) -> bool:
        return self.blocking.autocommit

    @property
    def server_encoding(self) -> str:
        return self.blocking.server_encoding

    async def execute(self, statement: str | bytes, values: Values) -> Rows:
        rows: Rows = await self.held.run_sync(lambda _: self.blocking.execute(statement, values))
        return rows


def join(held: Connection | Session | scoped_session[Any]) -> _Blocking:
    """Adapt a Connection, or flush a Session and adapt its connection."""
    if isinstance(held, Connection):
        return _adapt(held)

    session = held if isinstance(held, Session) else held()
    joined = _adapt(_connection_of(session))
    if not session._flushing:  # true if called from a flush listener
        session.flush()
    return joined


async def join_async(held: Any) -> _Asynchronous:
    """Adapt an AsyncConnection, an AsyncSession or an async_scoped_session."""
    held = held() if callable(held) else held
    if getattr(held, "sync_connection", held) is None:
        raise UsageError("the connection is not open yet", remedy="use `async with engine.begin() as conn:`")
    return _Asynchronous(held, await held.run_sync(join))


def expect_await(held: Any, coroutine: Any) -> None:
    """Register a coroutine that must have started before the session commits."""
    session = _session_of(held)
    if session is None:
        return

    if _CALLS not in session.info:
        event.listen(session, "before_commit", refuse_commit_without_await)
        event.listen(session, "after_transaction_end", _forget_calls)
    session.info[_CALLS] = [*_not_started(session), coroutine]


def _session_of(held: Any) -> Session | None:
    session = held() if callable(held) else held
    session = getattr(session, "sync_session", session)
    return session if isinstance(session, Session) else None


def _not_started(session: Session) -> list[Any]:
    calls = session.info.get(_CALLS, ())
    return [call for call in calls if inspect.getcoroutinestate(call) == inspect.CORO_CREATED]


def refuse_commit_without_await(session: Session) -> None:
    """Raise UsageError if a `must_be_awaited` function was called with this session but not awaited."""
    for coroutine in _not_started(session):
        raise UsageError(
            f"{coroutine.__name__}() was not awaited, so your data would be committed without it",
            remedy="roll back, and put `await` before the call",
        )


def _forget_calls(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        session.info[_CALLS] = []  # Python then warns of those that were never awaited


def expect_commit(held: Any, caller: str) -> None:
    """Make the session raise UsageError if it is closed before this transaction's commit or rollback."""
    session = _session_of(held)
    if session is None or isinstance(session.get_bind(), Connection):  # its owner ends the transaction
        return

    if _UNCOMMITTED not in session.info:
        event.listen(session, "after_commit", _note_commit)
        event.listen(session, "after_rollback", _note_rollback)
        event.listen(session, "after_transaction_end", _raise_if_undecided)
        _watch_async_close(session)

    if session.info.get(_UNCOMMITTED) is None:
        session.info[_UNCOMMITTED] = _Write(caller, session.get_nested_transaction(), sys.exception())
        _watch_flask_request(session)


def _forget_if_failing(session: Session) -> None:
    """Treat an exception that was raised after the write as a rollback."""
    write = session.info.get(_UNCOMMITTED)
    if write is not None and sys.exception() not in (None, write.during):
        session.info[_UNCOMMITTED] = None


def _watch_async_close(session: Session) -> None:
    """Look for an exception when an AsyncSession's `close` is called. It then runs in another task."""
    extension = sys.modules.get("sqlalchemy.ext.asyncio")
    if extension is None or (asynchronous := extension.async_session(session)) is None:
        return
    original = asynchronous.close

    def close() -> Any:
        _forget_if_failing(session)
        return original()

    asynchronous.close = close


def _watch_flask_request(session: Session) -> None:
    """Treat an error response as a rollback. Flask closes the session after it has handled the exception."""
    flask = sys.modules.get("flask")
    if flask is None or not flask.has_request_context():
        return

    def note_response(response: Any) -> Any:
        if response.status_code >= HTTPStatus.BAD_REQUEST:
            session.info[_UNCOMMITTED] = None
        return response

    flask.after_this_request(note_response)


def _note_commit(session: Session) -> None:
    if not session.in_nested_transaction():
        session.info[_UNCOMMITTED] = None


def _note_rollback(session: Session) -> None:
    """Clear the record of uncommitted writes if this rollback has undone the first write."""
    write = session.info.get(_UNCOMMITTED)
    rolled_back = session.get_nested_transaction()
    enclosing = None if write is None else write.savepoint
    while enclosing is not None and enclosing is not rolled_back:
        enclosing = enclosing.parent

    if enclosing is rolled_back:
        session.info[_UNCOMMITTED] = None


def _raise_if_undecided(session: Session, transaction: SessionTransaction) -> None:
    """Raise if the outermost transaction has ended, and a write was neither committed nor rolled back.

    SQLAlchemy has returned the connection to its pool by now, and the session can be used again.
    """
    if transaction.parent is not None:
        return

    _forget_if_failing(session)
    write, session.info[_UNCOMMITTED] = session.info.get(_UNCOMMITTED), None
    if write is not None:
        raise UsageError(
            f"what {write.caller} wrote is lost, because its session was closed without a commit",
            remedy="call it before you commit your data, or call rollback() to discard the write on purpose",
        )


def vendor_of(held: Any) -> str:
    """Return the kind of database of any connection or session."""
    held = held() if callable(held) else held
    try:
        # Call the AsyncSession itself, because in a handler its synchronous session would connect.
        bind = held.get_bind() if hasattr(held, "get_bind") else held
    except UnboundExecutionError:
        raise UsageError(
            "the session has no engine, or has a separate engine for each model",
            remedy='flush it, and pass session.connection(bind_arguments={"mapper": YourModel})',
        ) from None
    return str(bind.engine.dialect.name)


def _connection_of(session: Session) -> Connection:
    """Return the connection of the session's transaction. Raises UsageError if none has begun.

    A session that has no connection yet takes one from its engine's pool, and may wait for it.
    """
    bind = session.get_bind()
    # A closed session looks like a new one. It would begin a transaction here that nobody commits.
    if not session.in_transaction() and not (isinstance(bind, Connection) and bind.in_transaction()):
        raise UsageError(
            "the session has no transaction: it is closed, committed or not yet begun",
            remedy="call it inside `session.begin()`, or between session.add() and the commit",
        )
    return session.connection()


def _adapt(connection: Connection) -> _Blocking:
    """Adapt a connection. Raises UsageError if it is closed, or its PostgreSQL driver is not supported."""
    dialect = connection.dialect
    if dialect.name == "postgresql" and dialect.driver not in ("psycopg", "psycopg2", "asyncpg"):
        raise UsageError(
            f"the driver {dialect.driver} is not supported", remedy="use psycopg, psycopg2 or asyncpg"
        )
    if connection.closed:
        raise closed()
    return _Blocking(connection)
