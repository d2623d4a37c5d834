"""Keep a bounded history of a pipeline's monitoring samples, in memory or in a small file."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from outbox_connectors.definition import CaptureShard
from outbox_connectors.shared.text.formatting import duration
from outbox_pipeline.servers.state import format_number, local_state
from outbox_pipeline.watch.past import arrivals
from outbox_pipeline.watch.past.arrivals import Arrivals, TableArrivals
from outbox_pipeline.watch.past.expected_changes import ExpectedChanges, add_changes
from outbox_pipeline.watch.past.points import GroupPoint, Point, point_of
from outbox_pipeline.watch.past.trend import TrendPoint, restored
from outbox_pipeline.watch.sources.sample import AskedTable, PostgresSample, Sample, TableStatistics

BUCKET_SECONDS = 300
DAY_SECONDS = 86_400
BUCKETS = DAY_SECONDS // BUCKET_SECONDS
POINTS = 240
RECENT_SECONDS = 120.0  # all points younger than this are kept
COARSE_SECONDS = 10.0  # older points are downsampled to this interval
KEPT_SECONDS = 1800.0  # points that are older than this are dropped, except the newest
FORMAT = 1
RESTART_TOLERANCE = 2.0
_EMPTY: tuple[object, ...] = (None, (), {})


@dataclass(frozen=True, slots=True)
class Bucket:
    """The amount of WAL written in one five-minute interval.

    Measurements may cover only part of the interval. `seconds` is the time covered, and `bytes` is the WAL
    written in that time.
    """

    number: int  # epoch seconds // BUCKET_SECONDS
    seconds: float
    bytes: float


@dataclass(frozen=True, slots=True)
class History:
    """Measurements from earlier samples of the pipeline's state, oldest first.

    Add each new sample with `remember` before deriving rates and ages from that sample.
    """

    points: tuple[Point, ...] = ()
    buckets: tuple[Bucket, ...] = ()
    trend: tuple[TrendPoint, ...] = ()  # extended only by the long-running watch
    arrivals: Arrivals = field(default_factory=Arrivals)
    expected: ExpectedChanges = field(default_factory=ExpectedChanges)


def remember(history: History, sample: Sample) -> History:
    """Return the history with the sample added and expired entries removed.

    Any point with the same or a later timestamp than the sample is dropped. If the server's system identifier
    has changed, everything except the points is reset.
    """
    point = point_of(sample)
    if isinstance(sample.postgres, PostgresSample):
        if _latest_server(history.points) not in (None, point.system_identifier):
            # Keep the points, because they show whether the stored offset dates from the previous server.
            history = History(history.points)
        history = replace(history, expected=add_changes(history.expected, sample.postgres))
        point = replace(point, expected=history.expected.total)

    earlier_points = [earlier for earlier in history.points if earlier.at < point.at]
    points = _thinned([*earlier_points, point])
    evidence = arrivals.compared(history.arrivals, sample)
    return replace(history, points=points, buckets=_buckets_with(history, point), arrivals=evidence)


def _latest_server(points: Sequence[Point]) -> str | None:
    return next((point.system_identifier for point in reversed(points) if point.cluster), None)


def since_replacement(points: Sequence[Point]) -> tuple[Point, ...]:
    """Return the points since the server was last replaced, or all points if they show only one server."""
    server, first = _latest_server(points), 0
    for index in reversed(range(len(points))):
        if points[index].system_identifier == server:
            first = index
        elif points[index].system_identifier is not None:
            return tuple(points[first:])
    return tuple(points)


def shifted(history: History, seconds: float) -> History:
    """Shift the history's timestamps by `seconds`, to compensate for a jump in the local clock.

    The buckets and the trend are not shifted.
    """
    points = tuple(replace(point, at=point.at + seconds) for point in history.points)
    return replace(history, points=points, arrivals=arrivals.shifted(history.arrivals, seconds))


def _thinned(points: Sequence[Point]) -> tuple[Point, ...]:
    """Downsample the history of measurements.

    Points older than RECENT_SECONDS are reduced to one per ten seconds, and are dropped after KEPT_SECONDS.
    Of the remaining points, only the newest POINTS are kept.
    """
    now = points[-1].at
    kept: list[Point] = []
    for point in points:
        age = now - point.at
        if age > KEPT_SECONDS:
            continue
        same_slice = kept and point.at // COARSE_SECONDS == kept[-1].at // COARSE_SECONDS
        if age > RECENT_SECONDS and same_slice:
            continue
        kept.append(point)

    if len(kept) == 1 and len(points) > 1:
        kept.insert(0, points[-2])  # so that even an hourly check has a previous point to compare with
    return tuple(kept[-POINTS:])


def _buckets_with(history: History, point: Point) -> tuple[Bucket, ...]:
    """Distribute the WAL written since the last point over the buckets, and return the last day's buckets.

    Nothing is added after a discontinuity: a different server or timeline, a clock or WAL position that went
    backwards, or more than a day without a point.
    """
    last = next((earlier for earlier in reversed(history.points) if earlier.wal is not None), None)
    buckets = {bucket.number: bucket for bucket in history.buckets}
    if last is not None and last.wal is not None and point.wal is not None and point.at > last.at:
        written, seconds = point.wal - last.wal, point.at - last.at
        if last.cluster == point.cluster and written >= 0 and seconds <= DAY_SECONDS:
            for number, share in _shares(last.at, point.at):
                old = buckets.get(number, Bucket(number, 0.0, 0.0))
                buckets[number] = Bucket(number, old.seconds + share, old.bytes + written * share / seconds)

    oldest = int(point.at) // BUCKET_SECONDS - BUCKETS
    return tuple(buckets[number] for number in sorted(buckets) if number >= oldest)


def _shares(start: float, end: float) -> list[tuple[int, float]]:
    """Split a time range into (bucket number, seconds in that bucket) pairs."""
    shares = []
    number = int(start // BUCKET_SECONDS)
    while start < end:
        border = min(end, float((number + 1) * BUCKET_SECONDS))
        if border > start:
            shares.append((number, border - start))
        start, number = border, number + 1
    return shares


def comparable(past: Sequence[Point], present: Point) -> tuple[tuple[Point, ...], tuple[str, ...]]:
    """Select the earlier samples whose measurements can be compared with those of `present`.

    Samples from before a failover, a restore, the creation of the slot or a reset of the statistics are left
    out, because they would give negative rates and wrong durations. Samples taken while PostgreSQL was
    unreachable, which have no `wal`, are kept.

    Returns (points, notes). The points end with `present`. The notes tell the user why samples were left out,
    and whether PostgreSQL has restarted.
    """
    kept = [present]
    notes = []
    last = present  # the latest point that saw PostgreSQL
    for point in reversed(past):
        if point.wal is None:
            kept.append(point)
            continue
        if last.wal is not None and (reason := _discontinuity(point, last)):
            ago = duration(present.at - point.at)
            notes.append(f"{reason} within the last {ago}, so earlier samples are not used for rates")
            break

        if last.wal is not None and _restarted(point, last):
            notes.append(f"PostgreSQL restarted within the last {duration(present.at - point.at)}")
        kept.append(point)
        last = point
    return tuple(reversed(kept)), tuple(notes)


def _discontinuity(before: Point, after: Point) -> str:
    """Return why the measurements of two points cannot be compared, or "" if they can."""
    if before.cluster != after.cluster:
        if before.system_identifier == after.system_identifier:
            return "the server moved to another timeline (failover or restore)"
        return "the server was replaced by another server"
    if before.wal is not None and after.wal is not None and after.wal < before.wal:
        return "the WAL position went backwards (restore or failover)"
    if _backwards(before.confirmed, after.confirmed) or _backwards(before.restart, after.restart):
        return "the slot was recreated"
    if before.confirmed is None and after.confirmed is not None:
        return "the slot appeared"
    if _backwards(before.inserted, after.inserted) and before.started_at == after.started_at:
        return "the statistics were reset or the table was recreated"
    return ""


def _backwards(before: int | None, after: int | None) -> bool:
    return before is not None and after is not None and after < before


def _restarted(before: Point, after: Point) -> bool:
    if before.started_at is None or after.started_at is None:
        return False
    return after.started_at - before.started_at > RESTART_TOLERANCE


def file_of(environ: Mapping[str, str], pipeline: str, source: str) -> Path:
    """Return the path of the file that keeps a pipeline's monitoring history between runs."""
    return local_state.path_of(environ, pipeline, os.path.abspath(source)).with_suffix(".json")


