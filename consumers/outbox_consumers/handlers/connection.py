"""The `conn` argument of a handler: a psycopg connection that cannot commit or roll back.

Each attempt gets a new connection object, which borrows the libpq connection (`pgconn`) of a pooled
connection. psycopg passes all its I/O through the method `wait`. That is where the object borrows the
connection and begins the transaction, and where it rejects statements from a task that has outlived the
handler.

A handler can bypass `wait` by using `pgconn` itself, so reading that attribute begins the transaction too.
psycopg also reads `pgconn` in calls that send nothing, for example to create a cursor. Those calls set
`_NOT_SENDING`.

If the first statement of a synchronous handler has parameters, BEGIN and the guard cursor's declaration are
sent in the same round trip, in psycopg's pipeline mode. Asynchronous handlers do not use that mode, because a
task can be cancelled between any two statements, and the handler's other tasks would add their statements to
the pipeline.
"""

from __future__ import annotations

import asyncio
import select
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping
from contextlib import ExitStack, aclosing, asynccontextmanager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import lru_cache, partial
from typing import Any, Final, NoReturn, Protocol

import psycopg
from psycopg import pq
from psycopg.adapt import AdaptersMap
from psycopg.sql import Composable

from outbox_consumers.errors import HandlerInterrupted, UsageError
from outbox_consumers.handlers.executor import run_blocking
from outbox_consumers.handlers.statements import BoundStatement, Script, StatementKind, kind_of
from outbox_consumers.handlers.versions import SUPPORTED
from outbox_consumers.inbox.own_pipelines import own_pipeline

_NOT_CONNECTED: Final = pq.PGconn.connect_start(b"not a connection string")

# These belong to one thread or task, because several may share a connection.
_NOT_SENDING: Final = ContextVar("not_sending", default=False)  # `pgconn` is read, but not used for I/O
_UNBOUND: Final = ContextVar("unbound", default=False)  # a new cursor must not keep `pgconn`
_SYNCED: Final = ContextVar("synced", default=False)  # the pipeline that is ending has sent its last Sync


class _Set:
    """Sets a flag for a `with` block. This is a class because `contextmanager` costs three times as much."""

    __slots__ = ("_flag", "_token")

    def __init__(self, flag: ContextVar[bool]) -> None:
        self._flag = flag

    def __enter__(self) -> None:
        self._token = self._flag.set(True)

    def __exit__(self, *_: object) -> None:
        self._flag.reset(self._token)


def require_psycopg_internals() -> None:
    """Raise UsageError if psycopg lacks one of the undocumented attributes that this module relies on."""
    missing = set()
    for conn in (psycopg.Connection(_NOT_CONNECTED), psycopg.AsyncConnection(_NOT_CONNECTED)):
        missing |= {name for name in ("_prepared", "lock", "wait") if not hasattr(conn, name)}
    if not hasattr(psycopg.AsyncCursor, "_pgconn"):
        missing.add("_pgconn")
    if not hasattr(psycopg.Pipeline(psycopg.Connection(_NOT_CONNECTED)), "result_queue"):
        missing.add("result_queue")

    if missing:
        major, minor = SUPPORTED["psycopg"][1]
        raise UsageError(
            f"handlers cannot use psycopg {psycopg.__version__}, which lacks {', '.join(sorted(missing))}",
            remedy=f"upgrade outbox-pipeline, or run pip install 'psycopg<{major}.{minor + 1}'",
        )


class ConnectionOwner(Protocol):
    """The interface through which a handler's connection uses its transaction."""

    refusal: Exception | None  # once set, it fails the attempt even if the handler catches the error
    notice_handlers: list[Callable[[psycopg.errors.Diagnostic], None]]
    coroutines: list[Coroutine[Any, Any, Any]]  # that the handler has to await

    @property
    def begun(self) -> bool:
        """Whether a statement has been sent."""

    @property
    def guarded(self) -> bool:
        """Whether the guard cursor has been declared."""

    def pooled(self) -> psycopg.Connection[Any]:
        """Return the pooled connection on which the statements run.

        An asynchronous handler may not have borrowed it yet. For a synchronous handler, this call borrows the
        connection, so even reading `pgconn` may wait for the pool.
        """

    def held_connection(self) -> Any:
        """Return the pooled connection if it has been borrowed, or else None."""

    def template(self) -> psycopg.Connection[Any]:
        """Return a connection for reading settings, without reserving it. Prefers this transaction's."""

    async def borrow(self) -> None:
        """Wait until no other transaction uses the pooled connection."""

    async def begin(self, level: psycopg.IsolationLevel | None) -> None:
        """Borrow the connection, and begin the transaction unless it has begun."""

    def begin_blocking(self, level: psycopg.IsolationLevel | None) -> None:
        """Blocking version of `begin`, for a caller that cannot await."""

    def take_opening(self, level: psycopg.IsolationLevel | None) -> list[str]:
        """Return the statements that `begin` would send on the borrowed connection. The caller sends them."""

    def inspect(self, statement: str) -> None:
        """Check the handler's next statement, and raise an error if it is not allowed."""

    def note_answer(self) -> None:
        """Record that the transaction is idle from now on."""

    def note_cancellation(self) -> None:
        """Record that a task was cancelled while it was waiting for a statement."""

    def require_running(self) -> None:
        """Raise an error if the handler has already returned."""

    def ended_by_handler(self) -> Exception:
        """Record in `refusal` that the handler tried to end the transaction, and return that error."""


