"""Keep the last six hours of measurements for the charts on the status page.

The data is only displayed and does not affect any verdict. This module performs no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

GROUPS_KEPT = 8  # those with the largest lag


@dataclass(frozen=True, slots=True)
class TrendPeriod:
    """A chart's time range and the interval between its points."""

    seconds: int
    step_seconds: int


MINUTES = TrendPeriod(15 * 60, 5)
HOURS = TrendPeriod(6 * 3600, 120)


@dataclass(frozen=True, slots=True)
class TrendPoint:
    """A data point for the trend charts. It summarizes one interval, which ends at time `at`.

    `retained` (WAL bytes) and `lags` (per consumer group) are the highest values in the interval.
    `inserted` (outbox rows) and `produced` (Kafka records) are running totals at the end of the
    interval. None means that the value was not measured.
    """

    at: float
    retained: int | None = None
    inserted: int | None = None
    produced: int | None = None
    lags: Mapping[str, int] = field(default_factory=dict)


def extended(trend: Sequence[TrendPoint], point: TrendPoint) -> tuple[TrendPoint, ...]:
    """Return the trend with `point` appended, merging and dropping old points to bound its length."""
    first, border = point.at - HOURS.seconds, point.at - MINUTES.seconds
    older = [earlier for earlier in trend if first <= earlier.at < border]
    newer = [earlier for earlier in trend if border <= earlier.at < point.at]
    newer.append(replace(point, lags=_largest(point.lags)))
    return (*merged(older, HOURS.step_seconds), *merged(newer, MINUTES.step_seconds))


def merged(points: Iterable[TrendPoint], step_seconds: int) -> list[TrendPoint]:
    """Downsample to one point per `step_seconds`, preserving peak values."""
    steps: dict[float, TrendPoint] = {}
    for point in points:
        step = point.at // step_seconds
        steps[step] = _with_peaks(point, steps[step]) if step in steps else point
    return list(steps.values())


def _with_peaks(point: TrendPoint, earlier: TrendPoint) -> TrendPoint:
    retained = [value for value in (point.retained, earlier.retained) if value is not None]
    lags = {name: max(lag, earlier.lags.get(name, 0)) for name, lag in point.lags.items()}
    return replace(point, retained=max(retained, default=None), lags=_largest({**earlier.lags, **lags}))


def _largest(lags: Mapping[str, int]) -> dict[str, int]:
    return dict(sorted(lags.items(), key=lambda group: -group[1])[:GROUPS_KEPT])


def restored(row: Sequence[Any]) -> TrendPoint:
    """Deserialize a `TrendPoint` from its row in the history file."""
    at, *numbers, lags = row
    retained, inserted, produced = (None if number is None else int(number) for number in numbers)
    return TrendPoint(float(at), retained, inserted, produced, {name: int(lag) for name, lag in lags.items()})
