"""Latencies of events as histograms, and the metrics that they become."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from outbox_consumers import Event
from outbox_consumers.processes.counters import (
    BOUNDS,
    SAMPLED,
    ConsumerCounters,
    EventLatencies,
    LatencyHistogram,
)

NOW = datetime(2026, 12, 1, tzinfo=UTC)


def event(seconds_ago: float) -> Event:
    return Event("Placed", {}, occurred_at=NOW - timedelta(seconds=seconds_ago))


def shown(histogram: LatencyHistogram) -> tuple[dict[str, float], float, float]:
    """Buckets by upper bound, count and sum."""
    distribution = histogram.distribution()
    return dict(distribution.buckets), distribution.buckets["+Inf"], distribution.sum


def test_latency_buckets_are_cumulative_and_include_their_upper_bound() -> None:
    histogram = LatencyHistogram()
    for seconds in (0.01, 0.011, 3.0, 10_000.0):
        histogram.observe(seconds)
    buckets, count, total = shown(histogram)
    assert (buckets["0.01"], buckets["0.025"], buckets["5.0"], buckets["7200.0"]) == (1, 2, 3, 3)
    assert (buckets["+Inf"], count, total) == (4, 4, 10_003.021)
    assert len(buckets) == len(BOUNDS) + 1


def test_a_negative_latency_is_recorded_as_zero() -> None:
    histogram = LatencyHistogram()
    histogram.observe(-2.0)
    assert shown(histogram)[1:] == (1, 0)


def test_consumer_latency_metric_samples_large_batches_but_measures_every_single_event() -> None:
    latencies = EventLatencies()
    latencies.note([event(1.0)] * 1000, NOW.timestamp())
    assert 8 <= shown(latencies.to_effect)[1] <= SAMPLED
    single = EventLatencies()
    single.note((event(1.0),), NOW.timestamp())
    single.note((), NOW.timestamp())
    assert shown(single.to_effect)[1:] == (1, 1.0)


def test_events_without_a_usable_timestamp_are_excluded_from_latency_metrics() -> None:
    latencies = EventLatencies()
    without = event(1.0)
    without.message.set_headers([("occurred_at", b"\xff")])
    naive = event(1.0)
    naive.message.set_headers([("occurred_at", b"2026-12-01T00:00:00")])
    latencies.note([without, naive, event(2.0)], NOW.timestamp())
    assert shown(latencies.to_effect)[1:] == (1, 2.0)
    assert shown(latencies.to_kafka)[1] == 0  # a record made by hand has no timestamp


def test_exported_consumer_counters_contain_only_integers() -> None:
    assert all(isinstance(value, int) for value in ConsumerCounters().document().values())