class SharingConnection(psycopg.BaseConnection[Any]):
    """A connection that shares a pooled connection's libpq connection, adapters and prepared statements."""

    def __init__(self, pooled: Callable[[], psycopg.Connection[Any]]) -> None:
        super().__init__(_NOT_CONNECTED)
        self.pooled: Callable[[], psycopg.Connection[Any]] | None = pooled  # None once it is given back

    def __del__(self, *_: object) -> None:
        """Suppress psycopg's warning about an open connection. The pool closes the connection."""

    @property
    def pgconn(self) -> pq.abc.PGconn:
        if self.pooled is None:
            return _NOT_CONNECTED
        pooled = self.pooled()
        # The names of prepared statements belong to the server's session. psycopg has no public way to share
        # them, and without them each statement would be planned again.
        self._prepared = pooled._prepared
        return pooled.pgconn

    @pgconn.setter
    def pgconn(self, value: pq.abc.PGconn) -> None:
        """Ignore the value that psycopg's constructor assigns."""

    @property
    def adapters(self) -> AdaptersMap:
        return psycopg.adapters if self.pooled is None else self.pooled().adapters


class OwnConnection(SharingConnection, psycopg.Connection[Any]):
    """The connection for our own statements in the transaction of a synchronous handler."""


class AsyncOwnConnection(SharingConnection, psycopg.AsyncConnection[Any]):
    """The connection for our own statements in the transaction of an asynchronous handler."""


class _QuotingContext:
    """A stand-in for a handler's connection in calls such as `query.as_string(conn)`, which send nothing."""

    def __init__(self, conn: _GuardedConnection) -> None:
        self._conn = conn

    def __getattr__(self, name: str) -> Any:
        return self._conn.libpq if name == "pgconn" else getattr(self._conn, name)


