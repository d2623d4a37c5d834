"""The transaction of a handler that receives a psycopg connection.

The transaction's guard is a cursor that prevents the handler from committing (see `statements`).
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from typing import Any, Final

import psycopg
from psycopg import pq
from psycopg.pq import TransactionStatus as Status

from outbox_connectors.shared.postgres.drivers import PackedIds, Rows
from outbox_connectors.shared.postgres.drivers.protocol import Values
from outbox_connectors.shared.postgres.drivers.psycopg3 import PackedIdsDumper
from outbox_consumers.errors import HandlerInterrupted, ReadOnlyDatabase, UsageError
from outbox_consumers.event import Event
from outbox_consumers.handlers.connection import (
    AsyncHandlerConnection,
    AsyncOwnConnection,
    HandlerConnection,
    OwnConnection,
    require_psycopg_internals,
    send,
)
from outbox_consumers.handlers.cursor_factories import CursorFactories
from outbox_consumers.handlers.database import Database, require_commit
from outbox_consumers.handlers.executor import CANCEL_SECONDS, run_blocking, wait_until_done
from outbox_consumers.handlers.pool import Pool
from outbox_consumers.handlers.retry import unwrapped
from outbox_consumers.handlers.routes import Route
from outbox_consumers.handlers.silent_connections import shut_down
from outbox_consumers.handlers.statements import (
    IN_A_TEST,
    OPEN_GUARD,
    Script,
    StatementKind,
    TransactionSettings,
    kind_of,
    local_settings,
)
from outbox_consumers.handlers.transaction import (
    ConnectionBusy,
    FoundAsynchronous,
    HandlerTransaction,
    NewTransaction,
    OuterTransactionLost,
    no_connection,
    used_afterwards,
)

log = logging.getLogger("outbox_consumers")

_LOOK_SECONDS: Final = 0.01  # between checks whether a task still uses the connection
_LEAVE_SECONDS: Final = 0.5  # for a task to leave a dead socket


def psycopg_transactions(database: Database, pool: Pool) -> NewTransaction:
    """Return a factory for transactions that use the connections of a pool.

    Raises UsageError if handlers cannot work with the installed psycopg.
    """
    require_psycopg_internals()
    opening = local_settings(database) if database.pooler else ()
    settings = TransactionSettings(opening, idle_timeout=database.idle_timeout)
    return partial(PsycopgTransaction, pool, settings, factories=CursorFactories(database, pool))


def savepoints_in(conn: object) -> NewTransaction:
    """Return a factory for transactions that are savepoints on a test's connection."""
    require_psycopg_internals()
    if not isinstance(conn, psycopg.Connection):
        raise UsageError(
            "test() needs a psycopg connection, which is what the consumer's handlers receive",
            remedy="use testing.connection(dsn), or pass sessions= to the consumer",
        )
    if conn.info.transaction_status == Status.IDLE:
        if conn.autocommit:
            raise UsageError("test() needs an open transaction", remedy="use testing.connection(dsn)")
        conn.execute("SELECT")
    return partial(PsycopgSavepoint, Pool(lambda: conn, 1), IN_A_TEST)


class _State(Enum):
    """The state of a transaction. Returning the connection to the pool resets it to UNCONNECTED."""

    UNCONNECTED = auto()  # a task may have chosen a connection, or may be waiting for one
    BORROWED = auto()  # it has the connection to itself, and no transaction is open on it
    UNGUARDED = auto()  # it has begun, and the handler has sent nothing but SET and LOCK
    GUARDED = auto()


