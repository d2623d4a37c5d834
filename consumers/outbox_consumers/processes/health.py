"""Health and metrics of one consumer process."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, Protocol

from outbox_connectors.shared.service.metrics import Distribution, MetricReading, labelled, readings_by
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

    def readings(self) -> Iterator[MetricReading]:
        return labelled(self._readings(), consumer=self.name)

    def _readings(self) -> Iterator[MetricReading]:
        counts, health, state = self.counters.document(), self.health(), self.state
        outcomes = {outcome: counts.pop(outcome) for outcome in _OUTCOMES}
        yield from readings_by("outbox_consumer_events", "outcome", outcomes)
        for (event_type, ignored), count in self.counters.skipped_types.counts().items():
            labels = {"type": event_type, "ignored": str(ignored).lower()}
            yield MetricReading("outbox_consumer_skipped_events", count, labels)

        values: dict[str, float | Distribution | None] = {
            **counts,
            # These three are None until they have been read. A 0 would clear their alerts on every restart.
            "dead_letters": state.parked.dead_letters,
            "incompatible_events": state.parked.incompatible,
            "unknown_types": state.unknown_types,
            "seconds_since_poll": health.seconds_since_poll,
            "held_records": health.held,
            "parked_events": health.parked,
            "oldest_parked_seconds": health.oldest_parked_seconds,
            "healthy": health.healthy,
            "stalled_seconds": health.stalled_seconds,
            "event_to_kafka_seconds": self.counters.latencies.to_kafka.distribution(),
            "event_to_effect_seconds": self.counters.latencies.to_effect.distribution(),
        }
        for name, value in values.items():
            yield MetricReading(f"outbox_consumer_{name}", value)
        for (topic, partition), behind in dict(state.lag).items():
            yield MetricReading("outbox_consumer_lag", behind, {"topic": topic, "partition": str(partition)})