class _GuardedConnection(SharingConnection):
    cursor_factory: Any

    def __init__(self, owner: ConnectionOwner) -> None:
        super().__init__(owner.pooled)
        self.owner = owner
        self.users = 0  # statements and savepoint blocks that have not ended
        self._level: psycopg.IsolationLevel | None = None
        self._begun_on: pq.abc.PGconn | None = None  # psycopg reads `pgconn` many times for each statement

    def __repr__(self) -> str:
        with _Set(_NOT_SENDING):
            return super().__repr__()

    @property
    def pgconn(self) -> pq.abc.PGconn:
        if _UNBOUND.get():
            return _NOT_CONNECTED
        if self._begun_on is not None:
            return self._begun_on

        if self.pooled is not None and not (self.owner.begun or _NOT_SENDING.get()):
            self._begin_blocking()
        pgconn = super().pgconn
        if self.pooled is not None and self.owner.guarded:
            self._begun_on = pgconn
        return pgconn

    @pgconn.setter
    def pgconn(self, value: pq.abc.PGconn) -> None:
        """Ignore the value that psycopg's constructor assigns."""

    @property
    def libpq(self) -> pq.abc.PGconn:
        """The same object as `pgconn`, but reading it does not begin the transaction."""
        return super().pgconn

    @property
    def closed(self) -> bool:
        return self.libpq.status == pq.ConnStatus.BAD

    broken = closed  # a handler cannot close it

    @property
    def info(self) -> psycopg.ConnectionInfo:
        return psycopg.ConnectionInfo(self.libpq)

    @property
    def connection(self) -> Any:
        return self if self.owner.begun else _QuotingContext(self)

    @property
    def isolation_level(self) -> psycopg.IsolationLevel | None:
        return self._level

    @isolation_level.setter
    def isolation_level(self, value: psycopg.IsolationLevel | None) -> None:
        if self.owner.begun:
            raise psycopg.errors.ActiveSqlTransaction("the isolation level must be set before any statement")
        self._level = None if value is None else psycopg.IsolationLevel(value)

    def add_notice_handler(self, callback: Callable[[psycopg.errors.Diagnostic], None]) -> None:
        self.owner.notice_handlers.append(callback)

    def remove_notice_handler(self, callback: Callable[[psycopg.errors.Diagnostic], None]) -> None:
        self.owner.notice_handlers.remove(callback)

    def detach(self) -> None:
        """Stop using the pooled connection, which goes back to the pool."""
        self.pooled = self._begun_on = None

    def refuse(self, *arguments: Any, **options: Any) -> NoReturn:
        raise self.owner.ended_by_handler()

    def _begin_blocking(self) -> None:
        with self._in_use():
            self.owner.begin_blocking(self._level)

    def _has_synced(self) -> bool:
        """Return whether psycopg is about to end a pipeline whose results have all arrived.

        psycopg would send Sync and then Flush. The Flush message suspends the server's
        idle_in_transaction_session_timeout until the next statement (seen on PostgreSQL 18). To avoid this,
        `pipeline` fetches the results with a plain Sync, and `wait` skips psycopg's final messages.
        """
        return _SYNCED.get() and self.libpq.transaction_status != pq.TransactionStatus.ACTIVE

    @contextmanager
    def _in_use(self) -> Iterator[None]:
        self.owner.require_running()
        self.users += 1
        try:
            yield
        finally:
            self.users -= 1
            self.owner.note_answer()


def _inspect(cursor: Any, query: Any) -> str:
    """Return a statement's text. Raises an error if the statement would end the transaction."""
    if isinstance(query, Composable):
        with _Set(_NOT_SENDING):
            query = query.as_string(cursor)
    elif isinstance(query, bytes):
        query = query.decode(errors="replace")
    elif not isinstance(query, str):  # a template string has its text in parts
        query = " ".join(getattr(query, "strings", [str(query)]))
    cursor.connection.owner.inspect(query)
    return str(query)


def _fits_a_pipeline(text: str, params: Any) -> bool:
    """Return whether a statement can run in a pipeline.

    Only statements with parameters qualify, because they cannot be COPY or contain several commands.
    """
    has_parameters = bool(params) and (not isinstance(params, Mapping) or "%(" in text)
    return has_parameters and psycopg.capabilities.has_pipeline()


def _needs_own_pipeline(conn: _GuardedConnection) -> bool:
    """Return whether `executemany` would start a pipeline, and so must run inside our `pipeline()`."""
    return psycopg.capabilities.has_pipeline() and not conn.libpq.pipeline_status


def _decoded(query: Any) -> Any:
    """Decode a statement given as bytes, because OpenTelemetry's SQL commenter corrupts bytes."""
    return query.decode() if isinstance(query, bytes) else query


class _Cursor(psycopg.Cursor[Any]):
    connection: HandlerConnection

    def execute(self, query: Any, params: Any = None, **options: Any) -> Any:
        conn = self.connection
        with conn.lock:
            text = _inspect(self, query)
            if conn.owner.begun or not _fits_a_pipeline(text, params):
                return super().execute(query, params, **options)
            return conn.open_with(partial(super().execute, query, params, **options))

    def executemany(self, *arguments: Any, **options: Any) -> None:
        conn = self.connection
        with conn.lock, conn.pipeline() if _needs_own_pipeline(conn) else nullcontext():
            super().executemany(*arguments, **options)


@lru_cache(maxsize=64)
def _traced_cursor(traced: Any) -> type:
    """Combine a tracing cursor class with `_Cursor`. The tracer runs first, so spans cover the pipeline."""

    class TracedCursor(traced, _Cursor):  # type: ignore[misc]
        def execute(self, query: Any, *arguments: Any, **options: Any) -> Any:
            with _Set(_NOT_SENDING):  # the tracer may convert the statement to text
                return super().execute(_decoded(query), *arguments, **options)

        def executemany(self, query: Any, *arguments: Any, **options: Any) -> None:
            super().executemany(_decoded(query), *arguments, **options)

    return TracedCursor


