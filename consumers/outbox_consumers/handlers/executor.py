"""Run up to `concurrency` calls at once: asynchronous ones as tasks of one event loop, the others on threads.

The same coroutine serves both kinds of handler. For a synchronous handler, each `await` blocks instead of
suspending, so `run_blocking` can run the coroutine without an event loop.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Final, TypeAlias, TypeVar

from outbox_consumers.errors import NoConnection
from outbox_consumers.handlers.pool import GROW_AGAIN_SECONDS

Result = TypeVar("Result")
CallFunction: TypeAlias = Callable[["Call"], Coroutine[Any, Any, None]]

CHECK_SECONDS: Final = 0.1  # how soon a cancellation reaches a handler
CANCEL_SECONDS: Final = 5.0  # for a cancelled handler to end


class HandlerCancelled(BaseException):
    """A handler was cancelled. Its work is rolled back and no failure is counted."""


class ThreadHasNoConnection(NoConnection):
    """This thread could not connect, but other threads are connected, so the database is not down."""


def run_blocking(coroutine: Coroutine[Any, Any, Result]) -> Result:
    """Run a coroutine that never suspends, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: Result = end.value
        return result
    coroutine.close()
    raise RuntimeError("a synchronous call has awaited the event loop")


async def wait_until_done(future: Future[Any]) -> None:
    """Wait for a future of another thread. Cancelling this task does not cancel the future."""
    loop = asyncio.get_running_loop()
    done = asyncio.Event()

    def wake(_: object) -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(done.set)

    future.add_done_callback(wake)
    await done.wait()


class Call:
    """The state of a function that was submitted to an executor, or that runs in the caller's own thread."""

    def __init__(self, *, asynchronous: bool = False) -> None:
        self.asynchronous = asynchronous  # it runs as a task
        self.begun = False
        self.withdrawn = False  # it must not begin, or begin another attempt
        self.error: BaseException | None = None  # HandlerCancelled if it was withdrawn before it began
        self.task: asyncio.Task[None] | None = None
        self._cancelled = False

    @property
    def cancelled(self) -> bool:
        """Whether `cancel` was called or the task was cancelled externally, for example by asyncio.run."""
        return self._cancelled or (self.task is not None and self.task.cancelling() > 0)

    def cancel(self) -> None:
        """Cancel the call. A handler that is already running is cancelled only if it is asynchronous.

        This method is thread-safe.
        """
        if self._cancelled:
            return
        self.withdrawn = self._cancelled = True
        if self.task is not None:
            with suppress(RuntimeError):  # the loop is closed
                self.task.get_loop().call_soon_threadsafe(self.task.cancel)


