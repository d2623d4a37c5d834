"""Write readings of metrics in Prometheus' text format."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from prometheus_client.core import Metric
from prometheus_client.exposition import generate_latest

from outbox_connectors.shared.service.metrics import Distribution, MetricReading, catalogue


@dataclass(frozen=True, slots=True)
class _Collector:
    families: Iterable[Metric]

    def collect(self) -> Iterable[Metric]:
        return self.families


def exposition(readings: Iterable[MetricReading]) -> bytes:
    """Return the readings that have a value, grouped by metric. Raises KeyError for an unknown metric."""
    families: dict[str, Metric] = {}
    for reading in readings:
        name, value, labels = reading.name, reading.value, dict(reading.labels)
        kind = catalogue()[name]
        if value is None:
            continue

        if name not in families:
            families[name] = Metric(name, kind.help, kind.type)
        add = families[name].add_sample
        if isinstance(value, Distribution):
            for bound, count in value.buckets.items():
                add(f"{name}_bucket", labels | {"le": bound}, count)
            add(f"{name}_count", labels, value.buckets["+Inf"])
            add(f"{name}_sum", labels, value.sum)
        else:
            add(f"{name}_total" if kind.type == "counter" else name, labels, value)
    return generate_latest(_Collector(families.values()))
