"""Call handlers, verify what they left, and commit. Every path that calls a handler does it here.

The rule: a handler behaves as it would alone, in a transaction of its own.
"""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager
from typing import Protocol, Self

from outbox_connectors.shared.clients.drivers import Rows
from outbox_connectors.shared.clients.drivers.protocol import Values
from outbox_consumers.errors import HandlerInterrupted, Skip
from outbox_consumers.event import Event
from outbox_consumers.handlers import other_connections
from outbox_consumers.handlers.routes import Route, generator_refused


class Session(Protocol):
    """Where the transactions of handlers come from, one at a time."""

    def transaction(self, *, shared: bool = False) -> HandlerTransaction:
        """Return a transaction, which begins now or with its first statement.

        Set `shared` if several events may be handled: the exception of a call then only means that its event
        has to be tried alone.
        """
        ...

    def close(self) -> None:
        """Release what the session holds, on the thread that used it."""
        ...


class HandlerTransaction(ABC):
    """A transaction for the writes of handlers and the record that their events are done.

        with session.transaction() as transaction:
            inbox.claim(transaction, [event])
            transaction.call(route, [event])

    The block commits, or rolls back if it raises.
    """

    django_alias: str | None = None  # of the Django connection that holds the transaction
    refusal: Exception | None = None  # of something that the running handler did; it fails the call

    def __init__(self, *, shared: bool) -> None:
        self.called: list[Event] = []
        self._shared = shared

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self.commit()
        else:
            self.rollback()

    @property
    @abstractmethod
    def stateful(self) -> bool:
        """Whether a handler left something, such as SET LOCAL, that no other handler may see."""

    @property
    @abstractmethod
    def begun(self) -> bool:
        """Whether there is anything to commit."""

    @property
    @abstractmethod
    def server_encoding(self) -> str:
        """The database's encoding, such as "UTF8"."""

    @abstractmethod
    def execute(self, statement: bytes, values: Values, *, prepare: bool = False) -> Rows:
        """Execute one of our own statements, and return its rows."""

    @property
    def restartable(self) -> bool:
        return not self.called

    @abstractmethod
    def restart(self) -> None:
        """Roll back our own statements and begin again."""

    def call(self, route: Route, events: Sequence[Event]) -> None:
        """Call a handler with one event, or a batch handler with several. Returns if they are done.

        Otherwise it raises an Exception, and the transaction must be rolled back.
        """
        if not self.called:
            other_connections.watch()
        self.called += events
        running = other_connections.begin_call(route.event_type, self)
        try:
            if route.span is None:
                self._run(route, events)
            else:
                with route.span(events):
                    self._run(route, events)
        except Skip:
            if len(events) > 1 or not self._accept_skip():
                raise
        except Exception as error:
            self._explain(error)
            raise
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            raise HandlerInterrupted(f"the handler ended with {error!r}") from error
        finally:
            other_connections.end_call(running)
        self._verify()

    @contextmanager
    def pipeline(self) -> Iterator[None]:
        yield

    def commit(self) -> None:
        """Commit, or roll back and raise."""
        try:
            self._commit()
        except BaseException as error:
            try:
                self._explain(error)
            finally:
                self.rollback()
            raise

    def rollback(self) -> None:
        """Roll back, also what handlers have changed in the payloads."""
        for event in self.called:
            event.forget_data()
        self._rollback()

    def _run(self, route: Route, events: Sequence[Event]) -> None:
        route.prepare(events)
        with self._calling() as argument:
            result = route.function(argument, list(events) if route.batch_of else events[0])
            if result is None:
                return
            if isinstance(result, Future):
                result = result.result()
            if inspect.isawaitable(result):
                result = self._await(result)
            if inspect.isgenerator(result) or inspect.isasyncgen(result):
                raise generator_refused(route)

    @abstractmethod
    def _calling(self) -> AbstractContextManager[object]:
        """Surround one call, and provide the handler's first argument."""

    @abstractmethod
    def _await(self, result: Awaitable[object]) -> object:
        """Await what the handler returned."""

    @abstractmethod
    def _accept_skip(self) -> bool:
        """Undo a database error that a handler answered with Skip. Returns False if it has to be alone."""

    @abstractmethod
    def _verify(self) -> None:
        """Raise unless the transaction can go on after a call."""

    @abstractmethod
    def _explain(self, error: BaseException) -> None:
        """Raise a better error than the driver's, if there is one."""

    @abstractmethod
    def _commit(self) -> None:
        """Commit. Raise unless the commit is confirmed."""

    @abstractmethod
    def _rollback(self) -> None:
        """Roll back. It may be called twice."""
