"""Delivery limits, and the rules for updating a job and its endpoint after an attempt. No I/O."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from enum import StrEnum
from http import HTTPStatus
from ipaddress import ip_network
from typing import Final

from outbox_consumers.errors import UsageError
from outbox_consumers.handlers.retry import RetryStrategy

# After 4 s, 16 s, 1 min, 4 min, 17 min and 68 min, then every 2 hours: 23.5 hours in all.
ABOUT_A_DAY: Final = RetryStrategy(max_attempts=18, exponential_wait=4, max_wait=7200)
MANY_FAILURES: Final = 10  # this many consecutive failures suggest a broken endpoint, not bad events
THROTTLE_SECONDS: Final = 1.0  # the pause after each failure once MANY_FAILURES is reached
_TEMPORARY: Final = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
_LIMITS: Final = (
    "timeout",
    "connect_timeout",
    "max_retry_after",
    "suspend_after",
    "max_bytes",
    "max_requests",
)


@dataclass(frozen=True, slots=True)
class DeliveryPolicy:
    """Timeouts, retries and other limits for webhook deliveries. All times are in seconds.

    :param timeout: For the whole request.
    :param connect_timeout: For name resolution, connecting and the TLS handshake.
    :param retry: By default, about a day.
    :param max_retry_after: The longest `Retry-After` honoured.
    :param suspend_after: How long an endpoint may fail continuously before suspension.
    :param max_bytes: A larger body becomes a dead letter without being sent.
    :param max_requests: Concurrent requests per worker and endpoint.
    :param allow_networks: Networks allowed besides public addresses, such as `["10.1.0.0/16"]`.
    :param ca_file: A PEM file of additional certificate authorities to trust.
    """

    timeout: float = 15.0
    connect_timeout: float = 5.0
    retry: RetryStrategy = ABOUT_A_DAY
    max_retry_after: float = 3600.0
    suspend_after: float = 86_400.0
    max_bytes: int = 256 * 1024
    max_requests: int = 64
    allow_networks: Sequence[str] = ()
    ca_file: str | None = None

    def __post_init__(self) -> None:
        for name in _LIMITS:
            if not 0 < getattr(self, name) < math.inf:
                raise UsageError(f"{name}={getattr(self, name)}: must be finite and greater than 0")
        try:
            for network in self.allow_networks:
                ip_network(network)
        except ValueError as error:
            raise UsageError(f"allow_networks: {error}", remedy='for example, ["10.1.0.0/16"]') from None


@dataclass(frozen=True, slots=True)
class AttemptResult:
    """The result of one delivery attempt.

    `status` is the HTTP status code. If there was no response, it is None and `detail` gives the reason.
    """

    status: int | None
    detail: str = ""  # with a status other than 2xx: the first kilobyte of the body
    seconds: float = 0.0
    retry_after: float = 0.0
    too_large: bool = False
    url: str = ""  # where the request was sent

    @property
    def delivered(self) -> bool:
        return self.status is not None and 200 <= self.status < 300

    def __str__(self) -> str:
        return self.detail if self.status is None else f"HTTP {self.status} {self.detail}".rstrip()


class AttemptOutcome(StrEnum):
    """What happens to a job after a delivery attempt, as shown in the delivery log and the metrics."""

    DELIVERED = "delivered"
    RETRY = "retry"
    DEAD = "dead"
    GONE = "gone"  # the job keeps its place, in case the endpoint is resumed


def outcome_of(result: AttemptResult, attempts: int, policy: DeliveryPolicy) -> AttemptOutcome:
    """Classify an attempt's result as delivered, retry, dead or gone (HTTP 410).

    `attempts` is the number of attempts so far, including this one.
    """
    if result.delivered:
        return AttemptOutcome.DELIVERED
    if result.status == HTTPStatus.GONE:
        return AttemptOutcome.GONE
    rejected = result.status in range(400, 500) and result.status not in _TEMPORARY
    if rejected or result.too_large or policy.retry.exhausted(attempts):
        return AttemptOutcome.DEAD
    return AttemptOutcome.RETRY


def retry_after_seconds(header: str, now: float, longest: float) -> float:
    """Parse a `Retry-After` header into a delay of between 0 and `longest` seconds.

    The header can be a number of seconds or a date. Returns 0 if it is malformed.
    """
    if header.isdecimal():
        return min(float(header), longest)
    try:
        date = parsedate_to_datetime(header)
        seconds = date.replace(tzinfo=date.tzinfo or UTC).timestamp() - now
    except (ValueError, OverflowError):
        return 0.0
    return min(max(seconds, 0.0), longest)


@dataclass(frozen=True, slots=True)
class EndpointHealth:
    """An endpoint's state, its failures since the last success, and the earliest time of its next request."""

    name: str
    state: str = "active"
    failures: int = 0
    failing_since: datetime | None = None
    last_error: str = ""
    not_before: datetime | None = None

    def after(self, result: AttemptResult, now: datetime, policy: DeliveryPolicy) -> EndpointHealth:
        """Return the endpoint's health, updated with the result of an attempt.

        A success resets the failure count but does not reactivate an inactive endpoint.
        """
        if result.too_large:
            return self
        if result.delivered:
            return replace(self, failures=0, failing_since=None, last_error="")
        state = self.state
        failures = self.failures + 1
        since = self.failing_since or now
        many = failures >= MANY_FAILURES
        if result.status == HTTPStatus.GONE:
            state = "gone"
        elif state == "active" and many and (now - since).total_seconds() >= policy.suspend_after:
            state = "suspended"
        not_before = self.not_before
        if wait := max(result.retry_after, THROTTLE_SECONDS if many else 0):
            not_before = max(now + timedelta(seconds=wait), not_before or now)
        return EndpointHealth(self.name, state, failures, since, str(result), not_before)


FIRST_LIMIT: Final = 1
TOTAL_LIMIT: Final = 512  # half of the usual limit of open files
START_AT_ONCE: Final = 128
RESERVED: Final = 64  # for endpoints without a request in progress


class RequestLimits:
    """Adaptive limits on the number of concurrent requests per endpoint.

    An endpoint starts with a limit of one request. Each success raises the limit by one, up to `highest`.
    Each failure halves it, so an unresponsive endpoint is soon limited to one connection.

    A worker runs at most TOTAL_LIMIT (512) requests in all. Two more rules keep unresponsive endpoints from
    exhausting that limit:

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
        return min(START_AT_ONCE, TOTAL_LIMIT - self.running)

    def begin(self, endpoint: str) -> None:
        self._limits.setdefault(endpoint, FIRST_LIMIT)
        self._running[endpoint] += 1

    def end(self, endpoint: str, delivered: bool) -> None:
        limit = self._limits[endpoint]
        self._limits[endpoint] = min(limit + 1, self._highest) if delivered else max(limit // 2, FIRST_LIMIT)
        self._running[endpoint] -= 1
