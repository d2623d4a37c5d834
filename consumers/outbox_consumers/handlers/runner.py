"""Await handlers and asynchronous drivers from synchronous code."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import logging
from collections.abc import Awaitable
from typing import Protocol, TypeVar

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
        """Run the loop until the result is there."""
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
        """Close the event loop."""
        self._runner.close()
        self._runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)


async def resolved(result: object) -> object:
    """Await what a handler returned, and what that returns, until it is no longer awaitable."""
    while inspect.isawaitable(result):
        result = await result
    return result


async def _awaited(awaitable: Awaitable[Result]) -> Result:
    return await awaitable
