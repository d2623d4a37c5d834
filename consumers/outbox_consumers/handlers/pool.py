"""A connection pool for handlers. A handler borrows a connection from its first statement to its commit.

psycopg_pool is not used, because it has separate pool classes for threads and for asyncio tasks. A consumer
can have handlers of both kinds, and `pool_size` limits them together. A task may also need to choose its
connection before it can wait for it (see `choose`), and psycopg_pool cannot hand out a specific connection.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

import psycopg

from outbox_connectors.shared.service import background_thread

log = logging.getLogger("outbox_consumers")

Connection: TypeAlias = psycopg.Connection[Any]

GROW_AGAIN_SECONDS: Final = 5.0  # after the server has refused one more connection


@dataclass(frozen=True, slots=True)
class _Request:
    future: Future[Connection]
    wanted: Connection | None


class Pool:
    """A pool of up to `size` connections, which are opened on demand. Requests are served in order.

    Threads and tasks can share it: no method blocks, and `connect` is called on a separate thread.
    """

    def __init__(self, connect: Callable[[], Connection], size: int) -> None:
        self._connect = connect
        self.size = size
        self.cursor_factory: type = psycopg.Cursor  # of the connection that was opened last
        self._lock = threading.RLock()
        self._open: deque[Connection] = deque()
        self._idle: list[Connection] = []
        self._requests: list[_Request] = []
        self._connecting = 0
        self._grow_at = 0.0
        self._closed = False

    @property
    def empty(self) -> bool:
        """Whether the pool has no open connection."""
        return not self._open

    def choose(self) -> Connection:
        """Return the connection that is likely to be free first, without reserving it. See `request`."""
        with self._lock:
            if not self._open:
                raise _lost()
            self._open.rotate()
            return next((conn for conn in self._open if conn in self._idle), self._open[0])

    def request(self, wanted: Connection | None = None) -> Future[Connection]:
        """Request a connection (`wanted`, if given). Always pass the result to `give_back` afterwards."""
        request = _Request(Future(), wanted)
        with self._lock:
            self._requests.append(request)
            self._serve()
        return request.future

    def give_back(self, request: Future[Connection]) -> None:
        """Release a request, whether or not it was granted.

        If its connection is broken, the idle connections are replaced too. Call this only once per request.
        End the transaction first, because this method does not roll back.
        """
        with self._lock:
            if request.cancel():
                self._requests = [other for other in self._requests if other.future is not request]
            elif request.exception() is None:
                self._idle.append(request.result())
                if request.result().broken or self._closed:
                    self._close_idle()
                self._serve()

    def close(self) -> None:
        """Close the idle connections now, and each borrowed connection when it is returned."""
        with self._lock:
            self._closed = True
            self._close_idle()

    def _close_idle(self) -> None:
        for conn in self._idle:
            conn.close()

    def _serve(self) -> None:
        """Grant requests from idle connections, and connect if needed. The caller must hold the lock."""
        for conn in [conn for conn in self._idle if conn.closed]:
            self._idle.remove(conn)
            self._open.remove(conn)

        waiting = []
        for request in self._requests:
            if self._closed or (request.wanted is not None and request.wanted not in self._open):
                request.future.set_exception(_lost())
            elif request.wanted is None and self._idle:
                request.future.set_result(self._idle.pop())
            elif request.wanted in self._idle:
                self._idle.remove(request.wanted)
                request.future.set_result(request.wanted)
            else:
                waiting.append(request)
        self._requests = waiting

        has_room = len(self._open) + self._connecting < self.size
        may_grow = self.empty or time.monotonic() >= self._grow_at
        if has_room and may_grow and len(waiting) > self._connecting:
            self._connecting += 1
            background_thread.start(self._grow)

    def _grow(self) -> None:
        try:
            conn = self._connect()
            if conn.closed:
                raise _lost()
        except Exception as error:
            self._note_refusal(error)
            return

        with self._lock:
            self._connecting -= 1
            self.cursor_factory = conn.cursor_factory
            self._open.append(conn)
            self._idle.append(conn)
            if self._closed:
                self._close_idle()
            self._serve()

    def _note_refusal(self, error: Exception) -> None:
        """Handle a failure to connect. The waiting requests fail only if the pool has no open connection."""
        with self._lock:
            self._connecting -= 1
            self._grow_at = time.monotonic() + GROW_AGAIN_SECONDS
            if self._open:
                reason = " ".join(str(error).split())
                log.warning("handlers continue with fewer connections (%d open): %s", len(self._open), reason)
                return

            requests = self._requests
            self._requests = []
            for request in requests:
                request.future.set_exception(error)


def _lost() -> psycopg.OperationalError:
    return psycopg.OperationalError("the connection is lost")
