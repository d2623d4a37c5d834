"""Expose the latest assessment of a pipeline as Prometheus metrics.

Scrapes are served from memory and do not query any server.

The series of every finding is always exported, even if the slot no longer exists. If a series disappeared,
its alert would keep the last value.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator, Mapping

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector, CollectorRegistry

from outbox_pipeline.watch.assessment import Assessment, WatchCounts
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.estimates.pins import nearest
from outbox_pipeline.watch.rules import declared
from outbox_pipeline.watch.rules.relay import oldest_event_seconds, relayed
from outbox_pipeline.watch.rules.slot_progress import waiting_position
from outbox_pipeline.watch.verdict import End, rank

BOUNDS = ("earliest", "expected")
# The relay serves these two metrics as well.
FINDING = "Severity of each finding: 0 absent or ok, 1 warning, 2 critical."
RELAY_POSITION = "Position of the first row that waits for the relay; 0 if there is none."
# With several shards, metrics with these name prefixes get a `shard` label.
PER_SHARD = re.compile(r"outbox_(verdict|finding|time_left|reserve|slot|connector|commit)")


def exposition(answer: Assessment | None, counts: WatchCounts) -> bytes:
    """Return the metrics in Prometheus' text format."""
    return combined_exposition([(answer, counts)])


def combined_exposition(watches: Iterable[tuple[Assessment | None, WatchCounts]]) -> bytes:
    """Return the metrics of several pipelines in Prometheus' text format."""
    registry = CollectorRegistry()
    registry.register(_MergingCollector([family for watch in watches for family in _of_pipeline(*watch)]))
    return generate_latest(registry)


class _MergingCollector(Collector):
    """Merges metric families that share a name, because the text format allows each name only once."""

    def __init__(self, families: Iterable[Metric]) -> None:
        self._merged: dict[str, Metric] = {}
        for family in families:
            if self._merged.setdefault(family.name, family) is not family:
                self._merged[family.name].samples += family.samples

    def collect(self) -> Iterable[Metric]:
        return self._merged.values()


def _of_pipeline(answer: Assessment | None, counts: WatchCounts) -> Iterator[Metric]:
    yield from _labelled(_watch(counts), pipeline=counts.pipeline)
    if answer is None:
        return
    pipeline, shards = answer.facts.names.pipeline, answer.shards
    whole = (one for one in _families(answer) if not (shards and PER_SHARD.match(one.name)))
    yield from _labelled(whole, pipeline=pipeline)
    for number, shard in enumerate(shards, 1):
        own = (one for one in _families(shard) if PER_SHARD.match(one.name))
        yield from _labelled(own, pipeline=pipeline, shard=str(number))


def _labelled(families: Iterable[Metric], **labels: str) -> Iterator[Metric]:
    for family in families:
        for series in family.samples:
            series.labels.update(labels)
        yield family


def _families(answer: Assessment) -> Iterator[Metric]:
    yield from _verdict(answer)
    for collect in (_time_left, _slot, _outbox, _events, _connector, _relay, _destination, _kafka, _inboxes):
        yield from collect(answer.facts)


def _gauges(*gauges: tuple[str, str, float | None]) -> Iterator[Metric]:
    return (GaugeMetricFamily(name, text, value) for name, text, value in gauges if value is not None)


def _by(label: str, name: str, text: str, values: Mapping[str, float], *, counter: bool = False) -> Metric:
    family = (CounterMetricFamily if counter else GaugeMetricFamily)(name, text, labels=(label,))
    for key, value in values.items():
        family.add_metric([key], value)
    return family


def _watch(counts: WatchCounts) -> Iterator[Metric]:
    for name, text, count in (
        ("samples", "Samples taken.", counts.samples),
        ("heartbeats", "Heartbeats written to the heartbeat table.", counts.heartbeats),
        ("failed_heartbeats", "Failed attempts to send a heartbeat.", counts.failed_heartbeats),
        ("restarts", "Failed tasks restarted by --restart-failed.", counts.restarts),
        (
            "refused_restarts",
            "Restarts that were skipped because the safety check failed.",
            counts.refused_restarts,
        ),
        (
            "maintenance_failures",
            "Failed maintenance runs of the outbox; see the log.",
            counts.maintenance_failures,
        ),
    ):
        yield CounterMetricFamily(f"outbox_watch_{name}", text, count)
    yield from _gauges(
        (
            "outbox_watch_maintenance_failures_in_a_row",
            "Failed maintenance runs since the last success.",
            float(counts.maintenance_failures_in_a_row),
        ),
        (
            "outbox_watch_last_maintenance_timestamp_seconds",
            "Time of the last successful maintenance run, or 0 if there was none.",
            counts.last_maintenance_at or 0.0,
        ),
        ("outbox_watch_sample_duration_seconds", "How long the last sample took.", counts.sample_seconds),
    )


