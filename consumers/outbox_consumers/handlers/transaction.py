"""Call handlers, verify what they left, and commit. Every path that calls a handler does it here.

The rule: a handler behaves as it would alone, in a transaction of its own, on a plain connection.

How a transaction begins and ends is up to a `Session`. What the handler receives is up to `connection`.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any, Protocol, Self

import psycopg
from psycopg.pq import TransactionStatus as Status

from outbox_consumers.errors import HandlerInterrupted, Skip, SwallowedDatabaseError, UsageError
from outbox_consumers.event import Event
from outbox_consumers.handlers.connection import (
    CLOSE_GUARD,
    OPEN_GUARD,
    HandlerView,
    TransactionState,
    transaction_ended,
)
from outbox_consumers.handlers.routes import Route, generator_refused
from outbox_consumers.handlers.runner import Runner


class Session(Protocol):
    """A connection, and the way in which its transactions begin and end."""

    runner: Runner  # the event loop of asynchronous handlers

    def begin(self) -> psycopg.Cursor[Any]:
        """Begin a transaction, now or with the next statement, and return a cursor for own statements."""
        ...

    def commit(self, first: bytes = b"", /) -> None:
        """Execute the statements `first` and commit. Raise unless the commit is confirmed."""
        ...

    def rollback(self) -> None:
        """Roll back."""
        ...


class HandlerTransaction:
    """A transaction for the writes of handlers and the record that their events are done.

        with HandlerTransaction(session) as transaction:
            claim(transaction.cursor, event)
            transaction.call(route, [event])

    The block commits, or rolls back if it raises. Set `shared` if several events may be handled: the
    exception of a call then only means that its event has to be tried alone.
    """

    def __init__(self, session: Session, *, shared: bool = False) -> None:
        self.cursor = session.begin()
        self.connection = self.cursor.connection
        self._session = session
        self._shared = shared
        self._state = TransactionState()
        self._view = HandlerView(self.connection, self._state)
        self._called: list[Event] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self.commit()
        else:
            self.rollback()

    @property
    def stateful(self) -> bool:
        """Whether a handler left something, such as SET LOCAL, that no other handler may see."""
        return self._state.stateful

    @property
    def begun(self) -> bool:
        """Whether the transaction is open on the server."""
        return self.connection.pgconn.transaction_status != Status.IDLE

    def call(self, route: Route, events: Sequence[Event]) -> None:
        """Call a handler with one event, or a batch handler with several. Returns if they are done.

        Otherwise it raises an Exception, and the transaction must be rolled back.
        """
        first = not self._state.guarded
        savepoint = first and self._open_guard(savepoint=not self._shared)
        self._called += events
        try:
            with self._view:
                if route.span is None:
                    self._run(route, events)
                else:
                    with route.span(events):
                        self._run(route, events)
        except Skip:
            aborted = self.connection.pgconn.transaction_status == Status.INERROR
            if len(events) > 1 or (aborted and (self._shared or not first)):
                raise
            if aborted and savepoint:
                self.cursor.execute("ROLLBACK TO SAVEPOINT outbox_handler")
            elif aborted:
                self._session.rollback()
                self._state.guarded = False
                self.cursor = self._session.begin()  # a pooled session has given its connection back
                self.connection = self.cursor.connection
        except (Exception, KeyboardInterrupt):
            raise
        except BaseException as error:
            raise HandlerInterrupted(f"the handler ended with {error!r}") from error
        self._verify()

    @contextmanager
    def calling(self, events: Sequence[Event]) -> Iterator[psycopg.Connection[Any]]:
        """Treat a block as the handler of `events`, and yield its connection."""
        self._open_guard(savepoint=False)
        self._called += events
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

    def commit(self) -> None:
        """Commit, or roll back and raise."""
        try:
            self._session.commit(CLOSE_GUARD if self._state.guarded else b"")
        except BaseException as error:
            self.rollback()
            if isinstance(error, psycopg.errors.InvalidCursorName):
                raise transaction_ended() from error
            raise

    def rollback(self) -> None:
        """Roll back, also what handlers have changed in the payloads."""
        for event in self._called:
            event.forget_data()
        self._session.rollback()

    def _open_guard(self, *, savepoint: bool) -> bool:
        """Keep handlers from committing what the transaction holds. Returns whether a savepoint was set."""
        if self._state.guarded or not self.begun:
            return False
        self.cursor.execute(OPEN_GUARD + (b"; SAVEPOINT outbox_handler" if savepoint else b""), prepare=False)
        self._state.guarded = True
        return savepoint

    def _run(self, route: Route, events: Sequence[Event]) -> None:
        route.prepare(events)
        result = route.function(self._view.connection, list(events) if route.batch_of else events[0])
        if result is None:
            return
        if isinstance(result, Future):
            result = result.result()
        if inspect.isawaitable(result):
            result = self._await(result)
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise generator_refused(route)

    def _await(self, result: object) -> object:
        if self._view.pipelined:
            if inspect.iscoroutine(result):
                result.close()
            raise UsageError("pipeline=True is for handlers that are not asynchronous", remedy="leave it out")
        self._view.make_asynchronous()
        return self._session.runner.call(self._awaited(result))

    async def _awaited(self, result: object) -> object:
        try:
            while inspect.isawaitable(result):
                result = await result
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

    def _verify(self) -> None:
        status = self.connection.pgconn.transaction_status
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
