"""Pure functions that compute chart data: retained WAL, events per second and consumer lag."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import median_low
from typing import TypeAlias

from outbox_connectors.findings import Severity
from outbox_connectors.shared.text.formatting import count, number, size, span
from outbox_pipeline.watch.assessment import Assessment
from outbox_pipeline.watch.estimates.facts import Facts, rate
from outbox_pipeline.watch.estimates.forecast import wal_room
from outbox_pipeline.watch.past.trend import HOURS, MINUTES, TrendPeriod, TrendPoint, merged
from outbox_pipeline.watch.rules import severity_by_time
from outbox_pipeline.watch.rules.figures import FAR_SECONDS, basis
from outbox_pipeline.watch.rules.relay import relayed
from outbox_pipeline.watch.verdict import End

GROUPS_SHOWN = 4
SHORTEST_SECONDS = 60.0  # minimum span of the time axis
RATE_SECONDS = 10.0  # statistics lag by up to a second, which distorts a rate over a shorter time
GAP_STEPS = 4  # a line breaks where points are more than this many typical sample intervals apart

Segment: TypeAlias = Sequence[tuple[float, float]]  # times and values without a gap


@dataclass(frozen=True, slots=True)
class ChartSeries:
    """One line of a chart, and its current value as text."""

    name: str
    present: str
    segments: Sequence[Segment]

    @property
    def peak(self) -> float:
        return max((value for segment in self.segments for _, value in segment), default=0.0)


@dataclass(frozen=True, slots=True)
class ChartLimit:
    """The amount of retained WAL at which the slot is invalidated or the disk is full."""

    label: str
    bytes: int
    used: float | None  # retained WAL as a fraction of the limit


@dataclass(frozen=True, slots=True)
class ChartForecast:
    """An estimate of the seconds left until the slot is invalidated or the disk is full."""

    sentence: str
    piling_up: bool  # if False, the forecast applies only if the connector stops
    end: End
    earliest: float
    expected: float
    severity: Severity
    grows_from: int | None  # the WAL kept now; None if the slot may time out before it reaches the limit


@dataclass(frozen=True, slots=True)
class Chart:
    """A time series chart that covers `start` to `now`, both in epoch seconds."""

    title: str
    start: float
    now: float
    series: Sequence[ChartSeries]
    note: str = ""
    in_bytes: bool = False
    limit: ChartLimit | None = None
    forecast: ChartForecast | None = None

    @property
    def peak(self) -> float:
        limit = self.limit.bytes if self.limit else 0
        peaks = [series.peak for series in self.series]
        return max([limit, *peaks])


def charts_of(answer: Assessment, period: TrendPeriod = HOURS) -> list[Chart]:
    """Build the charts for a pipeline, starting at the first sample within `period`."""
    facts, now = answer.facts, answer.facts.sample.at
    points = [point for point in answer.trend if point.at >= now - period.seconds]
    start = min([now - SHORTEST_SECONDS, *(point.at for point in points)])
    step = HOURS.step_seconds if now - start > MINUTES.seconds else MINUTES.step_seconds
    points = merged(points, step)
    found = [] if relayed(facts) else [_wal(facts, points, start)]
    found.append(Chart("Events per second", start, now, _rates(facts, points)))
    if lags := _lags(facts, points):
        note = f"The {GROUPS_SHOWN} groups with the largest lag" if len(lags) > GROUPS_SHOWN else ""
        shown = sorted(lags[:GROUPS_SHOWN], key=lambda series: series.name)
        found.append(Chart("Lag per consumer group", start, now, shown, note))
    return found


def forecast_of(facts: Facts) -> ChartForecast | None:
    """Forecast when the slot will be lost or the disk will be full, whichever comes first.

    If WAL is not piling up at present, the forecast shows what would happen if the connector stopped
    now. Returns None if the time is unknown or more than FAR_SECONDS away.
    """
    piling_up = None if facts.will_be_gone else facts.left
    forecasts = (piling_up,) if piling_up else facts.reserve
    known = [left for left in forecasts if left.expected is not None]
    left = min(known, key=lambda one: one.expected or 0.0, default=None)
    if left is None or left.expected is None or left.expected > FAR_SECONDS or left.is_premature:
        return None

    subject, fate = ("disk", "full") if left.end is End.DISK else ("slot", "lost")
    opening = f"The {subject} will" if piling_up else f"If the connector stopped now, the {subject} would"
    may_end_by_idle_timeout = left.end is End.INVALIDATION and _may_time_out(facts)
    return ChartForecast(
        sentence=f"{opening} be {fate} in {span(left.earliest, left.expected)} ({basis(left)})",
        piling_up=piling_up is not None,
        end=left.end,
        earliest=left.expected if left.earliest is None else left.earliest,
        expected=left.expected,
        severity=severity_by_time(piling_up, Severity.OK, facts.thresholds),
        grows_from=None if may_end_by_idle_timeout else facts.retained,
    )


def _may_time_out(facts: Facts) -> bool:
    unused = facts.slot is not None and not facts.slot.active
    return unused and facts.postgres is not None and facts.postgres.server.settings.idle_slot_timeout > 0


def _wal(facts: Facts, points: Sequence[TrendPoint], start: float) -> Chart:
    present = "unknown" if facts.retained is None else size(facts.retained)
    kept = ChartSeries("kept", present, _segments(points, lambda point: point.retained))
    forecast = forecast_of(facts)
    limit = _limit(facts, forecast)
    unlimited = "max_slot_wal_keep_size sets no limit" if facts.postgres and not limit else ""
    note = forecast.sentence if forecast else unlimited
    title = "WAL kept by the slot"
    return Chart(title, start, facts.sample.at, [kept], note, in_bytes=True, limit=limit, forecast=forecast)


def _limit(facts: Facts, forecast: ChartForecast | None) -> ChartLimit | None:
    if facts.postgres is None:
        return None
    cap, free = facts.postgres.server.settings.slot_cap_bytes, facts.sample.disk.free_bytes
    if free is not None and (cap is None or (forecast and forecast.end is End.DISK)):
        name, most = "disk full at", (facts.retained or 0) + int(wal_room(facts.points, facts.postgres, free))
    elif cap is not None:
        name, most = "limit", cap
    else:
        return None
    used = facts.retained / most if most and facts.retained is not None else None
    return ChartLimit(f"{name} {size(most)}", most, used)


def _rates(facts: Facts, points: Sequence[TrendPoint]) -> list[ChartSeries]:
    found = [_rate_series("into the outbox", facts.insert_rate, _segments(points, lambda p: p.inserted))]
    if facts.sample.kafka is not None:
        present = rate(facts.points, lambda point: point.produced) if facts.kafka else None
        found.append(_rate_series("out to Kafka", present, _segments(points, lambda p: p.produced)))
    return found


def _rate_series(name: str, present: float | None, counters: Sequence[Segment]) -> ChartSeries:
    segments = [rates for counter in counters if (rates := list(_per_second(counter)))]
    return ChartSeries(name, "unknown" if present is None else f"{number(present)}/s", segments)


def _per_second(counter: Segment) -> Iterator[tuple[float, float]]:
    """Yield (time, rate per second) pairs from counter readings, skipping counter resets."""
    base = 0
    for index, (at, value) in enumerate(counter):
        if index and value < counter[index - 1][1]:
            base = index
        while base < index and at - counter[base + 1][0] >= RATE_SECONDS:
            base += 1
        if base < index:
            yield at, (value - counter[base][1]) / (at - counter[base][0])


def _lags(facts: Facts, points: Sequence[TrendPoint]) -> list[ChartSeries]:
    present = {group.group.name: count(group.lag, "record") for group in facts.groups}

    def series(name: str) -> ChartSeries:
        return ChartSeries(name, present.get(name, "unknown"), _segments(points, lambda p: p.lags.get(name)))

    return sorted(map(series, present or facts.names.groups), key=lambda one: -one.peak)


def _segments(points: Sequence[TrendPoint], value: Callable[[TrendPoint], int | None]) -> list[Segment]:
    usual = median_low([after.at - before.at for before, after in pairwise(points)] or [0.0])
    longest = GAP_STEPS * max(usual, MINUTES.step_seconds)
    segments: list[list[tuple[float, float]]] = [[]]
    for point in points:
        found = value(point)
        if segments[-1] and (found is None or point.at - segments[-1][-1][0] > longest):
            segments.append([])
        if found is not None:
            segments[-1].append((point.at, found))
    return [segment for segment in segments if segment]
