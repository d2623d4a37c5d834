"""Run a consumer or job workers inside an asyncio application: on threads, with handlers in its loop."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeAlias

from outbox_connectors.shared.service import background_thread
from outbox_consumers.handlers.executor import CANCEL_SECONDS, Executor, HandlerCancelled

log = logging.getLogger("outbox_consumers")

STOP_CHECK_SECONDS: Final = 0.1


class StopRequest(threading.Event):
    """A request to stop. It lasts until a run has ended, so it is not lost if it comes before the run."""

    def __init__(self) -> None:
        super().__init__()
        self._runs: list[None] = []

    @contextmanager
    def run(self) -> Iterator[None]:
        """Mark a run. The request is cleared when the last of overlapping runs ends."""
        self._runs.append(None)
        try:
            yield
        finally:
            self._runs.pop()
            if not self._runs:
                self.clear()


@dataclass(frozen=True, slots=True)
class Host:
    """What a consumer or worker needs of the program around it. It calls `started` once its checks passed."""

    stopping: Callable[[], bool]
    started: Callable[[], object] = bool
    loop: asyncio.AbstractEventLoop | None = None  # None: the program has no event loop
    cancelling: Callable[[], bool] | None = None  # whether handlers are to be cancelled

    def executor(self, concurrency: int) -> Executor:
        return Executor(concurrency, self.loop, self.cancelling)


Part: TypeAlias = Callable[[Host], None]  # runs in a thread until `stopping()` is true


class Embedded:
    """One run of the threads of an application. If one of them ends, all stop.

    After a stop, handlers have `grace` seconds before they are cancelled.
    """

    def __init__(self, name: str, parts: Sequence[Part], stop: StopRequest, grace: float) -> None:
        self._name = name
        self._parts = parts
        self._stop = stop
        self._grace = grace
        self._loop = asyncio.get_running_loop()
        self._ending = self._cancelling = False
        self._started = [asyncio.Event() for _ in parts]

    async def run(self) -> None:
        """Return when all threads have ended, or raise the first of their errors.

        If this is cancelled, so are the handlers, and it still waits for the threads.
        """
        with self._stop.run():
            threads = [
                _in_thread(
                    part, Host(self._stopping, partial(self._set, started), self._loop, self._must_cancel)
                )
                for part, started in zip(self._parts, self._started, strict=True)
            ]
            try:
                while not self._stopping() and not any(thread.done() for thread in threads):
                    await asyncio.wait(threads, timeout=STOP_CHECK_SECONDS)
                self._ending = True
                await asyncio.wait(threads, timeout=self._grace)
            finally:
                self._ending = self._cancelling = True
                # Closing the Kafka client and waiting for the lease's thread have time limits of their own.
                if (await asyncio.wait(threads, timeout=6 * CANCEL_SECONDS))[1]:
                    log.error("%s: a handler does not end; leaving its thread behind", self._name)
        if errors := [error for thread in threads if thread.done() and (error := thread.result())]:
            raise errors[0]

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run during the block. An error ends it as in an asyncio.TaskGroup, and is raised as it is."""
        block, interrupted = asyncio.current_task(), False
        assert block is not None

        def interrupt(run: asyncio.Task[None]) -> None:
            nonlocal interrupted
            if inside and not run.cancelled() and (error := run.exception()):
                log.critical("%s has stopped and handles no more events: %s", self._name, error)
                interrupted = block.cancel()

        inside, run = False, asyncio.create_task(self.run(), name=f"outbox {self._name}")
        run.add_done_callback(interrupt)
        try:
            await self._start_of(run)
            if run.done():
                run.result()
            inside = True
            yield
        except asyncio.CancelledError:
            if not interrupted or block.cancelling() > 1:
                run.cancel()
                raise
        finally:
            inside, self._ending = False, True
            if interrupted:
                block.uncancel()
            await _end_of(run)

    def _set(self, event: asyncio.Event) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(event.set)

    def _must_cancel(self) -> bool:
        return self._cancelling

    def _stopping(self) -> bool:
        return self._ending or self._stop.is_set() or self._loop.is_closed()

    async def _start_of(self, run: asyncio.Task[None]) -> None:
        async def all_started() -> None:
            for started in self._started:
                await started.wait()

        starting = asyncio.create_task(all_started())
        try:
            await asyncio.wait([run, starting], return_when=asyncio.FIRST_COMPLETED)
        finally:
            starting.cancel()


async def _end_of(run: asyncio.Task[None]) -> None:
    """Wait for a task and raise its error. A cancellation is passed on, and raised when it has ended."""
    try:
        await asyncio.wait([run])
    except asyncio.CancelledError:
        run.cancel()
        await asyncio.wait([run])
        raise
    if not run.cancelled():
        run.result()


def _in_thread(part: Part, host: Host) -> asyncio.Future[BaseException | None]:
    """Start a thread. The result is its error, so that an error which nobody asks for is no warning."""

    def run() -> BaseException | None:
        try:
            with suppress(HandlerCancelled):
                part(host)
        except BaseException as error:
            return error
        return None

    return asyncio.wrap_future(background_thread.start(partial(contextvars.copy_context().run, run)))
