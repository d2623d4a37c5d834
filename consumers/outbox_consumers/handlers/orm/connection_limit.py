"""Limit how many connections the handlers take from a pool that they share with the application."""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from concurrent.futures import Future

from outbox_consumers.handlers.pool import GROW_AGAIN_SECONDS

log = logging.getLogger("outbox_consumers")


class ConnectionLimit:
    """Limits the number of transactions that hold a connection to `size`. Requests are served in order.

    Threads and tasks can share it, because no method blocks.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._lock = threading.RLock()
        self._waiting: deque[Future[None]] = deque()
        self._granted: dict[Future[None], int] = {}  # with the value of `_returned` at that time
        self._returned = 0
        self._lowered_size = size
        self._grow_at = 0.0

    def request(self) -> Future[None]:
        """Request permission to take a connection. Always pass the result to `give_back` afterwards."""
        request: Future[None] = Future()
        with self._lock:
            self._waiting.append(request)
            self._serve()
        return request

    def give_back(self, request: Future[None]) -> None:
        """Release a request, whether or not it was granted. Safe to call twice."""
        with self._lock:
            if request in self._granted:
                del self._granted[request]
                self._returned += 1
                self._serve()
            elif not request.done():
                self._waiting.remove(request)
                request.cancel()

    def note_refusal(self, request: Future[None], error: Exception) -> bool:
        """Release a granted request that failed to connect, and return whether the caller should retry.

        If other handlers have connections, the server has reached a connection limit, and all handlers
        temporarily share the existing connections. Otherwise this is an outage, and the waiting requests fail
        with `error` too.
        """
        with self._lock:
            if request not in self._granted:
                return False

            # A connection that was given back since this request was granted also rules out an outage.
            one_was_returned = self._granted.pop(request) < self._returned
            if not self._granted and not one_was_returned:
                self._grow_at = 0.0
                while self._waiting:
                    self._waiting.popleft().set_exception(error)
                return False

            now = time.monotonic()
            if now >= self._grow_at:
                log.warning("handlers continue with fewer connections: %s", " ".join(str(error).split()))
            self._lowered_size = max(1, len(self._granted))
            self._grow_at = now + GROW_AGAIN_SECONDS
            self._serve()
            return True

    def _serve(self) -> None:
        """Grant waiting requests up to the current limit. The caller must hold the lock."""
        size = self._size if time.monotonic() >= self._grow_at else self._lowered_size
        while self._waiting and len(self._granted) < size:
            request = self._waiting.popleft()
            self._granted[request] = self._returned
            request.set_result(None)
