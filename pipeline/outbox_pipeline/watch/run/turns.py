"""Limit how many pipelines are processed concurrently. A hung server does not block other pipelines."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass
from typing import Final

from outbox_pipeline.servers.answers import Answers

AT_ONCE: Final = 8  # with more, requests time out while they wait for this process to run
SILENT_SECONDS: Final = 1.0  # without any answer for this long, a pipeline is assumed to be blocked
LONGEST_TURN: Final = 4  # multiple of the silence limit, so that slow servers and long jobs block no one


@dataclass(frozen=True, slots=True)
class _Turn:
    began: float
    answers: Answers

    def ends_at(self, silent_seconds: float) -> float:
        return min(self.answers.last_at + silent_seconds, self.began + LONGEST_TURN * silent_seconds)


class Turns:
    """A context manager that admits at most `at_once` threads at a time.

    A thread stops counting towards the limit after `silent_seconds` without a server response, so a hung
    thread cannot block the others. A thread that keeps receiving responses counts for up to LONGEST_TURN
    times as long, because admitting more threads would only slow a busy machine down further.
    """

    def __init__(self, at_once: int = AT_ONCE, silent_seconds: float = SILENT_SECONDS) -> None:
        self._at_once, self._silent_seconds = at_once, silent_seconds
        self._queue = threading.Lock()  # held by the thread that is next
        self._freed = threading.Condition()
        self._turns: dict[int, _Turn] = {}

    def __enter__(self) -> None:
        with self._queue, self._freed:
            while len(seconds_left := self._seconds_left()) >= self._at_once:
                self._freed.wait(min(seconds_left))
            self._turns[threading.get_ident()] = _Turn(time.monotonic(), Answers().__enter__())

    def __exit__(self, *_: object) -> None:
        with self._freed:
            self._turns.pop(threading.get_ident()).answers.__exit__()
            self._freed.notify()

    def _seconds_left(self) -> list[float]:
        """Return the seconds until each active turn expires if its thread receives no further response."""
        now = time.monotonic()
        ends = (turn.ends_at(self._silent_seconds) for turn in self._turns.values())
        return [end - now for end in ends if end > now]

    def sleep(self, seconds: float) -> None:
        """Give up this thread's turn, sleep for `seconds`, and then wait for a new turn."""
        self.__exit__()
        try:
            time.sleep(seconds)
        finally:
            self.__enter__()
