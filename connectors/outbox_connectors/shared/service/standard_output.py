"""Keep running when the reader of stdout or stderr closes its pipe, as `head` does, or stops reading.

Further output to a closed pipe is discarded, so the command finishes its changes and returns its normal exit
code.

The usual alternative, letting SIGPIPE end the process, is not safe here. A write to a disconnected socket,
such as that of an HTTP client, raises the same signal.

Output can be written on a thread of its own, so that a stopped terminal or a full pipe blocks no other.
"""

from __future__ import annotations

import io
import os
import signal
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, ClassVar, Final, TextIO

from outbox_connectors.shared.service.signals import HAS_POSIX_SIGNALS

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

CLOSING_SECONDS: Final = 2.0


class _Outlet(io.FileIO):
    queue: ClassVar[OutputQueue | None] = None  # shared, so that stdout and stderr keep their order
    reader_gone = False

    def write(self, data: ReadableBuffer, /) -> int:
        if (queue := self.queue) is None:
            return self._write_now(data)
        queue.put(self._write_now, bytes(data))
        return memoryview(data).nbytes

    def _write_now(self, data: ReadableBuffer) -> int:
        if not self.reader_gone:
            try:
                return super().write(data)
            except (BrokenPipeError, ConnectionResetError):  # the second error if the stream is a socket
                self.reader_gone = True
        return memoryview(data).nbytes


def outlive_readers() -> None:
    """Ignore SIGPIPE, and make stdout and stderr discard output once their pipe is closed.

    Child processes started with `subprocess` do not inherit the ignored SIGPIPE.

    If stdout or stderr is already closed at startup, it is redirected to the null device. This keeps a
    network connection from getting file descriptor 1 or 2 and receiving whatever a library prints.
    """
    if not HAS_POSIX_SIGNALS:
        return

    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    sys.stdout = _reopen(sys.stdout, 1)
    sys.stderr = _reopen(sys.stderr, 2)


@contextmanager
def never_blocking(on_dropped: Callable[[int], object]) -> Iterator[None]:
    """Queue what is written to stdout and stderr in the block; see `OutputQueue`. Needs `outlive_readers`."""
    queue = _Outlet.queue = OutputQueue(on_dropped)
    try:
        yield
    finally:
        queue.close(CLOSING_SECONDS)
        _Outlet.queue = None


def reader_gone() -> bool:
    """Return whether a write to stdout has failed because the reading end was closed."""
    buffer = getattr(sys.stdout, "buffer", None)
    outlet = getattr(buffer, "raw", buffer)
    return isinstance(outlet, _Outlet) and outlet.reader_gone


def _reopen(stream: TextIO | None, number: int) -> TextIO:
    if stream is None:
        null = os.open(os.devnull, os.O_WRONLY)
        if null != number:
            os.dup2(null, number)
            os.close(null)
        return io.TextIOWrapper(io.FileIO(number, "w", closefd=False), "utf-8", write_through=True)
    if not isinstance(stream, io.TextIOWrapper):
        return stream
    stream.flush()
    outlet = _Outlet(number, "w", closefd=False)
    outlet.name = stream.name
    buffer = outlet if stream.write_through else io.BufferedWriter(outlet)
    return io.TextIOWrapper(
        buffer,
        encoding=stream.encoding,
        errors=stream.errors,
        line_buffering=stream.line_buffering,
        write_through=stream.write_through,
    )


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
