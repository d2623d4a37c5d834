"""Limit how many pipelines are worked on concurrently, without letting a hung server block the rest."""

from __future__ import annotations

import threading
import time
from typing import Final

AT_ONCE: Final = 8  # with more, pipelines spend their time limits waiting for this process
SLOW_SECONDS: Final = 1.0  # after this, a pipeline is assumed to be blocked and gives up its turn


class Turns:
    """A context manager that admits at most `at_once` threads at a time.

    A thread stops counting towards the limit after `slow_seconds`, so one that hangs cannot block the rest.
    """

    def __init__(self, at_once: int = AT_ONCE, slow_seconds: float = SLOW_SECONDS) -> None:
        self._at_once, self._slow_seconds = at_once, slow_seconds
        self._queue = threading.Lock()  # held by the thread that is next
        self._freed = threading.Condition()
        self._slow_at: dict[int, float] = {}

    def __enter__(self) -> None:
        with self._queue, self._freed:
            now = time.monotonic()
            while len(busy := [at for at in self._slow_at.values() if at > now]) >= self._at_once:
                self._freed.wait(min(busy) - now)
                now = time.monotonic()
            self._slow_at[threading.get_ident()] = now + self._slow_seconds

    def __exit__(self, *_: object) -> None:
        with self._freed:
            del self._slow_at[threading.get_ident()]
            self._freed.notify()

    def sleep(self, seconds: float) -> None:
        """Let another thread take this thread's turn for `seconds`, then wait for a new turn."""
        self.__exit__()
        try:
            time.sleep(seconds)
        finally:
            self.__enter__()
