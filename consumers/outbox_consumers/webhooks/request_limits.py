"""Limit a worker's concurrent requests, both per endpoint and in total."""

from __future__ import annotations

from collections import Counter
from typing import Final

FIRST_LIMIT: Final = 1
TOTAL_LIMIT: Final = 512  # half of the usual limit of open files
START_AT_ONCE: Final = 128
RESERVED: Final = 64  # for endpoints without a request in progress


class RequestLimits:
    """Adaptive limits on the number of concurrent requests per endpoint.

    An endpoint starts with a limit of one request. Each success adds one, up to `highest`. Each failure
    halves the limit, so a hanging endpoint is soon down to one connection.

    A worker runs at most TOTAL_LIMIT (512) requests in all. Two more rules keep hanging endpoints from using
    them all up:

    - The endpoints with requests in progress share half of TOTAL_LIMIT equally. If there are 8 of them, each
      gets at most 32 requests.
    - When the worker is close to TOTAL_LIMIT, only an endpoint with no request in progress may start one.
    """

    def __init__(self, highest: int) -> None:
        self._highest = highest
        self._limits: dict[str, int] = {}
        self._running: Counter[str] = Counter()

    @property
    def running(self) -> int:
        """The number of requests in progress."""
        return self._running.total()

    def free(self) -> dict[str, int]:
        """Return the number of additional requests that can be started for each endpoint.

        An endpoint that is missing from the result is allowed FIRST_LIMIT requests.
        """
        share = max(FIRST_LIMIT, TOTAL_LIMIT // 2 // max(1, len(+self._running)))
        if self.running + START_AT_ONCE > TOTAL_LIMIT - RESERVED:
            share = FIRST_LIMIT
        return {name: max(0, min(limit, share) - self._running[name]) for name, limit in self._limits.items()}

    def free_in_all(self) -> int:
        """Return how many more requests can be started at once, across all endpoints."""
        return min(START_AT_ONCE, TOTAL_LIMIT - self.running)

    def begin(self, endpoint: str) -> None:
        """Count a request as in progress."""
        self._limits.setdefault(endpoint, FIRST_LIMIT)
        self._running[endpoint] += 1

    def end(self, endpoint: str, delivered: bool) -> None:
        """Record that a request has finished, and adjust the endpoint's limit on concurrent requests."""
        limit = self._limits[endpoint]
        self._limits[endpoint] = min(limit + 1, self._highest) if delivered else max(limit // 2, FIRST_LIMIT)
        self._running[endpoint] -= 1
