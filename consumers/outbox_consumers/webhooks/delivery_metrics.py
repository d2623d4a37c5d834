"""The metrics of a delivery worker: its attempts and their duration, and the backlog of each endpoint."""

from __future__ import annotations

import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from typing import Any, Final

import psycopg
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from outbox_connectors.errors import OutboxError
from outbox_consumers.durable.job_application import MonitoredWorker
from outbox_consumers.durable.jobs import WorkCounters
from outbox_consumers.durable.lease import LeaseRenewal
from outbox_consumers.failures.dead_letter import describe
from outbox_consumers.processes.latency import LatencyHistogram
from outbox_consumers.webhooks.delivery_policy import AttemptOutcome

log = logging.getLogger("outbox_consumers")

_BACKLOG: Final = {
    "waiting": "Deliveries that are neither delivered nor dead",
    "oldest_waiting_seconds": "Age of the oldest waiting delivery",
    "dead": "Deliveries that were abandoned",
    "active": "1 unless the endpoint is paused, suspended or gone",
}


class DeliveryCounts:
    """Counts and durations of this process's delivery attempts.

    Only one thread updates them, and readers need no lock.
    """

    def __init__(self, jobs: WorkCounters) -> None:
        self.jobs = jobs
        self._attempts: Counter[tuple[str, str]] = Counter()
        self._durations: defaultdict[str, LatencyHistogram] = defaultdict(LatencyHistogram)

    def add(self, endpoint: str, outcome: AttemptOutcome, seconds: float) -> None:
        """Count one attempt."""
        self._attempts[endpoint, outcome] += 1
        self._durations[endpoint].observe(seconds)
        self.jobs.done += outcome is AttemptOutcome.DELIVERED
        self.jobs.failed += outcome is not AttemptOutcome.DELIVERED
        self.jobs.dead += outcome is AttemptOutcome.DEAD

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics."""
        attempts = CounterMetricFamily(
            "outbox_webhook_attempts", "Attempts by outcome", labels=["endpoint", "outcome"]
        )
        for labels, count in dict(self._attempts).items():
            attempts.add_metric(labels, count)
        yield attempts
        durations = HistogramMetricFamily(
            "outbox_webhook_attempt_seconds", "Duration of attempts", labels=["endpoint"]
        )
        for endpoint, histogram in dict(self._durations).items():
            histogram.add_to(durations, [endpoint])
        yield durations


class MonitoredDeliveries(MonitoredWorker):
    """The health and metrics of a webhook delivery worker.

    `status` is a function that returns each endpoint's state and backlog. It is called at every scrape.
    """

    def __init__(
        self,
        name: str,
        counts: DeliveryCounts,
        renewal: Callable[[], LeaseRenewal | None],
        status: Callable[[], list[dict[str, Any]]],
    ) -> None:
        super().__init__(name, counts.jobs, renewal)
        self._counts = counts
        self._status = status

    def collect(self) -> Iterator[Metric]:
        """Yield the worker's metrics, omitting the backlog gauges if the database cannot be queried."""
        yield from super().collect()
        yield from self._counts.collect()
        try:
            endpoints = [row | {"active": row["state"] == "active"} for row in self._status()]
        except (psycopg.Error, OutboxError) as error:
            log.warning("cannot read the backlog of the endpoints: %s", describe(error))
            return
        for name, text in _BACKLOG.items():
            gauge = GaugeMetricFamily(f"outbox_webhook_{name}", text, labels=["endpoint"])
            for endpoint in endpoints:
                gauge.add_metric([endpoint["name"]], endpoint[name])
            yield gauge
