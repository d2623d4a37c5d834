"""Counters of a consumer, and histograms of its latencies.

The writer, the publisher and the consumer have separate clocks, and clock skew is not corrected. A negative
latency is recorded as 0.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from datetime import datetime
from itertools import accumulate
from typing import Final, Protocol

from confluent_kafka import TIMESTAMP_NOT_AVAILABLE, Message

from outbox_connectors.shared.service.metrics import Distribution
from outbox_consumers.processes.skipped_types import SkippedTypes

BOUNDS: Final = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0, 7200.0)
# The number of events measured in each batch, evenly spread. Measuring all of them would be costly: reading
# an event's `occurred_at` header takes as long as calling a handler.
SAMPLED: Final = 16


class TimedEvent(Protocol):
    """The attributes of an event from which its latency is computed."""

    message: Message

    @property
    def occurred_at(self) -> datetime | None: ...


class LatencyHistogram:
    """Counts of latencies by bucket. One thread writes; reading needs no lock."""

    __slots__ = ("_counts", "_sum")

    def __init__(self) -> None:
        self._counts = [0] * (len(BOUNDS) + 1)
        self._sum = 0.0

    def observe(self, seconds: float) -> None:
        seconds = max(0.0, seconds)
        self._counts[bisect_left(BOUNDS, seconds)] += 1
        self._sum += seconds

    def distribution(self) -> Distribution:
        bounds = (*map(str, BOUNDS), "+Inf")
        return Distribution(dict(zip(bounds, accumulate(tuple(self._counts)), strict=True)), self._sum)


class EventLatencies:
    """Latency histograms for a consumer's handled events. Only the consumer thread updates them.

    Both latencies start at the event's `occurred_at`, which the writer sets before its commit. `to_kafka`
    ends at the Kafka record's timestamp, which Debezium or the relay sets. `to_effect` ends after the
    consumer's commit.
    """

    __slots__ = ("to_effect", "to_kafka")

    def __init__(self) -> None:
        self.to_kafka = LatencyHistogram()
        self.to_effect = LatencyHistogram()

    def note(self, events: Sequence[TimedEvent], now: float) -> None:
        """Record the latencies of a batch of events that the consumer has handled.

        `now` is the time at which the consumer committed the batch, in epoch seconds. At most SAMPLED
        events of the batch are measured.
        """
        for event in events[:: -(-len(events) // SAMPLED) or 1]:
            occurred = _occurred_at(event)
            if occurred is None:
                continue
            self.to_effect.observe(now - occurred)
            kind, milliseconds = event.message.timestamp()
            if kind != TIMESTAMP_NOT_AVAILABLE:
                self.to_kafka.observe(milliseconds / 1000 - occurred)


def _occurred_at(event: TimedEvent) -> float | None:
    try:
        occurred_at = event.occurred_at
    except Exception:  # includes errors from custom decoders: the event is committed and must not fail now
        return None
    return None if occurred_at is None or occurred_at.tzinfo is None else occurred_at.timestamp()


@dataclass(slots=True)
class ConsumerCounters:
    """Counts since the consumer started. Reads need no lock."""

    processed: int = 0  # events whose effects are committed
    duplicates: int = 0  # handled before, nothing done
    skipped: int = 0  # no handler for the type
    untyped: int = 0  # skipped, since the record has no type
    stale: int = 0  # older than the inbox's retention window
    rejected: int = 0  # the handler raised Reject, or cannot read the payload
    dead_letters: int = 0  # rejected, or failed too often
    parked: int = 0  # put into the queue of their aggregate
    unparked: int = 0  # parked events that were handled
    failures: int = 0  # attempts that raised
    transient: int = 0  # temporary errors of the database
    batches: int = 0  # committed transactions of handlers
    isolated_events: int = 0  # events tried alone, after their batch failed or a process crashed
    without_id: int = 0  # records without an id, or with a placeholder such as "null"
    falling_ids: int = 0  # numeric ids that are lower than an earlier one of their partition
    expired: int = 0  # offsets that Kafka deleted before they were read
    revoked: int = 0  # partitions revoked or lost
    fenced: int = 0  # offsets not stored, since the partition was not assigned any more
    commit_errors: int = 0  # offset commits that Kafka refused
    stalls: int = 0  # times that Kafka accepted no offset commits for too long
    evictions: int = 0  # times that max.poll.interval.ms was exceeded
    latencies: EventLatencies = field(default_factory=EventLatencies, repr=False, compare=False)
    skipped_types: SkippedTypes = field(default_factory=SkippedTypes, repr=False, compare=False)

    def __str__(self) -> str:
        parts = [f"{name} {count}" for name, count in self.document().items() if count]
        return ", ".join(parts) or "nothing done"

    def document(self) -> dict[str, int]:
        return {each.name: getattr(self, each.name) for each in fields(self) if each.compare}


@dataclass(frozen=True, slots=True)
class ParkedCount:
    """The number of parked events, and the monotonic time at which the oldest event started waiting."""

    events: int = 0
    since: float = 0.0
    # These are counted along with them, and are None before the first count.
    dead_letters: int | None = None
    incompatible: int | None = None  # parked events that wait for code which can read them

    def oldest_seconds(self) -> float:
        return max(0.0, time.monotonic() - self.since) if self.events else 0.0
