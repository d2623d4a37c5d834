"""What a handler receives as `conn`: a psycopg connection on which it cannot end the transaction.

The handler's object shares its attributes with the session's own connection, and changes its class. A wrapper
would not do: a decorator hides whether a handler is asynchronous until its coroutine exists, and by then the
coroutine holds the connection. So that same object has to become an AsyncConnection.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache, wraps
from typing import Any, Final, NoReturn

import psycopg
from psycopg import pq
from psycopg._cursor_base import BaseCursor
from psycopg.abc import PQGen
from psycopg.generators import execute
from psycopg.sql import Composable

from outbox_consumers.errors import TransactionEndedByHandler, UsageError
from outbox_consumers.handlers.statements import StatementKind, kind_of

# PostgreSQL runs the query of a holdable cursor at COMMIT, and this query fails. So nobody can commit before
# the cursor is closed, and it can be closed only in the transaction that declared it.
OPEN_GUARD: Final = (
    b"DECLARE outbox_guard CURSOR WITH HOLD FOR SELECT current_setting('a handler must not commit')"
)
CLOSE_GUARD: Final = b"CLOSE outbox_guard;"
_RESTORED: Final = ("lock", "cursor_factory", "server_cursor_factory", "row_factory")  # after each call
_IDLE: Final = pq.TransactionStatus.IDLE
_CANCEL_SECONDS: Final = 5.0  # for the requests that cancel a statement
# How often to look whether a task has left a dead socket, for which it needs a few turns of the event loop.
_LOOKS, _LOOK_SECONDS = 50, 0.01


@dataclass(slots=True)
class TransactionState:
    """What is known about the transaction in which handlers run."""

    guarded: bool = False  # OPEN_GUARD was executed
    stateful: bool = False  # a handler left something that the next one would see
    role: bool = False  # a handler may have changed the role
    setting: bool = False  # the statement about to be sent is of the kind SETTING
    statements: list[Coroutine[Any, Any, Any]] = field(default_factory=list)  # that a handler has to await


def transaction_ended(savepoint: str = "with conn.transaction():") -> TransactionEndedByHandler:
    """Return the error for a handler that tried to end the transaction."""
    return TransactionEndedByHandler(
        "a handler tried to end the transaction that records its event, or to make it read only",
        remedy="return from the handler to commit, raise an exception to roll back, "
        f"or use `{savepoint}` for a savepoint",
    )


def call_has_ended() -> UsageError:
    """Return the error for a task or thread that uses `conn` after its handler has returned."""
    return UsageError(
        "a handler's connection was used after the handler had returned",
        remedy="let the handler wait for every task that uses its connection",
    )


def cut_off(conn: psycopg.BaseConnection[Any]) -> None:
    """End all traffic on a connection. Unlike `close`, this keeps the number of its socket in use."""
    with socket.fromfd(conn.fileno(), socket.AF_UNSPEC, socket.SOCK_STREAM) as copy:
        copy.shutdown(socket.SHUT_RDWR)


async def _cancel_statement(conn: Any) -> None:
    """Cancel a task's statement, or the server would keep its locks until it ends.

    The request is repeated, because the server ignores one that arrives before the statement has begun.
    """
    now = asyncio.get_running_loop().time
    deadline = now() + _CANCEL_SECONDS
    while True:
        with suppress(psycopg.Error, OSError, asyncio.CancelledError):
            await conn.cancel_safe(timeout=_CANCEL_SECONDS)
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(_LOOK_SECONDS)
        if not conn.lock.held or now() > deadline:
            return


class _CallLock:
    """The lock of one asynchronous call's connection object. psycopg takes it for each statement."""

    def __init__(self, lock: Any) -> None:
        self._lock = lock if hasattr(lock, "__aenter__") else asyncio.Lock()
        self.waiting = 0  # tasks that want it
        self.held = self.ended = False

    async def __aenter__(self) -> None:
        if not self.ended:
            self.waiting += 1
            try:
                await self._lock.__aenter__()
            finally:
                self.waiting -= 1
            self.held = not self.ended
            if self.held:
                return
            await self._lock.__aexit__(None, None, None)
        raise call_has_ended()

    async def __aexit__(self, *_: object) -> None:
        self.held = False
        await self._lock.__aexit__(None, None, None)


