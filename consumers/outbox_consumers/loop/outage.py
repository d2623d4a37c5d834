"""Track a database outage and schedule reconnection attempts. No events are handled during an outage."""

from __future__ import annotations

import logging
import random
import time

from outbox_consumers.handlers.retry import TRANSIENT
from outbox_consumers.processes.counters import ConsumerCounters

log = logging.getLogger("outbox_consumers")


class Outage:
    """The current outage of the database, from the first failed attempt to the first success.

    The object is falsy while there is no outage.
    """

    def __init__(self, counters: ConsumerCounters) -> None:
        self._counters = counters
        self._attempts = 0
        self.retry_at = 0.0  # monotonic

    def __bool__(self) -> bool:
        """Return whether an outage is in progress: the last attempt to use the database failed."""
        return self._attempts > 0

    def waiting(self) -> bool:
        """Return whether it is still too early to try the database again."""
        return time.monotonic() < self.retry_at

    def note_failure(self, error: Exception) -> float:
        """Count a failed attempt and return when the next one is due (monotonic clock)."""
        self._counters.transient += 1
        self._attempts += 1
        delay = TRANSIENT.delay(self._attempts, random.random())
        self.retry_at = time.monotonic() + delay
        log.warning("no database connection, trying again in %.1f s: %s", delay, " ".join(str(error).split()))
        return self.retry_at

    def end(self) -> None:
        """Mark the outage as over after a successful database operation."""
        self._attempts = 0
