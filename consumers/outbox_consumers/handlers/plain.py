"""The transaction of handlers that receive a psycopg connection."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

import psycopg
from psycopg.pq import TransactionStatus as Status

from outbox_connectors.shared.clients.drivers import Rows
from outbox_connectors.shared.clients.drivers.protocol import Values
from outbox_consumers.errors import SwallowedDatabaseError, UsageError
from outbox_consumers.event import Event
from outbox_consumers.handlers.connection import (
    CLOSE_GUARD,
    OPEN_GUARD,
    HandlerView,
    TransactionState,
    transaction_ended,
)
from outbox_consumers.handlers.runner import Runner, SharedLoop, resolved
from outbox_consumers.handlers.transaction import HandlerTransaction
from outbox_consumers.inbox.claims import OwnStatements


class PlainSession(Protocol):
    """A psycopg connection, and the way in which its transactions begin and end."""

    @property
    def runner(self) -> Runner:
        """The event loop of asynchronous handlers."""

    def begin(self) -> psycopg.Cursor[Any]:
        """Begin a transaction, now or with the next statement, and return a cursor for own statements."""

    def commit(self, first: bytes = b"", /) -> None:
        """Execute the statements `first` and commit. Raise unless the commit is confirmed."""

    def rollback(self) -> None:
        """Roll back."""


class PlainTransaction(HandlerTransaction):
    """A transaction on a psycopg connection."""

    def __init__(self, session: PlainSession, *, shared: bool = False) -> None:
        super().__init__(shared=shared)
        self.cursor = session.begin()
        self.connection = self.cursor.connection
        self._own = OwnStatements(self.connection)
        self._session = session
        self._state = TransactionState()
        self._view = HandlerView(self.connection, self._state)
        self._first = True  # no earlier call has left anything in the transaction
        self._savepoint = False  # one was set before this call
        self._left_running = False  # a task of the handler was still using the connection

    @property
    def stateful(self) -> bool:
        return self._state.stateful

    @property
    def begun(self) -> bool:
        return self.connection.pgconn.transaction_status != Status.IDLE

    @property
    def server_encoding(self) -> str:
        return self._own.server_encoding

    def execute(self, statement: bytes, values: Values, *, prepare: bool = False) -> Rows:
        return self._own.execute(statement, values, prepare=prepare)

    def restart(self) -> None:
        self._session.rollback()
        self._state.guarded = False
        self.cursor = self._session.begin()  # a pooled session has given its connection back
        self.connection = self.cursor.connection
        self._own = OwnStatements(self.connection)

    @contextmanager
    def calling(self, events: Sequence[Event]) -> Iterator[psycopg.Connection[Any]]:
        self._open_guard(savepoint=False)
        self.called += events
        with self._view:
            yield self._view.connection
        self._verify()

    @contextmanager
    def pipeline(self) -> Iterator[None]:
        """Run the calls of the block in pipeline mode. One call may then raise the error of another."""
        self._open_guard(savepoint=False)
        self._view.pipelined = True
        try:
            with self.connection.pipeline():
                yield
        finally:
            self._view.pipelined = False
        self._verify()

    @contextmanager
    def _calling(self) -> Iterator[object]:
        self._first = not self._state.guarded
        self._savepoint = self._first and self._open_guard(savepoint=not self._shared)
        with self._view:
            yield self._view.connection

    def _open_guard(self, *, savepoint: bool) -> bool:
        """Keep handlers from committing what the transaction holds. Returns whether a savepoint was set."""
        if self._state.guarded or not self.begun:
            return False
        self.cursor.execute(OPEN_GUARD + (b"; SAVEPOINT outbox_handler" if savepoint else b""), prepare=False)
        self._state.guarded = True
        return savepoint

    def _await(self, result: Awaitable[object]) -> object:
        if self._view.pipelined:
            if inspect.iscoroutine(result):
                result.close()
            raise UsageError("pipeline=True is for handlers that are not asynchronous", remedy="leave it out")
        self._view.make_asynchronous()
        return self._session.runner.call(self._awaited(result))

    async def _awaited(self, result: object) -> object:
        try:
            result = await resolved(result)
            if any(inspect.getcoroutinestate(one) != inspect.CORO_CLOSED for one in self._state.statements):
                raise UsageError(
                    "an asynchronous handler returned without awaiting one of its statements",
                    remedy="write `await conn.execute(...)`; give a synchronous handler no async decorator",
                )
            return result
        finally:
            while self._state.statements:
                if inspect.getcoroutinestate(one := self._state.statements.pop()) == inspect.CORO_CREATED:
                    one.close()
            if isinstance(self._session.runner, SharedLoop):  # a private loop cancels the tasks instead
                self._left_running = await self._view.take_from_tasks()

    def _accept_skip(self) -> bool:
        if self.connection.pgconn.transaction_status != Status.INERROR:
            return True
        if self._shared or not self._first:
            return False
        if self._savepoint:
            self.cursor.execute("ROLLBACK TO SAVEPOINT outbox_handler")
        else:
            self.restart()
        return True

    def _verify(self) -> None:
        status = self.connection.pgconn.transaction_status
        if self._left_running:
            raise UsageError(
                "a handler returned while one of its tasks was using the connection",
                remedy="let the handler wait for every task that uses its connection",
            )
        if status == Status.INERROR:
            raise SwallowedDatabaseError(
                "a handler caught a database error and returned, so PostgreSQL would roll everything back",
                remedy="let the error propagate, or wrap the statement in `with conn.transaction():`",
            )
        if status == Status.IDLE and self._state.guarded:
            raise transaction_ended()
        if status == Status.ACTIVE and not self._view.pipelined:
            raise UsageError(
                "a handler returned while a statement was running", remedy="read all of its result"
            )
        if self._state.role:  # a tenant's role has no rights on the inbox
            self._state.role = False
            self.cursor.execute("RESET ROLE")

    def _explain(self, error: BaseException) -> None:
        if isinstance(error, psycopg.errors.InvalidCursorName) and "outbox_guard" in str(error):
            raise transaction_ended() from error

    def _commit(self) -> None:
        self._session.commit(CLOSE_GUARD if self._state.guarded else b"")

    def _rollback(self) -> None:
        self._session.rollback()
