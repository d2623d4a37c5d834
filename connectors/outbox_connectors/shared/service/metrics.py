"""The catalogue of metrics, which is read from `metrics.toml`, and the readings that processes report."""

from __future__ import annotations

import tomllib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from importlib import resources


@dataclass(frozen=True, slots=True)
class MetricKind:
    """One entry of the catalogue. `metrics.toml` describes the fields."""

    process: str
    help: str
    type: str = "gauge"
    labels: Sequence[str] = ()
    per_shard: bool = False
    also: str = ""


@dataclass(frozen=True, slots=True)
class Distribution:
    """The value of a histogram: the cumulative count for each upper bound, and the sum of all values."""

    buckets: Mapping[str, int]
    sum: float


@dataclass(frozen=True, slots=True)
class MetricReading:
    """The current value of one series. None means unknown, and the series is then left out."""

    name: str
    value: float | Distribution | None
    labels: Mapping[str, str] = field(default_factory=dict)


@cache
def catalogue() -> Mapping[str, MetricKind]:
    """Return all metrics by name."""
    text = resources.files(__package__).joinpath("metrics.toml").read_text("utf-8")
    return {
        name: MetricKind(process, **fields)
        for process, metrics in tomllib.loads(text).items()
        for name, fields in metrics.items()
    }


def readings_by(name: str, label: str, values: Mapping[str, float | None]) -> Iterator[MetricReading]:
    """Yield one reading for each value of a label."""
    return (MetricReading(name, value, {label: key}) for key, value in values.items())


def labelled(readings: Iterable[MetricReading], **labels: str) -> Iterator[MetricReading]:
    """Add labels to each reading."""
    return (replace(reading, labels={**reading.labels, **labels}) for reading in readings)