def _verdict(answer: Assessment) -> Iterator[Metric]:
    verdict, sample = answer.verdict, answer.facts.sample
    yield _by(
        "key", "outbox_verdict", "1 for the current verdict.", {key: key == verdict.key for key in declared()}
    )
    ranks = dict.fromkeys(declared(), 0) | {one.code: rank(one.severity) for one in verdict.findings}
    ranks[verdict.key] = rank(verdict.severity)
    yield _by("key", "outbox_finding", FINDING, ranks)
    yield from _gauges(
        ("outbox_severity", "Severity of the verdict: 0 ok, 1 warning, 2 critical.", rank(verdict.severity)),
        ("outbox_last_sample_timestamp_seconds", "When the last sample was taken.", sample.at),
    )
    unreachable = {one.source for one in verdict.unreachable}
    unneeded = {one.source for one in sample.unreachable} - unreachable
    sources = ("postgres", *sample.names.destination.servers)
    up = {source: source not in unreachable for source in sources if source not in unneeded}
    yield _by("source", "outbox_source_up", "1 if the server could be sampled.", up)


def _time_left(facts: Facts) -> Iterator[Metric]:
    """Yield gauges for the seconds left until the slot is lost or the disk is full.

    The value is +Inf if there is no forecast.
    """
    left = GaugeMetricFamily(
        "outbox_time_left_seconds",
        "Time until events may be lost at the present rate.",
        labels=("bound",),
    )
    reserve = GaugeMetricFamily(
        "outbox_reserve_seconds",
        "Time until the slot is invalidated or the disk is full, if the connector stopped now.",
        labels=("end", "bound"),
    )
    by_end = {end: nearest([found for found in facts.reserve if found.end is end]) for end in End}
    for bound in BOUNDS:
        value = getattr(facts.left, bound) if facts.left else None
        left.add_metric([bound], math.inf if value is None else value)
        for end in End:
            value = getattr(by_end[end], bound) if by_end[end] else None
            reserve.add_metric([end.value, bound], math.inf if value is None else value)
    yield left
    yield reserve


def _slot(facts: Facts) -> Iterator[Metric]:
    postgres, slot = facts.postgres, facts.slot
    if postgres is None:
        return
    kept = slot if facts.retained is not None else None
    held = slot if slot is not None and not slot.lost else None
    cap = postgres.server.settings.slot_cap_bytes
    yield from _gauges(
        ("outbox_slot_active", "1 if a process uses the slot.", float(slot is not None and slot.active)),
        ("outbox_slot_retained_bytes", "WAL the slot keeps.", facts.retained),
        ("outbox_slot_unconfirmed_bytes", "WAL that the connector has not confirmed.", facts.unconfirmed),
        (
            "outbox_slot_safe_wal_bytes",
            "safe_wal_size: WAL that can be written before the slot is at risk of being lost.",
            kept.safe_wal_bytes if kept else None,
        ),
        (
            "outbox_slot_waiting_position",
            "Changes only if the connector makes progress; 0 if nothing is waiting, or during a pause.",
            waiting_position(facts),
        ),
        ("outbox_slot_stalled_seconds", "Time since confirmed_flush_lsn moved.", facts.confirmed_still),
        (
            "outbox_slot_catalog_xmin_age",
            "Age of catalog_xmin in transactions.",
            held.catalog_xmin_age if held else None,
        ),
        ("outbox_slot_cap_bytes", "max_slot_wal_keep_size; -1 if unlimited.", -1.0 if cap is None else cap),
        ("outbox_wal_directory_bytes", "Size of pg_wal.", postgres.server.wal_dir_bytes),
    )
    if (written := postgres.server.wal_position) is not None:
        yield CounterMetricFamily(
            "outbox_wal_written_bytes", "WAL written since the server was created.", written
        )


