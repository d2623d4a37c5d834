"""The metrics of a process, as Prometheus would read them from its port."""

from __future__ import annotations

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from outbox_connectors.shared.service.exposition import exposition
from outbox_connectors.shared.service.health_port import Monitored
from outbox_connectors.shared.service.metrics import catalogue

_SUFFIXES = {"gauge": [""], "counter": ["_total"], "histogram": ["_bucket", "_count", "_sum"]}


def scrape(shown: Monitored) -> list[Sample]:
    families = text_string_to_metric_families(exposition(shown.readings()).decode())
    return [sample for family in families for sample in family.samples]


def values(app, name: str) -> list[float]:
    """Return the value of each series with this name that a consumer or a durable inbox serves."""
    return [sample.value for sample in scrape(app._monitored()) if sample.name == name]


def series_of(*processes: str) -> set[str]:
    """Return the names of the series that the catalogue lists for these processes."""
    kinds = {name: kind for name, kind in catalogue().items() if {kind.process, kind.also} & set(processes)}
    return {name + suffix for name, kind in kinds.items() for suffix in _SUFFIXES[kind.type]}
