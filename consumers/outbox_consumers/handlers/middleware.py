"""Middleware: generator functions that wrap each attempt, including its commit.

Middleware can observe the outcome of an attempt, but cannot hide a failure.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator, Iterator, Sequence
from functools import partial
from typing import Any, Literal, TypeAlias, TypeVar

from outbox_consumers.errors import HandlerInterrupted, Reject, Stopped, UsageError
from outbox_consumers.event import Event
from outbox_consumers.handlers.exception_groups import unwrapping_groups
from outbox_consumers.handlers.redaction import redacted
from outbox_consumers.handlers.retry import is_transient

log = logging.getLogger("outbox_consumers")

Outcome: TypeAlias = Literal["done", "skipped", "rejected", "failed", "cancelled"]
Middleware: TypeAlias = Callable[["Attempt"], Iterator[None] | AsyncIterator[None]]
M = TypeVar("M", bound=Middleware)
_Running: TypeAlias = Generator[None, None, None] | AsyncGenerator[None, None]


class Attempt:
    """One call of a handler and its transaction. Middleware receives this object.

    `events` contains one event, or all the events passed to a batch handler. `outcome` is None before
    `yield`. After `yield`, it is one of:

    - "done": the handler has returned, and its transaction is committed.
    - "skipped": the handler raised `Skip`, and its transaction is committed.
    - "rejected": the handler raised `Reject`, or the payload is invalid.
    - "failed": any other exception was raised, including a failed commit or a timeout.
    - "cancelled": the handler was interrupted, for example during shutdown.

    If a batch fails, each of its events is retried in a separate attempt.
    """

    def __init__(self, events: Sequence[Event]) -> None:
        self.events = tuple(events)
        self.outcome: Outcome | None = None
        self._settings: dict[str, str] = {}

    @property
    def event(self) -> Event:
        """The event being handled.

        Raises UsageError if the attempt has several events. The batch handler is then called with one event
        at a time.
        """
        if len(self.events) > 1:
            raise UsageError(
                f"attempt.event is not available for a batch of {len(self.events)} events",
                remedy="use attempt.events",
            )
        return self.events[0]

    def set_local(self, name: str, value: str) -> None:
        """Change a PostgreSQL setting, such as `search_path` or `role`, in the handler's transaction.

        Nothing is sent until every middleware has reached its `yield`. The transaction then begins before the
        handler is called. Raises UsageError if called after `yield`.
        """
        if self.outcome is not None:
            raise UsageError("set_local() was called after `yield`", remedy="call it before `yield`")
        self._settings[name] = value


class MiddlewareStack:
    """The middleware of one attempt. Call `enter`, and then always call `leave`."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._entered: list[tuple[Middleware, _Running]] = []

    async def enter(self, chain: Sequence[Middleware]) -> None:
        """Run each middleware up to its `yield`. Any exception is propagated.

        An exception normally fails the attempt. However, Skip for a single event marks the event as done
        without calling its handler.
        """
        for middleware in chain:
            running: Any = middleware(self._attempt)
            try:
                yielded = await _resume(running, None)
            except (Exception, KeyboardInterrupt):
                raise
            except BaseException as error:
                raise HandlerInterrupted(f"middleware {name_of(middleware)} ended with {error!r}") from error
            if not yielded:
                raise UsageError(
                    f"middleware {name_of(middleware)} has returned without `yield`",
                    remedy="to skip an event, raise Skip",
                )
            self._entered.append((middleware, running))

    async def leave(self, error: BaseException | None, *, skipped: bool = False) -> BaseException | None:
        """Resume each entered middleware with the outcome, in reverse order, and return the attempt's error.

        The result is normally `error`. If a middleware raises Reject and the event can still be rejected,
        that Reject is returned instead. Other errors from middleware are only logged. A KeyboardInterrupt is
        returned even after a commit.
        """
        interrupt = None
        for middleware, running in reversed(self._entered):
            self._attempt.outcome = _outcome(error, skipped=skipped)
            try:
                await _finish(running, error)
            except KeyboardInterrupt as raised:
                interrupt = raised
            except BaseException as raised:
                if isinstance(raised, Reject) and _can_be_rejected(error):
                    error = raised
                else:
                    log.error(
                        "middleware %s failed after its attempt had finished; the outcome remains %r",
                        name_of(middleware), self._attempt.outcome, exc_info=redacted(raised),
                    )  # fmt: skip
        return interrupt or error


def check_middleware(middleware: Middleware) -> None:
    """Raise UsageError unless this is a generator function with one parameter."""
    name = name_of(middleware)
    remedy = "use a function with one parameter and one `yield`, without @contextmanager"
    if not (is_async_middleware(middleware) or _is_function_of_kind(middleware, inspect.isgeneratorfunction)):
        raise UsageError(f"middleware {name} is not a generator function", remedy=remedy)
    try:
        inspect.signature(middleware).bind(None)
    except TypeError as error:
        problem = f"middleware {name} cannot be called with one argument: {error}"
        raise UsageError(problem, remedy=remedy) from None


def is_async_middleware(middleware: Middleware) -> bool:
    """Return whether a middleware needs an event loop."""
    return _is_function_of_kind(middleware, inspect.isasyncgenfunction)


def name_of(middleware: Middleware) -> str:
    """Return the name of a middleware, for use in messages."""
    return getattr(middleware, "__name__", type(middleware).__name__)


def _is_function_of_kind(function: object, is_kind: Callable[[object], bool]) -> bool:
    while isinstance(function, partial):
        function = function.func
    return is_kind(function) or is_kind(type(function).__call__)


def _outcome(error: BaseException | None, *, skipped: bool) -> Outcome:
    if error is None:
        return "skipped" if skipped else "done"
    if isinstance(error, Reject):
        return "rejected"
    return "failed" if isinstance(error, Exception) else "cancelled"


def _can_be_rejected(error: BaseException | None) -> bool:
    """Return whether a middleware may turn this error into a dead letter.

    An outage or a deadlock is not caused by the event, so it never becomes a dead letter.
    """
    if not isinstance(error, Exception) or isinstance(error, Stopped):
        return False
    return not is_transient(error, connected=True)


async def _finish(running: _Running, error: BaseException | None) -> None:
    """Run a middleware from its `yield` to its end. Propagates any exception other than `error`."""
    traceback = None if error is None else error.__traceback__
    try:
        yielded_again = await _resume(running, error)
    except BaseException as raised:
        if raised is not error:
            raise
        return
    finally:
        if error is not None:
            error.__traceback__ = traceback  # so that the stored one begins at the handler

    if yielded_again:
        if isinstance(running, AsyncGenerator):
            await running.aclose()
        else:
            running.close()
        raise UsageError("a middleware yielded twice", remedy="yield once, and use RetryStrategy for retries")


async def _resume(running: _Running, error: BaseException | None) -> bool:
    try:
        with unwrapping_groups():
            if isinstance(running, AsyncGenerator):
                await (anext(running) if error is None else running.athrow(error))
            elif error is None:
                next(running)
            else:
                running.throw(error)
    except (StopIteration, StopAsyncIteration):
        return False
    return True