def _outbox(facts: Facts) -> Iterator[Metric]:
    outbox = facts.postgres.outbox if facts.postgres else None
    if outbox is None:
        return
    text = "Rows inserted into the outbox, including rolled-back rows."
    yield CounterMetricFamily("outbox_rows_inserted", text, outbox.inserted)
    yield from _gauges(
        ("outbox_dead_rows", "Dead rows in the outbox.", outbox.dead),
        ("outbox_table_bytes", "Size of the outbox table.", outbox.bytes),
        (
            "outbox_oldest_event_seconds",
            "Age of the oldest event that is not in Kafka yet; 0 if there is none. With the connector, this "
            "is an upper bound. With the relay, it is measured from occurred_at.",
            oldest_event_seconds(facts),
        ),
    )


def _events(facts: Facts) -> Iterator[Metric]:
    status = facts.sample.reconciliation
    if status is None:
        return
    yield from _gauges(
        ("outbox_events_delivered", "Events that were found in Kafka.", status.delivered),
        ("outbox_events_in_flight", "Events that the publisher has yet to deliver.", status.in_flight),
        (
            "outbox_events_missing",
            "Events that are missing from Kafka although the publisher has advanced past them.",
            status.missing,
        ),
        (
            "outbox_events_unknown",
            "Events that may or may not have reached Kafka.",
            status.unknown,
        ),
        (
            "outbox_events_compared_until_timestamp_seconds",
            "Commit time up to which all events have been compared with Kafka, or 0 if there is none.",
            0.0 if status.unavailable else status.compared_until or 0.0,
        ),
    )


def _connector(facts: Facts) -> Iterator[Metric]:
    connect = facts.connect
    tasks = [task.state for task in connect.tasks] if connect else []
    running = float(connect.state == "RUNNING" and tasks == ["RUNNING"]) if connect else None
    yield from _gauges(
        ("outbox_connector_running", "1 if connector and task are RUNNING.", running),
        (
            "outbox_commit_to_kafka_seconds",
            "Latency of the last heartbeat from commit to Kafka.",
            facts.sample.canary_seconds,
        ),
    )


def _kafka(facts: Facts) -> Iterator[Metric]:
    if facts.kafka is None:
        return
    totals = facts.kafka.totals()
    yield _by("topic", "outbox_topic_records", "Sum of the topic's end offsets.", totals, counter=True)
    lags = {one.group.name: one.lag for one in facts.groups}
    ages = {one.group.name: one.lag_seconds for one in facts.groups if one.lag_seconds is not None}
    members = {one.group.name: one.group.members for one in facts.groups}
    yield _by("group", "outbox_group_lag_records", "Records that the group has not read.", lags)
    yield _by(
        "group", "outbox_group_lag_seconds", "Age of the oldest record that the group has not read.", ages
    )
    yield _by(
        "group",
        "outbox_group_waiting_position",
        "Changes only if the group commits offsets; 0 if it has no unread records.",
        {one.group.name: one.waiting_position for one in facts.groups if one.group.is_deployed},
    )
    yield _by("group", "outbox_group_members", "Members of the group.", members)


def _inboxes(facts: Facts) -> Iterator[Metric]:
    counted = facts.postgres.dead_letters.consumers if facts.postgres else ()
    text = "Dead letters of a watched group's consumer, if its inbox is in the pipeline's database."
    yield _by("consumer", "outbox_group_dead_letters", text, {one.consumer: one.count for one in counted})

    waiting = {one.consumer: one.incompatible for one in counted if one.incompatible is not None}
    text = "Parked events and jobs that such a consumer's code cannot read."
    yield _by("consumer", "outbox_group_incompatible_events", text, waiting)


def _relay(facts: Facts) -> Iterator[Metric]:
    relay, publishes = facts.postgres.relay if facts.postgres else None, relayed(facts)
    yield from _gauges(("outbox_relay_publishes", "1 if the relay publishes the outbox.", float(publishes)))
    if relay is None or not relay.set_up:
        return
    unowned = relay.unowned if relay.stripes else None
    is_publisher = publishes and not facts.on_standby
    yield from _gauges(
        ("outbox_relay_waiting_position", RELAY_POSITION, relay.waiting_position if is_publisher else None),
        ("outbox_relay_workers", "Sessions of the relay's workers.", relay.workers),
        ("outbox_relay_stripes", "Stripes of the relay.", relay.stripes),
        ("outbox_relay_unowned_stripes", "Stripes that no worker owns.", unowned),
        (
            "outbox_relay_dead_letter_rows",
            "Rows that could not be published. Counting stops at 10000.",
            relay.dead_letters,
        ),
    )


def _destination(facts: Facts) -> Iterator[Metric]:
    return (_by(one.label, one.name, one.meaning, one.values) for one in facts.destination.gauges)
