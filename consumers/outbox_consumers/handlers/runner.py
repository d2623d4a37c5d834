"""Await handlers and asynchronous drivers from synchronous code, in a private or a shared event loop."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import logging
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from typing import Final, Generic, Protocol, TypeVar

from outbox_connectors.shared.service import background_thread

log = logging.getLogger("outbox_consumers")

Result = TypeVar("Result")


class Runner(Protocol):
    """An event loop, as seen by a thread that waits for it."""

    def run(self, awaitable: Awaitable[Result]) -> Result:
        """Await something of the library's own, which is never cancelled."""
        ...

    def call(self, awaitable: Awaitable[Result]) -> Result:
        """Await a handler."""
        ...

    def close(self) -> None:
        """Release what the runner owns. It can be used again."""
        ...


class PrivateLoop:
    """A runner that creates an event loop on first use, and leaves the thread's own loop alone."""

    def __init__(self) -> None:
        self._runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)

    def run(self, awaitable: Awaitable[Result]) -> Result:
        return self._runner.run(_awaited(awaitable), context=contextvars.copy_context())

    def call(self, awaitable: Awaitable[Result]) -> Result:
        """Await a handler, and cancel the tasks that it left: they would run on with the next handler."""
        try:
            return self.run(awaitable)
        finally:
            loop = self._runner.get_loop()
            while tasks := asyncio.all_tasks(loop):
                log.warning("a handler left %d unfinished task(s); cancelling them", len(tasks))
                for task in tasks:
                    task.cancel()
                loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))

    def close(self) -> None:
        self._runner.close()
        self._runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)


async def resolved(result: object) -> object:
    """Await what a handler returned, and what that returns, until it is no longer awaitable."""
    while inspect.isawaitable(result):
        result = await result
    return result


async def _awaited(awaitable: Awaitable[Result]) -> Result:
    return await awaitable


CHECK_SECONDS: Final = 0.1  # how soon a cancellation reaches a handler
CANCEL_SECONDS: Final = 5.0  # for a cancelled handler to end


class HandlerCancelled(KeyboardInterrupt):
    """We cancelled a handler. As after Ctrl-C, its work is rolled back and no failure is counted."""


class SharedLoop:
    """A runner for a loop in another thread. Its calls block the calling thread, and never the loop.

    Once `cancelled()` is true, a handler is cancelled. Statements of the library are always finished.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, cancelled: Callable[[], bool] = bool) -> None:
        self._loop = loop
        self._cancelled = cancelled

    def also_cancelled_by(self, cancelled: Callable[[], bool]) -> SharedLoop:
        return SharedLoop(self._loop, lambda: cancelled() or self._cancelled())

    def run(self, awaitable: Awaitable[Result]) -> Result:
        return self._wait(awaitable, bool)

    def call(self, awaitable: Awaitable[Result]) -> Result:
        """Await a handler. Raises HandlerCancelled if it was cancelled, even if it then returned."""
        return self._wait(awaitable, self._cancelled)

    def close(self) -> None:
        """Do nothing: the loop belongs to somebody else."""

    def _wait(self, awaitable: Awaitable[Result], cancelled: Callable[[], bool]) -> Result:
        task = _Task(awaitable)
        self._soon(task.start)
        while not task.ended.acquire(timeout=CHECK_SECONDS):
            if self._loop.is_closed():
                raise HandlerCancelled
            if cancelled() and not task.cancelled:
                task.cancelled = True
                self._soon(task.cancel)
        # asyncio.run cancels all tasks at its end, so the loop may have been quicker than the check above.
        if task.cancelled or (task.error is not None and cancelled()):
            raise HandlerCancelled from task.error
        if task.error is not None:
            raise task.error
        return task.result

    def _soon(self, function: Callable[[], object]) -> None:
        try:
            self._loop.call_soon_threadsafe(function, context=contextvars.copy_context())
        except RuntimeError:  # the loop is closed
            raise HandlerCancelled from None


class _Task(Generic[Result]):
    """A task for which another thread waits. Even its SystemExit goes to that thread, not to the loop."""

    result: Result

    def __init__(self, awaitable: Awaitable[Result]) -> None:
        self.error: BaseException | None = asyncio.CancelledError()  # stays if it never begins
        self.cancelled = False
        self.ended = threading.Lock()
        self.ended.acquire()
        self._awaitable = awaitable

    def start(self) -> None:
        self._task = asyncio.create_task(self._run(), name="outbox handler")
        self._task.add_done_callback(lambda task: self.ended.release())

    def cancel(self) -> None:
        self._task.cancel()

    async def _run(self) -> None:
        try:
            self.result, self.error = await self._awaitable, None
        except BaseException as error:
            self.error = error


@contextmanager
def loop_in_thread() -> Iterator[SharedLoop]:
    """Run a new event loop in a thread during the block. Its remaining tasks are cancelled at the end."""
    started: Future[tuple[asyncio.AbstractEventLoop, asyncio.Event]] = Future()

    async def wait_for_end() -> None:
        started.set_result((asyncio.get_running_loop(), end := asyncio.Event()))
        await end.wait()

    ended = background_thread.start(lambda: asyncio.run(wait_for_end()))
    loop, end = started.result()
    try:
        yield SharedLoop(loop)
    finally:
        loop.call_soon_threadsafe(end.set)
        wait([ended], CANCEL_SECONDS)
