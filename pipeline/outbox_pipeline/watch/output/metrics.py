"""Expose the latest assessment of a pipeline as Prometheus metrics.

Scrapes are served from memory and do not query any server.

The series of every finding is always exported, even if the slot no longer exists. If a series disappeared,
its alert would keep the last value.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator

from outbox_connectors.shared.service import exposition as text_format
from outbox_connectors.shared.service.metrics import MetricReading, catalogue, labelled, readings_by
from outbox_pipeline.watch.assessment import Assessment, WatchCounts
from outbox_pipeline.watch.estimates.facts import Facts
from outbox_pipeline.watch.estimates.pins import nearest
from outbox_pipeline.watch.rules import declared
from outbox_pipeline.watch.rules.relay import oldest_event_seconds, relayed
from outbox_pipeline.watch.rules.slot_progress import waiting_position
from outbox_pipeline.watch.verdict import End, SecondsLeft

BOUNDS = ("earliest", "expected")


def exposition(answer: Assessment | None, counts: WatchCounts) -> bytes:
    """Return the metrics in Prometheus' text format."""
    return combined_exposition([(answer, counts)])


def combined_exposition(watches: Iterable[tuple[Assessment | None, WatchCounts]]) -> bytes:
    """Return the metrics of several pipelines in Prometheus' text format."""
    return text_format.exposition(reading for watch in watches for reading in readings(*watch))


def readings(answer: Assessment | None, counts: WatchCounts) -> Iterator[MetricReading]:
    """Yield the metrics of one pipeline."""
    yield from labelled(_watch(counts), pipeline=counts.pipeline)
    if answer is None:
        return

    pipeline, shards = answer.facts.names.pipeline, answer.shards
    whole = (one for one in _of_assessment(answer) if not (shards and catalogue()[one.name].per_shard))
    yield from labelled(whole, pipeline=pipeline)
    for number, shard in enumerate(shards, 1):
        own = (one for one in _of_assessment(shard) if catalogue()[one.name].per_shard)
        yield from labelled(own, pipeline=pipeline, shard=str(number))


def _of_assessment(answer: Assessment) -> Iterator[MetricReading]:
    yield from _verdict(answer)
    for read in (_time_left, _slot, _outbox, _events, _connector, _relay, _kafka, _inboxes):
        yield from read(answer.facts)
    yield from answer.facts.destination.readings


def _watch(counts: WatchCounts) -> Iterator[MetricReading]:
    yield MetricReading("outbox_watch_samples", counts.samples)
    yield MetricReading("outbox_watch_heartbeats", counts.heartbeats)
    yield MetricReading("outbox_watch_failed_heartbeats", counts.failed_heartbeats)
    yield MetricReading("outbox_watch_restarts", counts.restarts)
    yield MetricReading("outbox_watch_refused_restarts", counts.refused_restarts)
    yield MetricReading("outbox_watch_maintenance_failures", counts.maintenance_failures)
    yield MetricReading("outbox_watch_maintenance_failures_in_a_row", counts.maintenance_failures_in_a_row)
    yield MetricReading("outbox_watch_last_maintenance_timestamp_seconds", counts.last_maintenance_at or 0)
    yield MetricReading("outbox_watch_sample_duration_seconds", counts.sample_seconds)


def _verdict(answer: Assessment) -> Iterator[MetricReading]:
    verdict, sample = answer.verdict, answer.facts.sample
    yield from readings_by("outbox_verdict", "key", {key: key == verdict.key for key in declared()})
    ranks = dict.fromkeys(declared(), 0) | {one.code: one.severity.rank for one in verdict.findings}
    ranks[verdict.key] = verdict.severity.rank
    yield from readings_by("outbox_finding", "key", ranks)
    yield MetricReading("outbox_severity", verdict.severity.rank)
    yield MetricReading("outbox_last_sample_timestamp_seconds", sample.at)

    unreachable = {one.source for one in verdict.unreachable}
    unneeded = {one.source for one in sample.unreachable} - unreachable
    sources = ("postgres", *sample.names.destination.servers)
    up = {source: source not in unreachable for source in sources if source not in unneeded}
    yield from readings_by("outbox_source_up", "source", up)


def _time_left(facts: Facts) -> Iterator[MetricReading]:
    """Yield the seconds left until the slot is lost or the disk is full, or +Inf if there is no forecast."""

    def seconds(forecast: SecondsLeft | None, bound: str) -> float:
        value: float | None = getattr(forecast, bound, None)
        return math.inf if value is None else value

    by_end = {end: nearest([found for found in facts.reserve if found.end is end]) for end in End}
    for bound in BOUNDS:
        yield MetricReading("outbox_time_left_seconds", seconds(facts.left, bound), {"bound": bound})
        for end, forecast in by_end.items():
            labels = {"end": end.value, "bound": bound}
            yield MetricReading("outbox_reserve_seconds", seconds(forecast, bound), labels)


