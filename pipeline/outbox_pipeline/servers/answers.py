"""Track when a server last responded, to distinguish a slow server from an unresponsive one.

A sample consists of dozens of requests. Its duration depends on network latency and load, so it does not show
whether the server has stopped responding. The time since the last response does.

Clients call `note_answer` after each response. To observe them, run them inside a `with Answers()` block.
"""

from __future__ import annotations

import time
from contextvars import ContextVar
from typing import Self

_LISTENING: ContextVar[tuple[Answers, ...]] = ContextVar("listening", default=())


class Answers:
    """A context manager that records when the code inside its block last got a response from a server.

    Blocks may be nested, and also cover threads that run in a copy of the context. `last_at` is a
    time.monotonic() value that any thread may read. Before the first response, it is the time of creation.
    """

    def __init__(self) -> None:
        self.last_at = time.monotonic()

    def __enter__(self) -> Self:
        self._outside = _LISTENING.set((*_LISTENING.get(), self))
        return self

    def __exit__(self, *_: object) -> None:
        _LISTENING.reset(self._outside)


def note_answer() -> None:
    """Record in all enclosing `Answers` blocks that a complete response has just arrived."""
    for answers in _LISTENING.get():
        answers.last_at = time.monotonic()
