"""Tell a slow server from a silent one.

A sample consists of dozens of requests. Its duration grows with the distance to the server and with the load
on either machine, so it does not show whether the server has stopped. The time since the last answer does.

The clients call `note_answer`. Whoever waits for their work runs it inside a `with Answers()` block.
"""

from __future__ import annotations

import time
from contextvars import ContextVar
from typing import Self

_LISTENING: ContextVar[tuple[Answers, ...]] = ContextVar("listening", default=())


class Answers:
    """A context manager that notes when a server last answered the code inside its block.

    Blocks may be nested. They include the threads that run in a copy of the context. Any thread may read
    `last_at`, which is a value of time.monotonic(), and is the time of creation until the first answer.
    """

    def __init__(self) -> None:
        self.last_at = time.monotonic()

    def __enter__(self) -> Self:
        self._outside = _LISTENING.set((*_LISTENING.get(), self))
        return self

    def __exit__(self, *_: object) -> None:
        _LISTENING.reset(self._outside)


def note_answer() -> None:
    """Tell the enclosing `Answers` blocks that a server has answered a request in full."""
    for answers in _LISTENING.get():
        answers.last_at = time.monotonic()
