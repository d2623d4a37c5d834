"""Run a consumer or job workers inside an asyncio application.

The work runs on threads, but asynchronous handlers use the application's event loop. The application must be
able to start and stop while Kafka or PostgreSQL is unavailable. A thread that cannot reach a server therefore
keeps retrying in the background. Startup fails only on a configuration error.

`Host` and `StopRequest` are also used without asyncio.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import random
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from outbox_connectors.errors import AccessDenied, LoginFailed, OutboxError
from outbox_connectors.shared.service import background_thread
from outbox_consumers.errors import MissingTopic, ReadOnlyDatabase, Unreachable
from outbox_consumers.handlers.executor import CANCEL_SECONDS, Executor, HandlerCancelled
from outbox_consumers.processes.health import ProcessState

log = logging.getLogger("outbox_consumers")

STOP_CHECK_SECONDS: Final = 0.1
START_SECONDS: Final = 3.0  # how long `running` waits for configuration errors before its block starts
RETRY_SECONDS: Final = 2.0  # average pause between attempts to start


class StopRequest(threading.Event):
    """A request to stop. It stays set until a run has ended, so a request before the run is not lost."""

    def __init__(self) -> None:
        super().__init__()
        self._runs: list[None] = []

    @contextmanager
    def run(self) -> Iterator[None]:
        """Mark a run as active. The request is cleared when the last active run ends."""
        self._runs.append(None)
        try:
            yield
        finally:
            self._runs.pop()
            if not self._runs:
                self.clear()


@dataclass(frozen=True, slots=True)
class Host:
    """The program that hosts a consumer or worker. `started` is called after the startup checks."""

    stopping: Callable[[], bool]
    started: Callable[[], object] = bool  # the default does nothing
    loop: asyncio.AbstractEventLoop | None = None  # None: the program has no event loop
    cancelling: Callable[[], bool] | None = None  # whether handlers are to be cancelled
    # Called with the error that delays the start. If this is None, the start fails instead.
    waiting: Callable[[OutboxError], None] | None = None

    def executor(self, concurrency: int) -> Executor:
        return Executor(concurrency, self.loop, self.cancelling)


@dataclass(frozen=True, slots=True)
class HostedPart:
    """A function that runs in a thread until `stopping()` is true, and its state for health checks."""

    run: Callable[[Host], None]
    state: ProcessState


def may_pass(error: OutboxError) -> bool:
    """Return whether a start failed because of an outage, rather than a configuration error."""
    if isinstance(error, LoginFailed | AccessDenied):
        return False
    return isinstance(error, Unreachable | ReadOnlyDatabase | MissingTopic)


class Embedded:
    """Runs the threads of an application once. If one thread exits, all of them are stopped.

    After a stop request, asynchronous handlers have `grace` seconds before they are cancelled. Synchronous
    handlers cannot be cancelled.
    """

    def __init__(self, name: str, parts: Sequence[HostedPart], stop: StopRequest, grace: float) -> None:
        self._name = name
        self._parts = parts
        self._stop = stop
        self._grace = grace
        self._loop = asyncio.get_running_loop()
        self._ending = self._cancelling = False
        self._started = [asyncio.Event() for _ in parts]

    async def run(self) -> None:
        """Run the threads and wait for them to exit. If any thread failed, the first error is re-raised.

        If this task is cancelled, it cancels the handlers and still waits for the threads. A thread that is
        still running 30 seconds after the handlers were cancelled is abandoned, and no error is raised.
        """
        with self._stop.run():
            threads = [
                _start_thread(partial(self._keep_trying, part, started))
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
                _, still_running = await asyncio.wait(threads, timeout=6 * CANCEL_SECONDS)
                if still_running:
                    log.error(
                        "%s: abandoning a thread that is stuck in a handler or waiting for a server",
                        self._name,
                    )

        for thread in threads:
            if thread.done() and (error := thread.result()):
                raise error

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run in the background during the block. An error cancels the block and is re-raised unwrapped."""
        block = asyncio.current_task()
        interrupted = False
        assert block is not None

        def interrupt(run: asyncio.Task[None]) -> None:
            nonlocal interrupted
            if inside and not run.cancelled() and (error := run.exception()):
                log.critical("%s has stopped and handles no more events: %s", self._name, error)
                interrupted = block.cancel()

        inside = False
        run = asyncio.create_task(self.run(), name=f"outbox {self._name}")
        run.add_done_callback(interrupt)
        try:
            await self._wait_for_start(run)
            if run.done():
                run.result()
            inside = True
            yield
        except asyncio.CancelledError:
            if not interrupted or block.cancelling() > 1:
                run.cancel()
                raise
        finally:
            inside = False
            self._ending = True
            if interrupted:
                block.uncancel()
            await _wait_for_end(run)

    def _keep_trying(self, part: HostedPart, settled: asyncio.Event) -> None:

        def started() -> None:
            part.state.problem = None
            self._set(settled)

        def waiting(error: OutboxError) -> None:
            if part.state.problem != str(error) and not self._stopping():
                log.warning("%s cannot start yet and keeps trying: %s", self._name, error)
            part.state.problem = str(error)
            self._set(settled)

        host = Host(self._stopping, started, self._loop, self._must_cancel, waiting)
        with part.state.run():
            while not self._stopping():
                try:
                    part.run(host)
                    return
                except OutboxError as error:
                    if not may_pass(error):
                        raise
                    waiting(error)

                retry_at = time.monotonic() + RETRY_SECONDS * random.uniform(0.5, 1.5)
                while time.monotonic() < retry_at and not self._stopping():
                    time.sleep(STOP_CHECK_SECONDS)

    def _set(self, event: asyncio.Event) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(event.set)

    def _must_cancel(self) -> bool:
        return self._cancelling

    def _stopping(self) -> bool:
        return self._ending or self._stop.is_set() or self._loop.is_closed()

    async def _wait_for_start(self, run: asyncio.Task[None]) -> None:

        async def wait_for_all() -> None:
            for started in self._started:
                await started.wait()

        starting = asyncio.create_task(wait_for_all())
        try:
            await asyncio.wait([run, starting], timeout=START_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        finally:
            starting.cancel()


async def _wait_for_end(run: asyncio.Task[None]) -> None:
    """Wait for a task and raise its error. If cancelled, cancel the task and wait for it first."""
    try:
        await asyncio.wait([run])
    except asyncio.CancelledError:
        run.cancel()
        await asyncio.wait([run])
        raise
    if not run.cancelled():
        run.result()


def _start_thread(work: Callable[[], None]) -> asyncio.Future[BaseException | None]:
    """Start a thread. The future returns any error as its result, to avoid asyncio warnings."""

    def run() -> BaseException | None:
        try:
            with suppress(HandlerCancelled):
                work()
        except BaseException as error:
            return error
        return None

    return asyncio.wrap_future(background_thread.start(partial(contextvars.copy_context().run, run)))