def _refuse_late(*arguments: Any, **options: Any) -> NoReturn:
    raise call_has_ended()


def _refuse(*arguments: Any, **options: Any) -> NoReturn:
    raise transaction_ended()


def _noted(method: Callable[..., Any]) -> Any:

    @wraps(method)
    def call(self: Any, *arguments: Any, **options: Any) -> Any:
        coroutine = method(self, *arguments, **options)
        self.connection.state.statements.append(coroutine)
        return coroutine

    return call


@cache
def _inspecting(factory: Any) -> Any:
    """Derive from a cursor class one that inspects its statements."""
    if issubclass(factory, _InspectingCursor):
        return factory
    awaited = ("execute", "executemany") if issubclass(factory, psycopg.AsyncCursor) else ()
    members = {name: _noted(getattr(factory, name)) for name in awaited}
    return type(factory.__name__, (_InspectingCursor, factory), members)


def _cursor_factory(name: str) -> Any:
    """Return a property by which any cursor class that a handler chooses inspects its statements."""
    return property(
        lambda conn: _inspecting(vars(conn)[name]), lambda conn, new: vars(conn).update({name: new})
    )


class _GuardedConnection(psycopg.BaseConnection[Any]):
    state: TransactionState
    cursor_factory = _cursor_factory("cursor_factory")
    server_cursor_factory = _cursor_factory("server_cursor_factory")

    def __del__(self, *_: object) -> None:
        """Do not warn: the session closes the connection."""

    def _start_query(self) -> PQGen[None]:
        """Run by psycopg before each statement of any cursor. A job's transaction begins here."""
        state = self.state
        if not state.guarded:
            setting, state.setting = state.setting, False
            if (
                not (setting or self._autocommit or self._pipeline)
                and self.pgconn.transaction_status == _IDLE
            ):
                self.pgconn.send_query(self._get_tx_start_command() + b";" + OPEN_GUARD)  # one round trip
                result = (yield from execute(self.pgconn))[-1]
                if result.status != pq.ExecStatus.COMMAND_OK:
                    raise psycopg.errors.error_from_result(result, encoding=self.pgconn._encoding)
                state.guarded = True
                return
            yield from super()._start_query()
            if not setting:
                yield from self._exec_command(OPEN_GUARD)
                state.guarded = True
        elif self.pgconn.transaction_status == _IDLE:
            raise transaction_ended()


class HandlerConnection(_GuardedConnection, psycopg.Connection[Any]):
    """The class of a handler's connection."""

    commit = rollback = close = set_autocommit = set_read_only = _refuse

    @contextmanager
    def transaction(
        self, savepoint_name: str | None = None, force_rollback: bool = False
    ) -> Iterator[psycopg.Transaction]:
        """Open a savepoint. Outside a transaction psycopg would commit the block, so one is begun first."""
        if not self.state.guarded:
            self.execute("SELECT")
        with super().transaction(savepoint_name, force_rollback) as part:
            yield part