class _AsyncCursor(psycopg.AsyncCursor[Any]):
    """A cursor that is not bound to a pooled connection until its first statement runs."""

    connection: AsyncHandlerConnection

    @property
    def _pgconn(self) -> pq.abc.PGconn:
        return self.connection.libpq

    @_pgconn.setter
    def _pgconn(self, value: pq.abc.PGconn) -> None:
        """Ignore the constructor's value. psycopg has no public API to change a cursor's connection."""

    def execute(self, query: Any, *arguments: Any, **options: Any) -> Any:
        return self.connection.expect_await(self._execute(query, *arguments, **options))

    async def _execute(self, query: Any, *arguments: Any, **options: Any) -> Any:
        await self.connection.borrow()
        # Beginning here keeps the guard independent of `wait`. SET and LOCK may precede the guard.
        if kind_of(_inspect(self, query)) is StatementKind.PLAIN:
            await self.connection.ensure_begun()
        with _Set(_NOT_SENDING):  # a tracer may convert the statement to text
            return await super().execute(_decoded(query), *arguments, **options)

    def executemany(self, *arguments: Any, **options: Any) -> Any:
        return self.connection.expect_await(self._executemany(*arguments, **options))

    async def _executemany(self, query: Any, *arguments: Any, **options: Any) -> None:
        conn = self.connection
        await conn.ensure_begun()
        async with conn.lock.reentrant(), conn.pipeline() if _needs_own_pipeline(conn) else nullcontext():
            await super().executemany(_decoded(query), *arguments, **options)

    async def stream(self, *arguments: Any, **options: Any) -> Any:
        await self.connection.borrow()
        rows: Any = super().stream(*arguments, **options)
        async with aclosing(rows):
            async for row in rows:
                yield row


@lru_cache(maxsize=64)
def _traced_async_cursor(traced: Any) -> type:
    """Combine a tracing cursor class with `_AsyncCursor`, which runs first to detect a missing `await`."""
    return type("TracedAsyncCursor", (_AsyncCursor, traced), {})


class _TaskLock(asyncio.Lock):
    """A lock that a task may acquire again inside `reentrant`.

    Outside that block, the lock is not reentrant. For example, a task that has abandoned a `stream` must wait
    until the stream is closed.
    """

    _holder: object = None

    @asynccontextmanager
    async def reentrant(self) -> AsyncIterator[None]:
        async with self:
            self._holder = asyncio.current_task()
            try:
                yield
            finally:
                self._holder = None

    async def __aenter__(self) -> None:
        if self._holder is None or self._holder is not asyncio.current_task():
            await self.acquire()

    async def __aexit__(self, *_: object) -> None:
        if self._holder is None:
            self.release()


class HandlerConnection(_GuardedConnection, psycopg.Connection[Any]):
    """The connection of a synchronous handler."""

    commit = rollback = close = set_autocommit = set_read_only = _GuardedConnection.refuse

    def __init__(self, owner: ConnectionOwner, traced: type | None) -> None:
        super().__init__(owner)
        self.pooled = self._borrow
        self.cursor_factory = _Cursor if traced is None else _traced_cursor(traced)
        # psycopg takes this lock for each statement. The cursor holds it for the whole `open_with`.
        self.lock = threading.RLock()  # type: ignore[assignment]
        self._opening = False  # `open_with` is running

    def _borrow(self) -> Any:
        """Return the pooled connection. It is borrowed only once, even by a multithreaded handler."""
        if (held := self.owner.held_connection()) is not None:
            return held
        with self.lock:
            self.owner.require_running()
            return self.owner.pooled()

    def _begin_blocking(self) -> None:
        with self.lock:
            super()._begin_blocking()

    @property
    def autocommit(self) -> bool:
        """Always False: the handler's statements run in the attempt's transaction."""
        return False

    @autocommit.setter
    def autocommit(self, value: bool) -> None:
        self.refuse()

    def open_with(self, execute: Callable[[], Any]) -> Any:
        """Send BEGIN, the guard and the statement of `execute` in one round trip, and wait for the results.

        The server skips the statement if BEGIN or the guard has failed (libpq docs, Pipeline Mode).
        """
        with self._in_use():
            run_blocking(self.owner.borrow())
            opening = self.owner.take_opening(self._level)

            self._opening = True
            try:
                pgconn = self.pgconn
                with own_pipeline(pgconn), self.pipeline() as pipeline:
                    for statement in opening:  # a cursor would send each one separately
                        pgconn.send_query_params(statement.encode(), None)
                        pipeline.result_queue.append(None)
                    return execute()
            finally:
                self._opening = False

    @contextmanager
    def pipeline(self) -> Iterator[psycopg.Pipeline]:
        """Run the block in pipeline mode, and end it with a plain Sync (see `_has_synced`)."""
        with ExitStack() as ending, super().pipeline() as pipeline:
            try:
                yield pipeline
            except BaseException:
                with suppress(Exception):
                    pipeline.sync()
                raise
            else:
                pipeline.sync()
            finally:
                ending.enter_context(_Set(_SYNCED))

    def set_isolation_level(self, value: psycopg.IsolationLevel | None) -> None:
        self.isolation_level = value

    def cursor(self, *arguments: Any, **options: Any) -> Any:
        self.owner.require_running()
        with _Set(_NOT_SENDING):
            return super().cursor(*arguments, **options)

    def wait(self, *arguments: Any, **options: Any) -> Any:
        """Perform psycopg's I/O, after borrowing a connection and beginning the transaction if necessary."""
        if self._has_synced():
            return None
        if self._opening:
            return super().wait(*arguments, **options)

        with self._in_use():
            run_blocking(self.owner.begin(self._level))
            return super().wait(*arguments, **options)


