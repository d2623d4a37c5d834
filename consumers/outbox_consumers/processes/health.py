"""Health and metrics of one consumer process."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, Protocol

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from outbox_consumers.processes.counters import ConsumerCounters, ParkedCount

# These counters share one metric with an `outcome` label. Every other counter has its own metric.
_OUTCOMES: Final = (
    "processed",
    "duplicates",
    "skipped",
    "untyped",
    "stale",
    "rejected",
    "dead_letters",
    "parked",
    "unparked",
    "failures",
    "transient",
)
_HELP = {
    "batches": "Committed transactions of handlers",
    "isolated_events": "Events attempted individually after a failed batch or a process crash",
    "without_id": "Records without a usable id",
    "falling_ids": "Numeric ids that are lower than an earlier id in the same partition",
    "expired": "Offsets that Kafka deleted before the group had read them",
    "revoked": "Partitions revoked or lost",
    "fenced": "Offsets not stored because the partition was no longer assigned",
    "commit_errors": "Offset commits that Kafka rejected",
    "stalls": "Number of times that fetching was paused because Kafka accepted no offset commits",
    "evictions": "Number of times that max.poll.interval.ms was exceeded",
}


@dataclass(frozen=True, slots=True)
class Stall:
    """How long the oldest unfinished event has made no progress, and the cause of any stall."""

    seconds: float = 0.0
    problem: str | None = None
    hung: bool = False


class StallSource(Protocol):
    """Provides the current `stall` of a process. The watchdog implements this protocol."""

    stall: Stall


@dataclass(slots=True)
class ProcessState:
    """The consumer loop's current state, for health checks. Only the loop writes it; reads need no lock."""

    polled_at: float = 0.0  # monotonic; 0: the loop is not running
    held: int = 0  # records held behind a failing one
    parked: ParkedCount = field(default_factory=ParkedCount)
    unknown_types: int | None = None  # None until they have been read
    database: bool = True
    lag: dict[tuple[str, int], int] = field(default_factory=dict)
    kafka: bool = False  # whether Kafka responds
    running: bool = False  # also while the start is delayed
    watchdog: StallSource | None = None
    problem: str | None = None  # why the start is delayed

    @property
    def stall(self) -> Stall:
        return Stall() if self.watchdog is None else self.watchdog.stall

    @contextmanager
    def run(self) -> Iterator[None]:
        self.running = True
        try:
            yield
        finally:
            self.running = self.kafka = False
            self.problem = None


@dataclass(frozen=True, slots=True)
class Health:
    """A consumer's health, and the measurements behind it.

    Use `alive` for a liveness probe. It is false only if the consumer has exited or is hung, and never
    because a server is unavailable. Use `healthy` for a readiness probe or an alert. It is true if the
    consumer can handle events now. `problem` explains why the consumer has not started yet, or identifies the
    stalled event and where its handler is blocked.
    """

    consumer: str
    healthy: bool
    seconds_since_poll: float
    held: int
    database: bool
    lag: int
    expired: int  # offsets that Kafka deleted before they were read
    alive: bool
    kafka: bool
    problem: str | None
    stalled_seconds: float  # for which the oldest unfinished event has not moved; 0 if there is none
    parked: int  # events that are parked now, by any process of the consumer
    oldest_parked_seconds: float  # since the oldest of them first failed or was parked; 0 if there is none


def stored_count(name: str, text: str, consumer: str, count: int | None) -> Metric:
    """Return a gauge for a count that is read from the database.

    The gauge has no value until the count is first read, because reporting 0 would clear its alert on every
    restart.
    """
    gauge = GaugeMetricFamily(name, text, labels=["consumer"])
    if count is not None:
        gauge.add_metric([consumer], count)
    return gauge