def _slot(facts: Facts) -> Iterator[MetricReading]:
    if facts.postgres is None:
        return
    server, slot = facts.postgres.server, facts.slot
    kept = slot if facts.retained is not None else None
    held = slot if slot is not None and not slot.lost else None
    cap = server.settings.slot_cap_bytes

    yield MetricReading("outbox_slot_active", slot is not None and slot.active)
    yield MetricReading("outbox_slot_retained_bytes", facts.retained)
    yield MetricReading("outbox_slot_unconfirmed_bytes", facts.unconfirmed)
    yield MetricReading("outbox_slot_safe_wal_bytes", kept.safe_wal_bytes if kept else None)
    yield MetricReading("outbox_slot_waiting_position", waiting_position(facts))
    yield MetricReading("outbox_slot_stalled_seconds", facts.confirmed_still)
    yield MetricReading("outbox_slot_catalog_xmin_age", held.catalog_xmin_age if held else None)
    yield MetricReading("outbox_slot_cap_bytes", -1 if cap is None else cap)
    yield MetricReading("outbox_wal_directory_bytes", server.wal_dir_bytes)
    yield MetricReading("outbox_wal_written_bytes", server.wal_position)


def _outbox(facts: Facts) -> Iterator[MetricReading]:
    outbox = facts.postgres.outbox if facts.postgres else None
    if outbox is None:
        return
    yield MetricReading("outbox_rows_inserted", outbox.inserted)
    yield MetricReading("outbox_dead_rows", outbox.dead)
    yield MetricReading("outbox_table_bytes", outbox.bytes)
    yield MetricReading("outbox_oldest_event_seconds", oldest_event_seconds(facts))


def _events(facts: Facts) -> Iterator[MetricReading]:
    status = facts.sample.reconciliation
    if status is None:
        return
    compared_until = 0 if status.unavailable else status.compared_until or 0
    yield MetricReading("outbox_events_delivered", status.delivered)
    yield MetricReading("outbox_events_in_flight", status.in_flight)
    yield MetricReading("outbox_events_missing", status.missing)
    yield MetricReading("outbox_events_unknown", status.unknown)
    yield MetricReading("outbox_events_compared_until_timestamp_seconds", compared_until)


def _connector(facts: Facts) -> Iterator[MetricReading]:
    if connect := facts.connect:
        tasks = [task.state for task in connect.tasks]
        yield MetricReading("outbox_connector_running", connect.state == "RUNNING" and tasks == ["RUNNING"])
    yield MetricReading("outbox_commit_to_kafka_seconds", facts.sample.canary_seconds)


def _kafka(facts: Facts) -> Iterator[MetricReading]:
    if facts.kafka is None:
        return
    yield from readings_by("outbox_topic_records", "topic", facts.kafka.totals())
    for one in facts.groups:
        group = {"group": one.group.name}
        yield MetricReading("outbox_group_lag_records", one.lag, group)
        yield MetricReading("outbox_group_lag_seconds", one.lag_seconds, group)
        if one.group.is_deployed:
            yield MetricReading("outbox_group_waiting_position", one.waiting_position, group)
        yield MetricReading("outbox_group_members", one.group.members, group)


def _inboxes(facts: Facts) -> Iterator[MetricReading]:
    counted = facts.postgres.dead_letters.consumers if facts.postgres else ()
    for consumer, one in {one.consumer: one for one in counted}.items():
        yield MetricReading("outbox_group_dead_letters", one.count, {"consumer": consumer})
        yield MetricReading("outbox_group_incompatible_events", one.incompatible, {"consumer": consumer})


def _relay(facts: Facts) -> Iterator[MetricReading]:
    relay, publishes = facts.postgres.relay if facts.postgres else None, relayed(facts)
    yield MetricReading("outbox_relay_publishes", publishes)
    if relay is None or not relay.set_up:
        return

    if publishes and not facts.on_standby:
        yield MetricReading("outbox_relay_waiting_position", relay.waiting_position)
    yield MetricReading("outbox_relay_workers", relay.workers)
    yield MetricReading("outbox_relay_stripes", relay.stripes)
    yield MetricReading("outbox_relay_unowned_stripes", relay.unowned if relay.stripes else None)
    yield MetricReading("outbox_relay_dead_letter_rows", relay.dead_letters)