class Executor:
    """Runs calls in submission order. A single thread must submit the calls and collect the results.

    Tasks run in `loop`. If no loop is given, an event loop is started on a thread when first needed. With a
    `concurrency` of 1, a synchronous call runs inside `submit` if the results of all earlier calls have been
    collected. Once `cancelling()` is true, all calls are cancelled, but a synchronous handler that has
    started keeps running. Each thread calls `on_thread_end` before it exits. If a call fails with
    ThreadHasNoConnection, its thread pauses, and the other threads take the next calls.
    """

    def __init__(
        self,
        concurrency: int = 1,
        loop: asyncio.AbstractEventLoop | None = None,
        cancelling: Callable[[], bool] | None = None,
    ) -> None:
        self.concurrency = concurrency
        self.owns_loop = loop is None
        self.on_thread_end: Callable[[], None] | None = None
        self.calls: set[Call] = set()  # submitted and not collected
        self._loop = loop
        self._end_loop: Callable[[], None] | None = None
        self._cancelling = cancelling
        self._lock = threading.RLock()
        self._running = 0
        self._waiting: deque[tuple[Call, CallFunction]] = deque()
        self._threads: list[threading.Thread] = []
        self._busy_threads = 0
        self._closing = threading.Event()
        self._for_threads: SimpleQueue[tuple[Call, CallFunction] | None] = SimpleQueue()
        self._ended: SimpleQueue[Call] = SimpleQueue()

    def submit(self, function: CallFunction, *, asynchronous: bool) -> Call:
        """Run `function(call)` as soon as fewer than `concurrency` calls are running."""
        call = Call(asynchronous=asynchronous)
        inline = self.concurrency == 1 and not asynchronous and not self.calls
        self.calls.add(call)

        if inline:
            run_blocking(_run(call, function))
            self._ended.put(call)
            return call

        with self._lock:
            self._waiting.append((call, function))
            self._start_waiting()
        return call

    def collect(self, timeout: float) -> list[Call]:
        """Return the calls that have ended, waiting up to `timeout` seconds for the first.

        If `cancelling()` is true, all calls are cancelled first.
        """
        if self._must_cancel():
            for call in self.calls:
                call.cancel()

        ended = []
        with suppress(Empty):
            ended.append(self._ended.get(timeout=max(0.0, timeout)))
            while True:
                ended.append(self._ended.get_nowait())
        self.calls.difference_update(ended)
        return ended

    def run_in_loop(self, function: CallFunction, caller: Call | None = None) -> None:
        """Run `function` as a task, and block until it finishes. Any exception is re-raised.

        Cancelling `caller` also cancels the task. Internal work passes no `caller`, and is never cancelled.
        """
        call = Call(asynchronous=True)
        ended = threading.Event()
        self._start_task(call, function, ended.set)

        while not ended.wait(CHECK_SECONDS):
            if self._ensure_event_loop().is_closed():
                raise HandlerCancelled
            if caller is not None and (caller.cancelled or self._must_cancel()):
                call.cancel()
        if call.error is not None:
            raise call.error

    def close(self) -> None:
        """Stop the threads and our own event loop. A busy thread exits when its handler returns."""
        end = time.monotonic() + CANCEL_SECONDS
        self._closing.set()
        for _ in self._threads:
            self._for_threads.put(None)

        for thread in self._threads:
            thread.join(max(0.0, end - time.monotonic()))
        if self._end_loop is not None:
            self._end_loop()

    def _must_cancel(self) -> bool:
        return self._cancelling is not None and self._cancelling()

    def _start_waiting(self) -> None:
        """Start waiting calls until `concurrency` calls are running. The caller must hold the lock."""
        while self._waiting and self._running < self.concurrency:
            call, function = self._waiting.popleft()
            self._running += 1
            if call.asynchronous:
                self._start_task(call, function, partial(self._note_end, call))
                continue

            self._busy_threads += 1
            if len(self._threads) < self._busy_threads:
                name = f"outbox handler {len(self._threads) + 1}"
                self._threads.append(threading.Thread(target=self._work, name=name, daemon=True))
                self._threads[-1].start()
            self._for_threads.put((call, function))

    def _note_end(self, call: Call) -> None:
        with self._lock:
            self._running -= 1
            if not call.asynchronous:
                self._busy_threads -= 1
            self._start_waiting()
        self._ended.put(call)

    def _work(self) -> None:
        try:
            while submitted := self._for_threads.get():
                call, function = submitted
                run_blocking(_run(call, function))
                refused = isinstance(call.error, ThreadHasNoConnection)
                self._note_end(call)
                if refused:
                    self._closing.wait(GROW_AGAIN_SECONDS)
        finally:
            if self.on_thread_end is not None:
                self.on_thread_end()

    def _start_task(self, call: Call, function: CallFunction, on_end: Callable[[], None]) -> None:
        """Schedule the call on the event loop. `on_end` is called even if the loop is already closed."""

        def start() -> None:
            call.task = asyncio.create_task(_run(call, function), name="outbox handlers")
            call.task.add_done_callback(lambda _: on_end())

        call.error = HandlerCancelled()  # stays if the task never begins
        try:
            self._ensure_event_loop().call_soon_threadsafe(start)
        except RuntimeError:  # the loop is closed
            on_end()

    def _ensure_event_loop(self) -> asyncio.AbstractEventLoop:
        with self._lock:
            if self._loop is None:
                self._loop, self._end_loop = _start_event_loop()
            return self._loop


async def _run(call: Call, function: CallFunction) -> None:
    """Run `function`, and store any exception in `call.error`.

    The exception is not re-raised, because SystemExit in a task would stop the application's event loop.
    """
    call.begun = True
    try:
        if call.withdrawn:
            raise HandlerCancelled
        await function(call)
        call.error = None
    except asyncio.CancelledError:
        call.error = HandlerCancelled()
    except BaseException as error:
        call.error = error


def _start_event_loop() -> tuple[asyncio.AbstractEventLoop, Callable[[], None]]:
    """Run a new event loop on a thread. Return the loop and a function that shuts it down."""
    started: Future[tuple[asyncio.AbstractEventLoop, asyncio.Event]] = Future()

    async def wait_for_end() -> None:
        ending = asyncio.Event()
        started.set_result((asyncio.get_running_loop(), ending))
        await ending.wait()

    thread = threading.Thread(target=lambda: asyncio.run(wait_for_end()), name="outbox tasks", daemon=True)
    thread.start()
    loop, ending = started.result()

    def end() -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(ending.set)
        thread.join(CANCEL_SECONDS)

    return loop, end