class AsyncHandlerConnection(_GuardedConnection, psycopg.AsyncConnection[Any]):
    """The class of a handler's connection once its result is awaited."""

    execute = _noted(psycopg.AsyncConnection.execute)
    commit = rollback = close = set_autocommit = set_read_only = _refuse

    def expect_await(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        """Note a call such as `outbox.add_async`, which the handler has to await like a statement."""
        self.state.statements.append(coroutine)

    @asynccontextmanager
    async def transaction(
        self, savepoint_name: str | None = None, force_rollback: bool = False
    ) -> AsyncIterator[psycopg.AsyncTransaction]:
        if not self.state.guarded:
            await self.execute("SELECT")
        async with super().transaction(savepoint_name, force_rollback) as part:
            yield part


class _InspectingCursor(BaseCursor[Any, Any]):
    def _start_query(self, query: Any = None) -> PQGen[None]:
        if query is not None and isinstance(self._conn, _GuardedConnection):
            text = query if query.__class__ is str else self._text(query)
            kind = kind_of(text)
            if kind is StatementKind.REFUSED:
                raise transaction_ended()
            if kind is not StatementKind.PLAIN:
                state = self._conn.state
                state.stateful, state.setting = True, kind is StatementKind.SETTING
                state.role |= "role" in text.lower()
        return super()._start_query(query)

    def _text(self, query: Any) -> str:
        if isinstance(query, Composable):
            return query.as_string(self)
        if isinstance(query, bytes):
            return query.decode(errors="replace")
        return " ".join(getattr(query, "strings", [str(query)]))  # a template string has its text in parts


class _PipelineCursor(_InspectingCursor, psycopg.Cursor[Any]):
    """The cursor of a handler with `pipeline=True`. It waits for a result where psycopg would guess."""

    _sent = False  # whether it has sent a statement

    @property
    def rowcount(self) -> int:
        self._await_result()
        return super().rowcount

    @property
    def statusmessage(self) -> str | None:
        self._await_result()
        return super().statusmessage

    @property
    def description(self) -> list[psycopg.Column] | None:
        self._await_result()
        return super().description

    @property
    def rownumber(self) -> int | None:
        self._await_result()
        return super().rownumber

    def _await_result(self) -> None:
        if self.pgresult is None and self._conn._pipeline:
            self._conn._pipeline.sync()

    def _start_query(self, query: Any = None) -> PQGen[None]:
        if self._sent and self.pgresult is None and self._conn._pipeline:
            yield from self._conn._pipeline._sync_gen()  # or the last result would pass for the next one
        yield from super()._start_query(query)

    def _maybe_prepare_gen(self, *arguments: Any, **options: Any) -> PQGen[None]:
        yield from super()._maybe_prepare_gen(*arguments, **options)
        self._sent = True
        if self._conn._pipeline:
            # Without a Sync the server does not count the session as idle, and never ends a hung handler.
            self._conn._pipeline._enqueue_sync()


class HandlerView:
    """A context manager for a handler's call, which gets `connection`. It can be entered repeatedly."""

    def __init__(self, conn: psycopg.Connection[Any], state: TransactionState) -> None:
        self.pipelined = False
        self._shared = vars(conn)
        self._shared["state"] = state
        self._own = {name: self._shared[name] for name in _RESTORED}
        self.connection = self._new_connection()

    def __enter__(self) -> None:
        if self.pipelined:
            self.connection.cursor_factory = _PipelineCursor

    def make_asynchronous(self) -> None:
        conn = self.connection
        conn.__class__ = AsyncHandlerConnection
        conn.lock = _CallLock(conn.lock)
        conn.cursor_factory, conn.server_cursor_factory = psycopg.AsyncCursor, psycopg.AsyncServerCursor

    async def take_from_tasks(self) -> bool:
        """End the call inside an event loop where its tasks live on. Returns whether one used the connection.

        If one was in a statement or a block, the connection is closed, but only after the task has left the
        socket: the loop would otherwise take the next socket with that number for this one, and not watch it.
        """
        conn = self.connection
        with suppress(asyncio.CancelledError):  # this must run to its end; the runner knows that it cancelled
            await asyncio.sleep(0)  # a task that was just created gets to its first statement
        self._detach()
        if not (conn.lock.held or conn._num_transactions or conn._pipeline):
            return bool(conn.lock.waiting)
        await _cancel_statement(conn)
        with suppress(psycopg.Error, OSError):
            cut_off(conn)
        for _ in range(_LOOKS):
            if conn.lock.held:  # to the last if the task awaits something else, such as the rows of its COPY
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(_LOOK_SECONDS)
        conn.pgconn.finish()
        return True

    def __exit__(self, *_: object) -> None:
        if self.connection.__class__ is AsyncHandlerConnection:
            self._detach()
        self._shared.update(self._own)

    def _detach(self) -> None:
        """Leave the handler's tasks with an object that cannot send anything."""
        self.connection.lock.ended = True
        self.connection.__dict__ = self._shared | {"wait": _refuse_late, "state": TransactionState()}
        self.connection = self._new_connection()

    def _new_connection(self) -> Any:
        conn = object.__new__(HandlerConnection)
        conn.__dict__ = self._shared
        return conn
