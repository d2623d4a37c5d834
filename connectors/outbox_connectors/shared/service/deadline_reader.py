"""Read from a socket with a total time limit and a total size limit.

A socket timeout applies to each read separately, so a peer that trickles data never triggers it.
"""

from __future__ import annotations

import io
import socket
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer


class DeadlineReader(io.RawIOBase):
    """A socket reader that limits the total time spent and the total number of bytes read.

    Reads raise TimeoutError after `seconds`, and ConnectionAbortedError once `max_bytes` is exceeded.
    """

    def __init__(self, connection: socket.socket, seconds: float, max_bytes: int) -> None:
        self._connection = connection
        self._stream = connection.makefile("rb", buffering=0)  # keeps the socket open
        self._deadline = time.monotonic() + seconds
        self._bytes_left = max_bytes

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        seconds_left = self._deadline - time.monotonic()
        if seconds_left <= 0:
            raise TimeoutError("timed out")
        self._connection.settimeout(seconds_left)
        count = self._stream.readinto(buffer) or 0
        self._bytes_left -= count
        if self._bytes_left < 0:
            raise ConnectionAbortedError("the message is too long")
        return count

    def close(self) -> None:
        self._stream.close()
        super().close()
