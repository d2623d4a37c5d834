"""Limit how many pipelines are sampled concurrently, without letting a hung server block the rest."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

AT_ONCE: Final = 8  # with more, pipelines spend their time limits waiting for this process
SLOW_SECONDS: Final = 1.0  # after this, a pipeline is assumed to be blocked and gives up its turn


class Turns:
    """A context manager that lets at most AT_ONCE threads take a sample at the same time.

    A thread stops counting towards the limit after SLOW_SECONDS, so a hanging thread cannot block the others.
    SLOW_SECONDS is multiplied by `slowdown`, which says how busy the machine is. For example, `slowdown` is 4
    for a process that gets a quarter of a core.
    """

    def __init__(self, slowdown: float = 1.0) -> None:
        self.slowdown = slowdown
        self._queue = threading.Lock()  # held by the thread that is next
        self._freed = threading.Condition()
        self._slow_at: dict[int, float] = {}

    def __enter__(self) -> None:
        with self._queue, self._freed:
            now = time.monotonic()
            while len(busy := [at for at in self._slow_at.values() if at > now]) >= AT_ONCE:
                self._freed.wait(min(busy) - now)
                now = time.monotonic()
            self._slow_at[threading.get_ident()] = now + SLOW_SECONDS * self.slowdown

    def __exit__(self, *_: object) -> None:
        with self._freed:
            del self._slow_at[threading.get_ident()]
            self._freed.notify()

    def sleep(self, seconds: float) -> None:
        """Sleep for `seconds` without counting towards the concurrency limit, then wait to be readmitted."""
        with self.released():
            time.sleep(seconds)

    @contextmanager
    def released(self) -> Iterator[None]:
        """Exempt this thread from the concurrency limit during a `with` block, then wait to be readmitted."""
        self.__exit__()
        try:
            yield
        finally:
            self.__enter__()