class MonitoredConsumer:
    """The health and metrics of one consumer, for its HTTP port."""

    def __init__(self, name: str, counters: ConsumerCounters, state: ProcessState, limit: float) -> None:
        self.name = name
        self.counters = counters
        self.state = state
        self._limit = limit

    def health(self) -> Health:
        """Report the consumer as healthy if it is polling, is not stalled, and can reach both servers.

        Kafka and the database must both respond, and the last poll must be within max.poll.interval.ms. After
        that time, Kafka reassigns the consumer's partitions.

        This check does not cover a consumer that Kafka has removed permanently. Such a consumer exits,
        which closes its health port.
        """
        state = self.state
        stall = state.stall
        silent = time.monotonic() - state.polled_at if state.polled_at else 0.0
        healthy = bool(state.polled_at) and silent <= self._limit and state.database and state.kafka
        return Health(
            self.name,
            healthy and stall.problem is None,
            round(silent, 3),
            state.held,
            state.database,
            sum(state.lag.values()),
            self.counters.expired,
            alive=state.running and silent <= self._limit and not stall.hung,
            kafka=state.kafka,
            problem=state.problem or stall.problem,
            stalled_seconds=round(stall.seconds, 3),
            parked=state.parked.events,
            oldest_parked_seconds=round(state.parked.oldest_seconds(), 3),
        )

    def collect(self) -> Iterator[Metric]:
        label = ["consumer"]
        numbers = self.counters.document()
        events = CounterMetricFamily(
            "outbox_consumer_events", "Events by outcome", labels=["consumer", "outcome"]
        )
        for outcome in _OUTCOMES:
            events.add_metric([self.name, outcome], numbers.pop(outcome))
        yield events
        for name, value in numbers.items():
            family = CounterMetricFamily(f"outbox_consumer_{name}", _HELP[name], labels=label)
            family.add_metric([self.name], value)
            yield family
        skipped = CounterMetricFamily(
            "outbox_consumer_skipped_events",
            "Events without a handler, by type and by whether the consumer declares that type as ignored",
            labels=["consumer", "type", "ignored"],
        )
        for (event_type, ignored), count in self.counters.skipped_types.counts().items():
            skipped.add_metric([self.name, event_type, str(ignored).lower()], count)
        yield skipped
        yield stored_count(
            "outbox_consumer_dead_letters",
            "Dead letters that have not been retried or discarded; all processes report the same value",
            self.name,
            self.state.parked.dead_letters,
        )
        yield stored_count(
            "outbox_consumer_incompatible_events",
            "Parked events whose version or payload their handler cannot read; all processes report the same "
            "value",
            self.name,
            self.state.parked.incompatible,
        )
        yield stored_count(
            "outbox_consumer_unknown_types",
            'Event types that have no handler and are not ignored; with unknown="skip", a type is counted '
            "until a rewind or an inbox rename accounts for its events",
            self.name,
            self.state.unknown_types,
        )
        yield from self._measurements()

    def _measurements(self) -> Iterator[Metric]:
        label = ["consumer"]
        health = self.health()
        for name, number, text in (
            ("seconds_since_poll", health.seconds_since_poll, "Seconds since the last poll"),
            ("held_records", health.held, "Records held behind a failing one"),
            ("parked_events", health.parked, "Parked events; all processes report the same value"),
            ("oldest_parked_seconds", health.oldest_parked_seconds, "Age of the oldest parked event"),
            (
                "healthy",
                float(health.healthy),
                "1 if the consumer is making progress and can reach Kafka and the database",
            ),
            (
                "stalled_seconds",
                health.stalled_seconds,
                "Seconds for which the oldest unfinished event has made no progress",
            ),
        ):
            gauge = GaugeMetricFamily(f"outbox_consumer_{name}", text, labels=label)
            gauge.add_metric([self.name], number)
            yield gauge
        for name, histogram, text in (
            (
                "event_to_kafka_seconds",
                self.counters.latencies.to_kafka,
                "From occurred_at (the writer's clock) to the record's timestamp (the publisher's clock), "
                "sampled from up to 16 handled events per batch",
            ),
            (
                "event_to_effect_seconds",
                self.counters.latencies.to_effect,
                "From occurred_at (the writer's clock) to the committed effect (the consumer's clock), "
                "sampled from up to 16 handled events per batch",
            ),
        ):
            latency = HistogramMetricFamily(f"outbox_consumer_{name}", text, labels=label)
            histogram.add_to(latency, [self.name])
            yield latency
        lag = GaugeMetricFamily(
            "outbox_consumer_lag",
            "Records that are not finished yet, whether fetched or not",
            labels=["consumer", "topic", "partition"],
        )
        for (topic, partition), behind in dict(self.state.lag).items():
            lag.add_metric([self.name, topic, str(partition)], behind)
        yield lag
