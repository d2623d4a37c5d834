"""Wake a worker when a PostgreSQL notification arrives, a thread finishes, or a timeout expires."""

from __future__ import annotations

import os
import selectors
from dataclasses import dataclass
from typing import Any, Final

from outbox_connectors.shared.service import backoff

SHORTEST_SECONDS: Final = 0.005
LONGEST_SECONDS: Final = 2.0
GROWTH: Final = 1.5


@dataclass(slots=True)
class PollingDelay:
    """The outbox polling interval, which grows after each empty poll and is reset when rows are found."""

    seconds: float = SHORTEST_SECONDS
    _misses: int = 0

    def found(self) -> None:
        self.seconds, self._misses = SHORTEST_SECONDS, 0

    def missed(self) -> None:
        self._misses += 1
        self.seconds = backoff.delay(self._misses + 1, SHORTEST_SECONDS, LONGEST_SECONDS, factor=GROWTH)


class Waiter:
    """Waits until the database socket is readable, a thread calls `wake`, or a timeout expires."""

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()
        self._read, self._write = os.pipe()
        os.set_blocking(self._read, False)
        os.set_blocking(self._write, False)
        self._selector.register(self._read, selectors.EVENT_READ)
        self._watched: int | None = None

    @property
    def readable(self) -> int:
        return self._read

    def watch(self, descriptor: int | None) -> None:
        if self._watched is not None:
            self._selector.unregister(self._watched)
        self._watched = descriptor
        if descriptor is not None:
            self._selector.register(descriptor, selectors.EVENT_READ)

    def wake(self, *_: Any) -> None:
        """Interrupt `wait`. Safe to call from any thread or from a signal handler."""
        try:
            os.write(self._write, b"x")
        except BlockingIOError:
            return  # the pipe is full of wake-ups already

    def wait(self, seconds: float) -> bool:
        """Wait at most `seconds`; return whether the watched socket has data."""
        has_data = False
        for key, _ in self._selector.select(max(0.0, seconds)):
            if key.fd == self._read:
                os.read(self._read, 4096)
            else:
                has_data = True
        return has_data
