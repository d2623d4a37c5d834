"""The base class for the transaction of one attempt, shared by all drivers and ORMs.

The transaction begins with its first statement, whether the consumer or the handler sends it. A guard cursor
(see `statements`) prevents the handler from committing. Closing that cursor verifies that the transaction is
still the same and has not failed.

Methods that do I/O are coroutines. For a synchronous handler, they block instead of suspending.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any, TypeAlias

import psycopg
from psycopg.pq import TransactionStatus as Status

from outbox_connectors.shared.postgres.drivers import Rows, sqlstate_of
from outbox_connectors.shared.postgres.drivers.protocol import Values
from outbox_consumers.errors import (
    NoConnection,
    SwallowedDatabaseError,
    TransactionEndedByHandler,
    UsageError,
)
from outbox_consumers.event import Event
from outbox_consumers.handlers.exception_groups import unwrapping_groups
from outbox_consumers.handlers.retry import is_database_error, is_transient, unwrapped
from outbox_consumers.handlers.routes import Route, generator_refused
from outbox_consumers.handlers.statements import (
    CLOSE_GUARD,
    IN_A_TEST,
    BoundStatement,
    Script,
    TransactionSettings,
    is_guard_error,
)

NewTransaction: TypeAlias = Callable[[bool], "HandlerTransaction"]  # takes whether it is for a task


class FoundAsynchronous(BaseException):
    """A handler that appeared to be synchronous returned a coroutine, which has not started.

    This is not a failure. The attempt is repeated as a task, and the handler always runs as a task
    afterwards.
    """


class ConnectionBusy(Exception):
    """An asynchronous handler needed its libpq connection immediately, but no connection was free.

    This is not a failure. The attempt is repeated, and from then on a connection is borrowed before that
    handler is called.
    """


class OuterTransactionLost(TransactionEndedByHandler):
    """A handler has ended the enclosing transaction of a test."""

    def __init__(self) -> None:
        super().__init__(
            "a handler ended the test's transaction", remedy="return from the handler instead of committing"
        )


class Stopwatch:
    """Measures the time since `began_at`, excluding pauses. Another thread may read it."""

    def __init__(self) -> None:
        self.began_at = time.monotonic()
        self.paused_at: float | None = None

    def seconds(self, now: float) -> float:
        return (self.paused_at or now) - self.began_at

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Stop the clock during the block.

        If several tasks pause the clock at once, it restarts when the first task leaves its block.
        """
        self.paused_at = self.paused_at or time.monotonic()
        try:
            yield
        finally:
            now = time.monotonic()
            self.began_at = now - self.seconds(now)
            self.paused_at = None


