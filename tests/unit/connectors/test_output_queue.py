"""Queued output keeps its order, and has a limit."""

from __future__ import annotations

import threading

from outbox_connectors.shared.service.standard_output import MAX_BYTES, OutputQueue
from support.waiting import PATIENCE_SECONDS, until


def test_output_is_dropped_and_counted_from_the_limit_until_the_reader_has_caught_up() -> None:
    written, dropped, is_read = bytearray(), [], threading.Event()

    def write(data: bytes) -> int:
        is_read.wait(PATIENCE_SECONDS)
        written.extend(data[:1000])
        return min(len(data), 1000)

    queue = OutputQueue(dropped.append)
    for piece in b"first", b"x" * MAX_BYTES, b"lost", b"too":
        queue.put(write, piece)
    is_read.set()
    until(lambda: dropped == [7])

    queue.put(write, b"last")
    queue.close(PATIENCE_SECONDS)
    assert written == b"first" + b"x" * MAX_BYTES + b"last"