class PsycopgTransaction(HandlerTransaction):
    """A transaction that holds a connection of the pool from its first statement to its end."""

    def __init__(
        self,
        pool: Pool,
        settings: TransactionSettings,
        asynchronous: bool,
        factories: CursorFactories | None = None,
    ) -> None:
        super().__init__(settings, asynchronous=asynchronous)
        self.notice_handlers: list[Callable[[psycopg.errors.Diagnostic], None]] = []
        self.coroutines: list[Coroutine[Any, Any, Any]] = []
        self._pool = pool
        self._factories = factories
        self._request: Future[psycopg.Connection[Any]] | None = None
        self._pooled: psycopg.Connection[Any] | None = None
        self._state = _State.UNCONNECTED

        # What the handler does is independent of the state: our own statements may precede and follow it.
        self._handler_conn: HandlerConnection | AsyncHandlerConnection | None = None
        self._running = False
        self._next_is_setting = False
        self._aborted_by_cancellation = False

    @property
    def begun(self) -> bool:
        """Whether BEGIN was sent, or the server reports an open transaction."""
        pooled, state = self._pooled, self._state  # another thread of the handler may ask
        if state is _State.BORROWED and pooled is not None:
            return pooled.pgconn.transaction_status not in (Status.IDLE, Status.UNKNOWN)
        return state is not _State.UNCONNECTED

    @property
    def guarded(self) -> bool:
        return self._state is _State.GUARDED

    @property
    def _borrowed(self) -> bool:
        return self._state is not _State.UNCONNECTED

    # -- For the handler's connection

    def pooled(self) -> psycopg.Connection[Any]:
        """Return the pooled connection on which this transaction's statements run.

        A synchronous handler borrows the connection here, and may wait for the pool. An asynchronous handler
        cannot wait here, so the connection is selected now and borrowed later.
        """
        if self._pooled is not None:
            return self._pooled
        if not self.asynchronous:
            run_blocking(self.borrow())
            return self.pooled()

        if self._request is not None:  # a statement waits for any connection, or has waited
            if self._request.done():
                self._take_result(self._request)
                return self.pooled()
            self._pool.give_back(self._request)
            self._request = None

        self._pooled = self.template()
        return self._pooled

    def template(self) -> psycopg.Connection[Any]:
        """Return a connection to read settings from, preferably the one that this transaction uses.

        This neither borrows the connection nor waits. Raises NoConnection if the pool has no open connection.
        """
        try:
            return self._pooled or self._pool.choose()
        except psycopg.OperationalError as error:
            self.refusal = no_connection(error)
            raise self.refusal from error

    async def borrow(self) -> None:
        """Wait for exclusive use of a pooled connection. Raises NoConnection if the pool cannot connect."""
        while not self._borrowed:
            request = self._request = self._request or self._pool.request(self._pooled)
            if not request.done():
                with self.stopwatch.paused():
                    if self.asynchronous:
                        await wait_until_done(request)
                    else:
                        request.exception()  # blocks until the request is done
            # During the wait, `pooled` may have withdrawn the request, or the attempt may have ended.
            if request is self._request:
                self._take_result(request)
            elif not self._running:
                raise used_afterwards("connection")

    async def begin(self, level: psycopg.IsolationLevel | None = None) -> None:
        """Borrow the connection, then begin the transaction and declare its guard cursor in one round trip.

        This is called before every statement, and skips the steps that are already done. Raises an error if
        the handler has ended the transaction.
        """
        await self.borrow()
        if statements := self.take_opening(level):
            await self._send(statements)

    def begin_blocking(self, level: psycopg.IsolationLevel | None) -> None:
        """Blocking version of `begin`. In a task, it raises ConnectionBusy rather than wait for the pool."""
        if self.asynchronous and not self._borrowed:  # waiting would block the tasks that hold the pool
            self._request = self._request or self._pool.request(self._pooled)
            if not self._request.done():
                self.refusal = ConnectionBusy()
                raise self.refusal

        run_blocking(self.borrow())
        if statements := self.take_opening(level):
            run_blocking(send(self.pooled().pgconn, statements, asynchronous=False))

    def take_opening(self, level: psycopg.IsolationLevel | None) -> list[str]:
        """Return the statements that are still needed to begin the transaction and declare its guard cursor.

        They are treated as sent, so the caller must send them. Call it after `borrow`.
        """
        self._note_activity()
        if self.begun and self._status() == Status.IDLE:
            raise self.ended_by_handler()
        if self.guarded:
            return []

        statements = [] if self.begun else [self._begin_statement(level)]
        if self._next_is_setting and not self._settings.opening:
            # The guard takes a snapshot, after which SET TRANSACTION would fail.
            self._state = _State.UNGUARDED
        else:
            self._state = _State.GUARDED
            statements += [*self._settings.opening, OPEN_GUARD]

        self._next_is_setting = False
        return statements

    def inspect(self, statement: str) -> None:
        """Fail the attempt if the handler's next statement would end the transaction or make it read only.

        For any other statement, record whether it is SET or LOCK. `begin` may allow SET and LOCK to run
        before the guard cursor is declared.
        """
        kind = kind_of(statement)
        if kind is StatementKind.REFUSED:
            raise self.ended_by_handler()
        self._next_is_setting = kind is StatementKind.SETTING

    def note_answer(self) -> None:
        self._active_at = time.monotonic()

    def note_cancellation(self) -> None:
        self._aborted_by_cancellation = self._status() == Status.INERROR

    def require_running(self) -> None:
        if not self._running:
            raise used_afterwards("connection")

    def _take_result(self, request: Future[psycopg.Connection[Any]]) -> None:
        if self._borrowed:
            return
        try:
            self._pooled = request.result()
        except Exception as error:
            unreachable = isinstance(error, psycopg.OperationalError | ReadOnlyDatabase)
            self.refusal = no_connection(error) if unreachable else error
            raise self.refusal from None
        self._state = _State.BORROWED
        self._pooled.add_notice_handler(self._pass_notice)

    def _pass_notice(self, notice: psycopg.errors.Diagnostic) -> None:
        for handler in self.notice_handlers:
            handler(notice)

    # -- The call

    async def _call(self, route: Route, events: Sequence[Event]) -> None:
        """Call the handler with a new connection object, which is unusable after the handler returns."""
        if self._pool.empty:  # so that no handler is called during an outage, and a task has one to choose
            await self.borrow()
            self._give_back()

        traced = (
            None
            if self._factories is None
            else await self._factories.traced(self.asynchronous, self.stopwatch)
        )
        kind = AsyncHandlerConnection if self.asynchronous else HandlerConnection
        conn = self._handler_conn = kind(self, traced)
        if route.borrows_first:
            await self.borrow()

        self._running = True
        try:
            await self._invoke(route, conn, events)
            if conn.users and not self.asynchronous:
                raise UsageError(
                    "a handler returned while a statement was running",
                    remedy="wait for every thread that uses the connection",
                )
        finally:
            route.borrows_first |= isinstance(self.refusal, ConnectionBusy)
            if isinstance(conn, AsyncHandlerConnection):
                await self._fail_if_unfinished(conn)
            else:
                self._running = False
                with conn.lock:  # or a thread's last statement could follow our ROLLBACK, and be committed
                    pass
            self._next_is_setting = False

    async def has_failed(self) -> bool:
        """Return whether the transaction is aborted. This is called only after Skip.

        Raises HandlerInterrupted if a cancelled statement aborted the transaction.
        """
        has_failed = await super().has_failed()
        if has_failed and self._aborted_by_cancellation:  # the handler saw no error, and expects a commit
            raise HandlerInterrupted(
                "the handler raised Skip after one of its statements was cancelled, which undoes its writes",
                remedy="let the other tasks finish their statements before one raises Skip",
            )
        return has_failed

    def explain(self, error: BaseException) -> Exception | None:
        lost_unused = not self.begun and self._pooled is not None and self._pooled.closed
        if lost_unused and isinstance(unwrapped(error), psycopg.OperationalError):  # a task had chosen it
            return no_connection(error)
        return super().explain(error)

    def _unexpected_awaitable(self) -> BaseException:
        return FoundAsynchronous()  # no failure: the attempt is made again, as a task

    async def _fail_if_unfinished(self, conn: HandlerConnection | AsyncHandlerConnection) -> None:
        """Fail the attempt if the handler has left a statement unfinished.

        This sets `refusal`, which `verify` raises later. A statement that is still running is cancelled, and
        its pooled connection is closed.
        """
        await _sleep(0)  # a task that was just created gets to its first statement
        self._running = False

        states = [inspect.getcoroutinestate(coroutine) for coroutine in self.coroutines]
        for coroutine, state in zip(self.coroutines, states, strict=True):
            if state == inspect.CORO_CREATED:
                coroutine.close()

        # `users` counts the statements and savepoint blocks that have not ended.
        in_use = conn.users > 0 or (self.begun and not self._is_at_rest())
        if in_use or any(state != inspect.CORO_CLOSED for state in states):
            self.refusal = UsageError(
                "an asynchronous handler returned without awaiting one of its statements",
                remedy="use `await conn.execute(...)`, wait for every task that uses the connection, "
                "and do not put an async decorator on a synchronous handler",
            )

        if in_use and self.begun:
            await self._close_under_task(conn)

    def _is_at_rest(self) -> bool:
        pgconn = self.pooled().pgconn
        if pgconn.transaction_status == Status.ACTIVE:
            return False
        return self.pooled().closed or pgconn.pipeline_status == pq.PipelineStatus.OFF

    async def _close_under_task(self, conn: HandlerConnection | AsyncHandlerConnection) -> None:
        """Cancel a task's statement so that the server releases its locks, then close the connection.

        The cancel request is repeated, because the server ignores it if the statement has not started yet.
        The task must stop waiting on the socket before it is closed. Otherwise the event loop would mistake
        the next socket with the same file descriptor for this one, and would not watch it.
        """
        now = asyncio.get_running_loop().time
        pooled = self.pooled()

        deadline = now() + CANCEL_SECONDS
        while conn.users and self._status() == Status.ACTIVE and now() < deadline:
            with suppress(psycopg.Error, OSError, asyncio.CancelledError):
                await AsyncOwnConnection(self.pooled).cancel_safe(timeout=CANCEL_SECONDS)
            await _sleep(_LOOK_SECONDS)

        with suppress(psycopg.Error):
            shut_down(pooled.fileno())
        deadline = now() + _LEAVE_SECONDS
        while conn.users and now() < deadline:
            await _sleep(_LOOK_SECONDS)
        pooled.close()

    # -- Our own statements

    def _status(self) -> Status:
        return Status(self.pooled().pgconn.transaction_status)

    def _begin_statement(self, level: psycopg.IsolationLevel | None) -> str:
        return f"BEGIN ISOLATION LEVEL {level.name.replace('_', ' ') if level else 'READ COMMITTED'}"

    def _own_connection(self) -> Any:
        return (AsyncOwnConnection if self.asynchronous else OwnConnection)(self.pooled)

    def _sends_by_libpq(self) -> bool:
        return True

    async def _send(self, statements: Script) -> str:
        return await send(self.pooled().pgconn, statements, asynchronous=self.asynchronous)

    async def _execute(self, statement: str | bytes, values: Values, *, prepare: bool) -> Rows:
        await self.begin()
        cursor = self._own_connection().cursor(binary=True)
        cursor.adapters.register_dumper(PackedIds, PackedIdsDumper)
        await _complete(cursor.execute(statement, values, prepare=None if prepare else False))
        rows: Rows = await _complete(cursor.fetchall()) if cursor.pgresult.nfields else []
        return rows

    async def _commit(self, first: Script) -> None:
        await self.begin()
        require_commit(await self._send([*first, "COMMIT"]))

    def awaited_connection(self) -> psycopg.Connection[Any] | None:
        # A handler that streams a result has an unfinished statement also while it does something else.
        conn = self._handler_conn
        is_elsewhere = self._running and conn is not None and not conn.users
        return self._pooled if self._borrowed and not is_elsewhere else None

    def held_connection(self) -> object:
        return self._pooled if self._borrowed else None

    async def close(self) -> None:
        try:
            if self._borrowed and not self.pooled().closed:
                await self._roll_back()
        finally:
            self._give_back()
            if self._handler_conn is not None:
                self._handler_conn.detach()
                self._handler_conn = None  # it refers to this object, and collecting cycles is slow

    async def _roll_back(self) -> None:
        """Roll back, and close the connection if that fails.

        psycopg's `rollback` also discards prepared statements, in case a stale statement caused the failure.
        """
        try:
            if self._status() in (Status.INTRANS, Status.INERROR):
                await _complete(self._own_connection().rollback())
        except psycopg.Error as error:
            log.warning("closing the database connection: %s", error)
        finally:
            if self._status() not in (Status.IDLE, Status.UNKNOWN) or not self._is_at_rest():
                self.pooled().close()

    def _give_back(self) -> None:
        if self._borrowed:
            self.pooled().remove_notice_handler(self._pass_notice)
        if self._request is not None:
            self._pool.give_back(self._request)
        self._request = self._pooled = None
        self._state = _State.UNCONNECTED


class PsycopgSavepoint(PsycopgTransaction):
    """A savepoint in the transaction of a test."""

    @property
    def begun(self) -> bool:
        """Whether the savepoint is set. The server's status only describes the enclosing test transaction."""
        return self._state in (_State.UNGUARDED, _State.GUARDED)

    def _begin_statement(self, level: psycopg.IsolationLevel | None) -> str:
        return "SAVEPOINT outbox_event"

    async def _commit(self, first: Script) -> None:
        await self.begin()
        await self._send([*first, "RELEASE outbox_event"])
        self._state = _State.BORROWED

    async def _roll_back(self) -> None:
        try:
            if self.begun:
                await self._send(["ROLLBACK TO outbox_event", "RELEASE outbox_event"])
        except psycopg.Error as error:
            raise OuterTransactionLost from error


async def _complete(result: Any) -> Any:
    """Return the result of a method that is a coroutine only on an asynchronous connection."""
    return await result if inspect.iscoroutine(result) else result


async def _sleep(seconds: float) -> None:
    with suppress(asyncio.CancelledError):  # cleanup must finish; the Call still records the cancellation
        await asyncio.sleep(seconds)
