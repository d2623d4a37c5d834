"""Resolve topic patterns to names, with Python's regular expressions.

Kafka is never given a pattern. With the classic protocol, librdkafka would read it as a POSIX expression.
With group.protocol=consumer, the broker would require it to match the whole name.
"""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future

from outbox_connectors.shared.service import background_thread
from outbox_consumers.errors import UsageError
from outbox_consumers.records.subscription import includes_topic

log = logging.getLogger("outbox_consumers")


def checked_patterns(wanted: Sequence[str]) -> list[str]:
    """Return the topics that begin with `^`. Raises UsageError if one is not a regular expression."""
    patterns = [topic for topic in wanted if topic.startswith("^")]
    for pattern in patterns:
        try:
            re.compile(pattern)
        except re.error as error:
            raise UsageError(f"the topic pattern {pattern!r} is not a regular expression: {error}") from None
    return patterns


class SubscribedTopics:
    """`names` holds the topics that were named, and those that matched a pattern at the last listing."""

    def __init__(
        self,
        wanted: Sequence[str],
        existing: Collection[str],
        list_topics: Callable[[], Collection[str]],
        interval_ms: int,
    ) -> None:
        self._patterns = checked_patterns(wanted)
        self._named = set(wanted).difference(self._patterns)
        self._interval = interval_ms / 1000 if interval_ms > 0 else math.inf
        self._list_topics = list_topics
        self._listing: Future[Collection[str]] | None = None
        self._next_listing = time.monotonic() + self._interval
        self.names = self._resolve(existing)

        for pattern in self._patterns:
            if not any(includes_topic([pattern], topic) for topic in self.names):
                log.warning("no topic matches %s yet", pattern)

    def refresh(self) -> bool:
        """Return whether `names` has changed. This never waits, and a failed listing changes nothing."""
        if self._listing is None and self._patterns and time.monotonic() >= self._next_listing:
            self._listing = background_thread.start(self._list_topics)
        if self._listing is None or not self._listing.done():
            return False

        listing, self._listing = self._listing, None
        self._next_listing = time.monotonic() + self._interval
        before = self.names
        if listing.exception() is None:
            self.names = self._resolve(listing.result())
        return self.names != before

    def _resolve(self, existing: Collection[str]) -> list[str]:
        return sorted(self._named.union(topic for topic in existing if includes_topic(self._patterns, topic)))
