"""Compute the age of the oldest event that is not in Kafka yet, from the watch's samples. Performs no I/O.

Each sample is kept as a `Point`, which holds its time, the end of the WAL and the outbox's insert count. Two
times are derived from the points:

- `delivered_at`: everything written before this time is in Kafka. It is the time of the newest point whose
  WAL position the connector has reached. This works because the connector delivers in WAL order.
- `waiting_from`: the oldest undelivered row was written after this time. It is the time of the last point
  that has the same insert count as the point at `delivered_at`.

Both times are copied to each new point, because an outage can last longer than points are kept.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise

from outbox_pipeline.watch.past.points import Point

# Both counts must be unchanged for this long: rows are counted late, and records may be on their way.
QUIET_SECONDS = 5.0


def carried(points: Sequence[Point]) -> Point:
    """Return the newest of `points`, with the fields filled in that say how far delivery has come.

    Everything written before `delivered_at` is in Kafka. `delivered_inserted` and `delivered_produced` are
    the row and record counts at that time. The oldest undelivered row was written after `waiting_from`. These
    fields stay None until the connector has delivered all WAL written before the first point.

    `points` must be ordered oldest first, and must not span a failover or a similar break.
    """
    *past, present = points
    if present.wal is None:
        return _with_state_of(present, past[-1]) if past else present
    seen = [point for point in past if point.wal is not None]
    reached = max(present.confirmed or 0, _offset(present))
    passed = [place for place, point in enumerate(seen) if (point.wal or 0) <= reached]
    if passed:
        base, later = seen[passed[-1]], [*seen[passed[-1] :], present]
        return replace(
            present,
            delivered_at=base.at,
            delivered_inserted=base.inserted,
            delivered_produced=base.produced,
            waiting_from=_first_growth(later),
        )
    if not seen:
        return present
    return _with_state_of(present, seen[-1], _first_growth([seen[-1], present]))


def _offset(point: Point) -> int:
    """Return the stored offset; 0 if there is none or it lies beyond the end of the WAL."""
    if point.offset is None or point.wal is None or point.offset > point.wal:
        return 0
    return point.offset


def _with_state_of(present: Point, before: Point, waiting_from: float | None = None) -> Point:
    if before.delivered_at is None:
        return present
    return replace(
        present,
        delivered_at=before.delivered_at,
        delivered_inserted=before.delivered_inserted,
        delivered_produced=before.delivered_produced,
        waiting_from=before.waiting_from if before.waiting_from is not None else waiting_from,
    )


def _first_growth(points: Sequence[Point]) -> float | None:
    """Return the time of the last point before the insert counter first grew, or None if it never did."""
    counted = [point for point in points if point.inserted is not None]
    return next((a.at for a, b in pairwise(counted) if (b.inserted or 0) > (a.inserted or 0)), None)


def oldest_seconds(points: Sequence[Point]) -> float | None:
    """Return an upper bound, in seconds, on the age of the oldest undelivered event.

    Returns 0 if all events are delivered, and None if unknown. The precision is limited by how often samples
    are taken and positions are confirmed.
    """
    present = points[-1]
    if present.delivered_at is None:
        return None
    if present.waiting_from is None or _all_arrived(points):
        return 0.0
    return max(0.0, present.at - present.waiting_from)


def _all_arrived(points: Sequence[Point]) -> bool:
    """Return whether the row and record counts show that every inserted row has reached Kafka.

    Kafka's record count must have caught up with the insert count, and both must have stopped changing. The
    slot's position cannot answer this question, because after the last event it lags until the next tick.
    """
    present = points[-1]
    inserted, produced = present.inserted, present.produced
    if inserted is None or produced is None or present.delivered_inserted is None:
        return False
    if present.delivered_produced is None or produced - present.delivered_produced < (
        inserted - present.delivered_inserted
    ):
        return False
    recent = [p for p in points if present.at - p.at <= QUIET_SECONDS]
    before = [p for p in points if present.at - p.at > QUIET_SECONDS][-1:]
    still = {(p.inserted, p.produced) for p in (*before, *recent)}
    return bool(before) and still == {(inserted, produced)}