class HandlerTransaction(ABC):
    """A transaction that holds a handler's writes and marks its event as done. Always call `close`."""

    savepoint_advice = "with conn.transaction():"  # how a handler sets a savepoint
    django_connection: Any = None  # the one that holds the transaction, if any

    def __init__(self, settings: TransactionSettings, *, asynchronous: bool) -> None:
        self.asynchronous = asynchronous
        self.refusal: Exception | None = None  # fails the attempt even if the handler catches it
        self.stopwatch = Stopwatch()  # the attempt replaces it by its own; paused while we await a connection
        self._settings = settings
        self._role_restored = True  # False while a role that the handler may have set is still in effect
        self._with_commit: list[str | BoundStatement] = []
        self._active_at = 0.0
        self._longest_pause = 0.0

    @property
    def sqlalchemy_connection(self) -> Any:
        """The Connection that holds the transaction, if any."""
        return None

    @property
    @abstractmethod
    def begun(self) -> bool:
        """Whether the transaction has begun on the server, even if it has only read."""

    @property
    @abstractmethod
    def guarded(self) -> bool:
        """Whether the guard cursor, which makes a COMMIT by the handler fail, has been declared."""

    async def call(self, route: Route, events: Sequence[Event]) -> None:
        """Call the handler, without committing.

        Afterwards, its psycopg connection or SQLAlchemy session refuses further statements.
        """
        if self._settings is IN_A_TEST:  # the test's transaction is open already, so it is guarded at once
            await self._execute("SELECT 1", {}, prepare=False)
        self._role_restored = False
        await self._call(route, events)

    def verify(self) -> None:
        """Raise an error if the handler has left the transaction in a state that cannot be committed."""
        if self.refusal is not None:
            raise self.refusal
        if not self.begun:
            return

        status = self._status()
        if status == Status.INERROR:
            raise self._swallowed()
        if status == Status.IDLE and self.guarded:
            raise self.ended_by_handler()
        if status == Status.ACTIVE:
            raise UsageError(
                "a handler returned while a statement was running", remedy="read all of its result"
            )

    async def execute(self, statement: str | bytes, values: Values, *, prepare: bool = False) -> Rows:
        """Execute one of the consumer's statements and return its rows. `prepare` allows plan caching.

        The first call after the handler also executes the `closing` statements, which run deferred triggers
        and restore the role.
        """
        if self.begun and not self._role_restored:
            await self._send(self._settings.closing)
        self._role_restored = True
        return await self._execute(statement, values, prepare=prepare)

    async def set_local(self, name: str, value: str) -> None:
        """Change a setting for the handler, until the transaction ends."""
        self._role_restored = False
        statement = "SELECT pg_catalog.set_config(%(name)s::text, %(value)s::text, true)"
        await self._execute(statement, {"name": name, "value": value}, prepare=False)

    def send_with_commit(self, statement: str) -> None:
        """Execute a statement without parameters just before the commit, in the same round trip."""
        self._with_commit.append(statement)

    async def execute_last(self, statement: bytes, values: Values) -> None:
        """Execute a statement and discard its result. If the driver allows, it is sent with the commit.

        The values stay parameters, so PostgreSQL does not write them to its log if the statement fails.
        """
        if self._sends_by_libpq() and psycopg.capabilities.has_pipeline():
            self._with_commit.append(BoundStatement.of(statement, values))
        else:
            await self.execute(statement, values, prepare=True)

    async def commit(self) -> None:
        """Commit durably. Raises an error unless the server confirms the commit.

        Nothing is sent if no statement has been executed or queued. An ORM's callbacks run in either case.
        """
        if self.begun or self._with_commit:
            await self._commit([CLOSE_GUARD, *self._settings.closing, *self._with_commit])
        else:
            await self._commit_nothing()

    def explain(self, error: BaseException) -> Exception | None:
        """Translate a driver error into a more specific error, or return None. Call this before `close`.

        A lost connection becomes NoConnection, which counts as an outage. If the handler had been idle for
        too long, it becomes IdleInTransactionSessionTimeout instead, which uses up an attempt.
        """
        error = error if isinstance(error, ConnectionError) else unwrapped(error)
        is_lost = self._has_lost_connection()
        is_from_driver = is_database_error(error) or isinstance(error, ConnectionError)
        if not (is_from_driver and (self.begun or is_lost)):
            return None
        if self.refusal is not None:  # the driver's error only follows from it
            return self.refusal

        # After a commit that the server refused, a pool may have closed a connection that was in order.
        if is_lost and (sqlstate_of(error) is None or is_transient(error)):
            self._note_activity()
            if 0 < self._settings.idle_timeout <= self._longest_pause:
                text = "the handler kept its transaction idle for longer than Timeouts(idle=...)"
                return psycopg.errors.IdleInTransactionSessionTimeout(text)
            return no_connection(error)

        if sqlstate_of(error) == psycopg.errors.InFailedSqlTransaction.sqlstate:
            return self._swallowed()
        return self.ended_by_handler() if is_guard_error(error) else None

    def ended_by_handler(self) -> TransactionEndedByHandler:
        """Fail the attempt of a handler that tried to end the transaction, and return the error.

        This also applies to a statement that would make the transaction read only. See `statements.kind_of`.
        """
        self.refusal = TransactionEndedByHandler(
            "a handler tried to end the transaction that records its event, or to make it read only",
            remedy="return from the handler to commit, raise an exception to roll back, "
            f"or use `{self.savepoint_advice}` for a savepoint",
        )
        return self.refusal

    async def has_failed(self) -> bool:
        """Return whether a database error has aborted the transaction.

        Returns False if `refusal` is set. This method is called after Skip. If the result is True, the event
        is marked as done in a new transaction.
        """
        return self.refusal is None and self.begun and self._status() == Status.INERROR

    def awaited_connection(self) -> psycopg.Connection[Any] | None:
        """Return the pooled connection that may be awaiting a response. Called from another thread."""
        return None

    @abstractmethod
    def held_connection(self) -> object:
        """Return the driver's connection that is currently held, or None. Called from another thread."""

    @abstractmethod
    async def close(self) -> None:
        """Roll back any uncommitted work, and release the connection. Safe to call twice."""

    async def _invoke(self, route: Route, argument: object, events: Sequence[Event]) -> None:
        """Call the handler's function, and wait for any future or awaitable that it returns."""
        with unwrapping_groups():
            result = route.function(argument, list(events) if route.batch_of else events[0])
            while result is not None:
                if isinstance(result, Future):
                    result = await asyncio.wrap_future(result) if self.asynchronous else result.result()
                elif inspect.isawaitable(result) and self.asynchronous:
                    result = await result
                elif inspect.isawaitable(result):
                    if inspect.iscoroutine(result):
                        result.close()
                    raise self._unexpected_awaitable()
                elif inspect.isgenerator(result) or inspect.isasyncgen(result):
                    raise generator_refused(route)
                else:
                    return

    def _has_lost_connection(self) -> bool:
        return self.begun and self._status() == Status.UNKNOWN

    def _note_activity(self) -> None:
        """Track the longest pause between statements, which `explain` uses to detect an idle time-out."""
        now = time.monotonic()
        if self._active_at:
            self._longest_pause = max(self._longest_pause, now - self._active_at)
        self._active_at = now

    def _swallowed(self) -> SwallowedDatabaseError:
        return SwallowedDatabaseError(
            "a handler caught a database error and continued, but the error has aborted its transaction",
            remedy=f"let the error propagate, or wrap the statement in `{self.savepoint_advice}`",
        )

    async def _commit_nothing(self) -> None:
        return

    @abstractmethod
    async def _call(self, route: Route, events: Sequence[Event]) -> None:
        """Call `_invoke` with the connection or session that the handler receives."""

    @abstractmethod
    def _unexpected_awaitable(self) -> BaseException:
        """Return the exception to raise if a seemingly synchronous handler returns an awaitable."""

    @abstractmethod
    def _status(self) -> Status:
        """Return the status of a transaction that has begun; UNKNOWN if its connection is lost."""

    @abstractmethod
    def _sends_by_libpq(self) -> bool:
        """Return whether `_commit` sends its statements through libpq, and so accepts a BoundStatement."""

    @abstractmethod
    async def _send(self, statements: Sequence[str]) -> object:
        """Execute statements without parameters, in one round trip."""

    @abstractmethod
    async def _execute(self, statement: str | bytes, values: Values, *, prepare: bool) -> Rows:
        """Begin the transaction if necessary, and execute a statement."""

    @abstractmethod
    async def _commit(self, first: Script) -> None:
        """Begin the transaction if necessary, execute the statements `first`, and commit."""


def no_connection(error: BaseException) -> NoConnection:
    """Return the error for a connection that was lost or could not be established."""
    cause = getattr(error, "orig", None) or error
    return NoConnection(str(cause).strip().partition("\n")[0] or type(cause).__name__)


def used_afterwards(what: str) -> UsageError:
    """Return the error for using a connection or session after its handler has returned."""
    return UsageError(
        f"a handler's {what} was used after the handler had returned",
        remedy=f"wait for every task that uses the {what} before returning from the handler",
    )