class AsyncHandlerConnection(_GuardedConnection, psycopg.AsyncConnection[Any]):
    """The connection of an asynchronous handler."""

    commit = rollback = close = set_autocommit = set_read_only = _GuardedConnection.refuse

    def __init__(self, owner: ConnectionOwner, traced: type | None) -> None:
        super().__init__(owner)
        self.cursor_factory = _AsyncCursor if traced is None else _traced_async_cursor(traced)
        # psycopg takes this lock for each statement. `executemany` holds it for its whole pipeline.
        self.lock: _TaskLock = _TaskLock()

    def expect_await(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Track and return a coroutine that the handler must await, such as `outbox.add_async(...)`."""
        self.owner.coroutines.append(coroutine)
        return coroutine

    async def set_isolation_level(self, value: psycopg.IsolationLevel | None) -> None:
        self.isolation_level = value

    async def borrow(self) -> None:
        """Borrow a pooled connection. If an access to `pgconn` selected one earlier, wait for that one."""
        self.owner.require_running()
        await self.owner.borrow()

    async def ensure_begun(self) -> None:
        """Begin the transaction now, before psycopg reads `pgconn`, which would block the event loop."""
        await self.borrow()
        if not self.owner.begun:
            async with self.lock:
                with self._in_use():
                    await self.owner.begin(self._level)

    def cursor(self, name: str = "", *, binary: bool = False, row_factory: Any = None, **options: Any) -> Any:
        self.owner.require_running()
        ours = isinstance(self.cursor_factory, type) and issubclass(self.cursor_factory, _AsyncCursor)
        if name or not ours:  # such a cursor keeps its libpq connection
            with _Set(_NOT_SENDING):
                return super().cursor(name, binary=binary, row_factory=row_factory, **options)

        # The cursor's constructor reads from the connection, which must not choose a pooled one yet. It gets
        # a dead `pgconn`: if a later psycopg kept that, statements would fail instead of joining the
        # transaction of another event.
        self.pooled = self.owner.template
        try:
            with _Set(_UNBOUND):
                cursor = self.cursor_factory(self, row_factory=row_factory)
        finally:
            self.pooled = self.owner.pooled
        cursor.format = pq.Format.BINARY if binary else pq.Format.TEXT
        return cursor

    def execute(self, *arguments: Any, **options: Any) -> Any:
        return self.expect_await(self._execute(*arguments, **options))

    async def _execute(self, *arguments: Any, **options: Any) -> Any:
        await self.borrow()
        return await super().execute(*arguments, **options)

    async def wait(self, *arguments: Any, **options: Any) -> Any:
        if self._has_synced():
            return None

        with self._in_use():
            await self.owner.begin(self._level)
            self.owner.require_running()
            try:
                return await super().wait(*arguments, **options)
            except asyncio.CancelledError:
                self.owner.note_cancellation()
                if self.closed:  # by psycopg, which is no outage
                    self.owner.refusal = HandlerInterrupted(
                        "a statement was cancelled twice, which closes its connection",
                        remedy="limit the statement with asyncio.timeout or SET LOCAL statement_timeout",
                    )
                raise

    @asynccontextmanager
    async def transaction(self, *arguments: Any, **options: Any) -> AsyncIterator[psycopg.AsyncTransaction]:
        """Run the block in a savepoint, after beginning the attempt's transaction if necessary."""
        with self._in_use():
            await self.ensure_begun()
            async with super().transaction(*arguments, **options) as savepoint:
                yield savepoint

    @asynccontextmanager
    async def pipeline(self) -> AsyncIterator[psycopg.AsyncPipeline]:
        """Run the block in pipeline mode, and end it with a plain Sync (see `_has_synced`)."""
        await self.ensure_begun()
        with ExitStack() as ending:
            async with super().pipeline() as pipeline:
                try:
                    yield pipeline
                except BaseException:
                    with suppress(Exception):
                        await pipeline.sync()
                    raise
                else:
                    await pipeline.sync()
                finally:
                    ending.enter_context(_Set(_SYNCED))


async def send(pgconn: pq.abc.PGconn, statements: Script, *, asynchronous: bool) -> str:
    """Execute statements in one round trip, and return the last command tag. Raises the first error.

    No statement runs after one has failed. A cancellation is raised only after the server has responded, so
    that the connection remains usable. libpq's `exec` is not used because it returns only the last error,
    which hides why the server terminated a session.
    """
    texts = [statement for statement in statements if isinstance(statement, str)]
    cancellations: list[asyncio.CancelledError] = []
    if len(texts) == len(statements):
        pgconn.send_query(";".join(texts).encode())
        results = await _read_results(pgconn, cancellations, asynchronous=asynchronous)
    else:
        with own_pipeline(pgconn):
            _send_pipeline(pgconn, statements)
            results = await _read_results(pgconn, cancellations, asynchronous=asynchronous)

    if cancellations:
        raise cancellations[0]
    for result in results:
        if result.status == pq.ExecStatus.FATAL_ERROR:
            error = psycopg.errors.error_from_result(result)
            raise error if error.sqlstate else psycopg.OperationalError(str(error))
    return (results[-1].command_status or b"").decode()


async def _read_results(
    pgconn: pq.abc.PGconn, cancellations: list[asyncio.CancelledError], *, asynchronous: bool
) -> list[pq.abc.PGresult]:
    results: list[pq.abc.PGresult] = []
    while True:
        if asynchronous:
            await _wait_until_readable(pgconn, cancellations)
        else:
            _block_until_readable(pgconn)

        # In a pipeline, None follows the result of each statement, and PIPELINE_SYNC marks the end.
        if (result := pgconn.get_result()) is None:
            if pgconn.pipeline_status == pq.PipelineStatus.OFF or pgconn.status == pq.ConnStatus.BAD:
                return results
        elif result.status == pq.ExecStatus.PIPELINE_SYNC:
            pgconn.exit_pipeline_mode()
        else:
            results.append(result)


def _send_pipeline(pgconn: pq.abc.PGconn, statements: Script) -> None:
    """Send statements in pipeline mode, which is required to combine statements that have parameters."""
    pgconn.enter_pipeline_mode()
    for statement in statements:
        bound = BoundStatement(statement) if isinstance(statement, str) else statement
        values = list(bound.parameters)  # psycopg 3.2 rejects a tuple
        pgconn.send_query_params(bound.text.encode(), values, param_formats=[pq.Format.BINARY] * len(values))
    pgconn.pipeline_sync()


def _block_until_readable(pgconn: pq.abc.PGconn) -> None:
    """Wait for a result here, because psycopg's `get_result` would hold the GIL while it waits."""
    while pgconn.is_busy():
        unsent = pgconn.flush()
        if hasattr(select, "poll"):
            poller = select.poll()
            poller.register(pgconn.socket, select.POLLIN | select.POLLOUT if unsent else select.POLLIN)
            poller.poll()
        else:  # `app.test` on Windows
            select.select([pgconn.socket], [pgconn.socket] if unsent else [], [])
        pgconn.consume_input()


async def _wait_until_readable(pgconn: pq.abc.PGconn, cancellations: list[asyncio.CancelledError]) -> None:
    loop = asyncio.get_running_loop()
    while pgconn.is_busy():
        socket = pgconn.socket
        ready = asyncio.Event()
        unsent = pgconn.flush()
        loop.add_reader(socket, ready.set)
        if unsent:
            loop.add_writer(socket, ready.set)
        try:
            await ready.wait()
        except asyncio.CancelledError as cancellation:
            cancellations.append(cancellation)
        finally:
            loop.remove_reader(socket)
            if unsent:
                loop.remove_writer(socket)
        pgconn.consume_input()
