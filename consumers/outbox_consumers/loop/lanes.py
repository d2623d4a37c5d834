"""Lanes: the threads on which a consumer with `concurrency` calls handlers, each with its own session."""

from __future__ import annotations

import contextvars
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import dataclass
from queue import Empty, SimpleQueue
from typing import TypeAlias

from outbox_consumers.handlers.shared_loop import HandlerCancelled
from outbox_consumers.loop.transaction import EventTransaction
from outbox_consumers.loop.unpark import Unparker


@dataclass(frozen=True, slots=True)
class Lane:
    """What one thread handles events with. `usable()` is false if its last transaction lost the database."""

    transaction: EventTransaction
    unparker: Unparker
    usable: Callable[[], bool]


# Takes a function that says whether to cancel the running handler. Entered and left on the lane's thread.
OpenLane: TypeAlias = Callable[[Callable[[], bool]], AbstractContextManager[Lane]]


@dataclass(slots=True, eq=False)
class Call:
    """A function for a lane to call, and its outcome. One that is withdrawn fails with HandlerCancelled."""

    function: Callable[[Lane], object]
    withdrawn: bool = False  # do not begin it
    cancelled: bool = False  # cancel its handler, if that is asynchronous
    begun: bool = False
    result: object = None
    error: BaseException | None = None
    connected: bool = True


class Lanes:
    """Up to `size` threads, started when they are needed. One thread submits and collects."""

    def __init__(self, size: int, open_lane: OpenLane) -> None:
        self.size = size
        self.calls: set[Call] = set()  # submitted and not collected
        self._open_lane = open_lane
        self._threads: list[threading.Thread] = []
        self._waiting: SimpleQueue[Call | None] = SimpleQueue()
        self._ended: SimpleQueue[Call] = SimpleQueue()

    def submit(self, function: Callable[[Lane], object]) -> Call:
        """Let the next free lane call a function."""
        call = Call(function)
        self.calls.add(call)
        self._waiting.put(call)
        if len(self._threads) < min(self.size, len(self.calls)):
            name, run = f"outbox lane {len(self._threads) + 1}", contextvars.copy_context().run
            self._threads.append(threading.Thread(target=run, args=(self._work,), name=name, daemon=True))
            self._threads[-1].start()
        return call

    def collect(self, timeout: float) -> list[Call]:
        """Return the calls that have ended, waiting at most `timeout` seconds for the first."""
        ended = []
        with suppress(Empty):
            ended.append(self._ended.get(timeout=max(0.0, timeout)))
            while True:
                ended.append(self._ended.get_nowait())
        self.calls.difference_update(ended)
        return ended

    def close(self, timeout: float) -> None:
        """End the threads. Those that are still in a handler after `timeout` seconds end when it returns."""
        end = time.monotonic() + timeout
        for _ in self._threads:
            self._waiting.put(None)
        for thread in self._threads:
            thread.join(max(0.0, end - time.monotonic()))

    def _work(self) -> None:
        lane: Lane | None = None
        with ExitStack() as stack:
            while call := self._waiting.get():
                call.begun = True
                try:
                    if call.withdrawn:
                        raise HandlerCancelled
                    lane = lane or stack.enter_context(self._open_lane(lambda: bool(call and call.cancelled)))
                    call.result = call.function(lane)
                except BaseException as error:
                    call.error, call.connected = error, lane is None or lane.usable()
                self._ended.put(call)