def of_shard(file: Path | None, shard: CaptureShard | None) -> Path | None:
    """Derive the path of a shard's history file from the path of the pipeline's history file."""
    return file.with_stem(f"{file.stem}-{shard.suffix}") if file and shard else file


def load(path: Path) -> History:
    """Read the history that an earlier command saved; a missing or damaged file gives an empty history.

    Raises UnknownFormat if the file has another format number.
    """
    try:
        document = json.loads(path.read_text("utf-8"))
        format_number.check(document, FORMAT, str(path))
        return History(
            points=tuple(_point(raw) for raw in document["points"]),
            buckets=tuple(Bucket(*raw) for raw in document["buckets"]),
            trend=tuple(map(restored, document["trend"])),
            arrivals=arrivals.restored(document["arrivals"]),
            expected=_expected(document["expected"]),
        )
    except (OSError, ValueError, TypeError, KeyError, AttributeError, OverflowError):
        return History()


def _expected(raw: Mapping[str, Any]) -> ExpectedChanges:
    counts = {int(oid): TableStatistics(*values) for oid, values in raw.get("counts", {}).items()}
    return ExpectedChanges(int(raw.get("total", 0)), counts)


def _point(raw: Mapping[str, Any]) -> Point:
    """Deserialize a point. The history file stores tuples as lists and omits empty fields."""
    values = {name: value for name, value in raw.items() if name in Point.__slots__}
    values["groups"] = {name: GroupPoint(**group) for name, group in raw.get("groups", {}).items()}
    for name in ("topics", "overdue_transactions", "unreachable"):
        values[name] = tuple(raw.get(name, ()))
    return Point(**values)


def save(path: Path, history: History) -> None:
    """Write the history to `path`, replacing the file atomically.

    The file's size is bounded for a given number of tables. Raises OSError if the directory is not writable.
    Raises UnknownFormat if another release has written the file since it was loaded.
    """
    format_number.check_file(path, FORMAT)

    document = {
        "format": FORMAT,
        "points": history.points,
        "buckets": [
            [bucket.number, round(bucket.seconds, 1), round(bucket.bytes)] for bucket in history.buckets
        ],
        "trend": [
            [point.at, point.retained, point.inserted, point.produced, point.lags] for point in history.trend
        ],
        "arrivals": history.arrivals,
        "expected": history.expected,
    }
    local_state.write(path, json.dumps(document, separators=(",", ":"), default=_nonempty_fields))


def _nonempty_fields(
    instance: Point | GroupPoint | Arrivals | TableArrivals | AskedTable | ExpectedChanges,
) -> dict[str, Any]:
    # dataclasses.asdict would copy every value, which takes ten times as long.
    return {name: value for name in instance.__slots__ if (value := getattr(instance, name)) not in _EMPTY}
