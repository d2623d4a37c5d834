"""Write output on a thread of its own, so that a stopped terminal or a full pipe blocks no other thread."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

MAX_BYTES: Final = 1 << 20

Write = Callable[[bytes], int]  # returns how many of the bytes it has written


class OutputQueue:
    """Writes pieces of output in the order in which they were put. Thread-safe.

    Once MAX_BYTES are waiting, all further output is dropped until the reader has caught up. `on_dropped`
    then gets the number of dropped bytes.
    """

    def __init__(self, on_dropped: Callable[[int], object]) -> None:
        self._on_dropped = on_dropped
        self._changed = threading.Condition()
        self._pieces = deque[tuple[Write, bytes]]()
        self._waiting_bytes = self._dropped_bytes = 0
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="output", daemon=True)
        self._thread.start()

    def put(self, write: Write, data: bytes) -> None:
        with self._changed:
            if self._dropped_bytes or self._waiting_bytes >= MAX_BYTES:
                self._dropped_bytes += len(data)
            else:
                self._pieces.append((write, data))
                self._waiting_bytes += len(data)
                self._changed.notify()

    def close(self, seconds: float) -> None:
        """Wait up to `seconds` for the rest of the output to be written."""
        with self._changed:
            self._is_closed = True
            self._changed.notify()
        self._thread.join(seconds)

    def _run(self) -> None:
        while piece := self._take():
            write, data = piece
            with suppress(OSError):  # such as a full disk, which could not be reported anywhere
                while data:
                    data = data[write(data) :]

            if dropped_bytes := self._finish(len(piece[1])):
                self._on_dropped(dropped_bytes)

    def _take(self) -> tuple[Write, bytes] | None:
        with self._changed:
            self._changed.wait_for(lambda: self._pieces or self._is_closed)
            return self._pieces.popleft() if self._pieces else None

    def _finish(self, written_bytes: int) -> int:
        """Count a piece as written. After the last one, return how many bytes were dropped."""
        with self._changed:
            self._waiting_bytes -= written_bytes
            if self._pieces:
                return 0
            dropped_bytes, self._dropped_bytes = self._dropped_bytes, 0
            return dropped_bytes
