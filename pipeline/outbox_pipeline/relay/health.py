"""Serve the health status and metrics of a running relay, aggregated over its worker processes."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, fields
from typing import Final

from outbox_connectors.shared.service.health_port import open_health_port
from outbox_connectors.shared.service.http_port import base_url
from outbox_connectors.shared.service.metrics import MetricReading, labelled
from outbox_connectors.shared.text.formatting import OnProgress

MetricSource = Callable[[], Iterable[MetricReading]]

# An iteration of a worker's loop normally takes a few seconds at most, but longer for a batch of large rows.
SILENT_SECONDS: Final = 30.0
REPORT_SECONDS: Final = 1.0  # between two reports of a worker process to its supervisor


@dataclass(slots=True)
class RelayCounters:
    """Counters of a relay worker's activity since the worker started."""

    published: int = 0  # events that the broker has confirmed
    batches: int = 0
    sent_again: int = 0  # events of a previous owner's last batch, and those that were not confirmed
    refused: int = 0  # batches that the broker rejected, or did not confirm in time
    taken: int = 0  # stripes taken over
    dead_letters: int = 0

    def __add__(self, other: RelayCounters) -> RelayCounters:
        return RelayCounters(*(getattr(self, f.name) + getattr(other, f.name) for f in fields(RelayCounters)))

    def document(self) -> dict[str, int]:
        return asdict(self)


@dataclass(slots=True)
class WorkerReport:
    """A worker's status, updated by the worker's main thread.

    Timestamps come from the monotonic clock and are comparable across processes.
    """

    counters: RelayCounters = field(default_factory=RelayCounters)
    came_round_at: float = 0.0  # start of the latest loop iteration, or 0 before the first
    database: bool = False  # whether it has a session
    cut_off: bool = False  # whether it has found that it cannot reach the broker
    stripes: int = 0  # the number of stripes that it owns


@dataclass(frozen=True, slots=True)
class RelayHealth:
    """Whether a relay is healthy, and the values that determine it.

    Use `alive` for a liveness probe. It is false if a worker hangs, but stays true while a worker is waiting
    to reconnect to a server. Use `healthy` for a readiness probe or an alert.
    """

    pipeline: str
    healthy: bool
    workers: int
    wanted_workers: int
    seconds_since_loop: float
    database: bool
    stripes: int
    alive: bool


class MonitoredRelay:
    """The source of the data for a relay's /health and /metrics endpoints."""

    def __init__(
        self,
        pipeline: str,
        wanted: int,
        reports: Callable[[], Sequence[WorkerReport]],
        ended: Callable[[], RelayCounters] = RelayCounters,  # the sum of the workers that have exited
        maintenance: MetricSource = tuple,
    ) -> None:
        self._pipeline, self._wanted = pipeline, wanted
        self._reports, self._ended, self._maintenance = reports, ended, maintenance

    def health(self) -> RelayHealth:
        """Return the relay's current health status.

        The relay is unhealthy if any worker is missing, has no database session, is cut off from the
        broker, or is hung.
        """
        reports = self._reports()
        now = time.monotonic()
        begun = [report for report in reports if report.came_round_at]
        silent = max((now - report.came_round_at for report in begun), default=0.0)

        database = bool(begun) and all(report.database for report in begun)
        alive = silent <= SILENT_SECONDS
        cut_off = any(report.cut_off for report in begun)
        healthy = alive and database and not cut_off and len(begun) >= self._wanted

        return RelayHealth(
            self._pipeline,
            healthy,
            len(begun),
            self._wanted,
            round(silent, 3),
            database,
            sum(report.stripes for report in begun),
            alive=alive,
        )

    def readings(self) -> Iterator[MetricReading]:
        """Yield the metrics. Counters include workers that have exited, so they never decrease."""
        total = self._ended()
        for report in self._reports():
            total = total + report.counters

        health = self.health()
        values = {
            **total.document(),
            "healthy": health.healthy,
            "worker_processes": health.workers,
            "owned_stripes": health.stripes,
            "seconds_since_loop": health.seconds_since_loop,
        }
        own = (MetricReading(f"outbox_relay_{name}", value) for name, value in values.items())
        return labelled((*own, *self._maintenance()), pipeline=self._pipeline)


@contextmanager
def serve_health(
    shown: MonitoredRelay, listen: tuple[str, int] | None, on_progress: OnProgress
) -> Iterator[None]:
    """Serve /health and /metrics on `listen` until the context exits, and print the URL."""
    if listen is None:
        yield
        return

    with open_health_port(shown, *listen) as port:
        on_progress(f"serving {base_url(listen[0], port)}health and /metrics")
        yield
