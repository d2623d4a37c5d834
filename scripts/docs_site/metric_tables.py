"""The reference of the metrics, collected from the code that serves them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from confluent_kafka import Message
from prometheus_client.core import Metric
from prometheus_client.parser import text_string_to_metric_families

from outbox_consumers.durable.job_application import MonitoredWorker
from outbox_consumers.durable.jobs import WorkCounters
from outbox_consumers.processes.counters import ConsumerCounters
from outbox_consumers.processes.health import MonitoredConsumer, ProcessState
from outbox_pipeline.destinations.rabbitmq.client import BoundQueue, sample_of
from outbox_pipeline.watch.assessment import Assessment, WatchCounts, verdict_of
from outbox_pipeline.watch.estimates.facts import facts_of
from outbox_pipeline.watch.output.metrics import exposition
from outbox_pipeline.watch.sources.sample import DiskSample
from outbox_pipeline.watch.thresholds import Thresholds
from support.relay_samples import monitored_relay
from support.watch_samples import HEALTHY, MIB, WAL, down, history_of, later, relayed, with_slot


def sections() -> str:
    """Return a section with a table for each kind of process."""
    state = ProcessState(lag={("topic", 0): 0})
    counters = ConsumerCounters()
    counters.skipped_types.note(Message(), b"type", [b"type"])
    served = {
        "The watch": _of_the_watch(),
        "A consumer": MonitoredConsumer("", counters, state, 1.0).collect(),
        "A worker of a durable inbox": MonitoredWorker("", WorkCounters(), lambda: None).collect(),
        "The relay": monitored_relay().collect(),
    }
    return "\n".join(f"## {process}\n\n{_table(metrics)}\n" for process, metrics in served.items())


def _of_the_watch() -> Iterator[Metric]:
    """Yield the watch's metrics, using test samples for both the relay and the connector.

    Both are needed because the watch omits metrics for which it has no value.
    """
    first = replace(HEALTHY, disk=DiskSample(10**12), canary_seconds=0.025)
    second = with_slot(later(first, 10, wal=MIB), confirmed_lsn=WAL + 1)
    queues = sample_of("exchange", "writable", [], [BoundQueue("queue", 0, 0)])
    for samples in ([replace(relayed(first), destination=queues)], [first, second], [down(first)]):
        facts = facts_of(history_of(samples), samples[-1], Thresholds())
        text = exposition(Assessment(facts, verdict_of(facts)), WatchCounts())
        yield from text_string_to_metric_families(text.decode())


def _table(metrics: Iterable[Metric]) -> str:
    rows = {metric.name: _row(metric) for metric in metrics}
    return "\n".join(
        ["| metric | type | further labels | meaning |", "|---|---|---|---|", *sorted(rows.values())]
    )


def _row(metric: Metric) -> str:
    name = metric.name + ("_total" if metric.type == "counter" else "")
    labels = {label for sample in metric.samples for label in sample.labels} - {"pipeline", "consumer", "le"}
    return f"| `{name}` | {metric.type} | {', '.join(sorted(labels))} | {metric.documentation} |"
