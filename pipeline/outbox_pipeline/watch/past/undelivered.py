"""Compute the age of the oldest event that is not on Kafka, from the samples of the watch. Pure.

Each sample is kept as a `Point` with its time, the end of the WAL and the outbox's insert count. Two times
are derived from the points:

- `delivered_at`: the time of the newest point whose WAL position the connector has reached. The connector
  delivers in WAL order, so everything written before this time is in Kafka.
- `waiting_from`: the last time at which the insert count was still the same as at `delivered_at`. No
  undelivered row was written before this time.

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
    """Return the newest of `points`, with fields added that say how far delivery has come.

    The `delivered_*` fields hold the time and counters of the latest earlier sample whose WAL the connector
    has delivered. `waiting_from` is the last sample time before further rows were inserted.

    `points` must be ordered oldest first, with no discontinuity such as a failover. If the slot already had a
    backlog at the first point, the fields stay None until that backlog has been delivered.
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
    """Return whether Kafka's record count has caught up with the insert count and both are stable.

    The confirmed position cannot show that everything was delivered. After the last event, the connector does
    not confirm the end of the WAL until the next tick.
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
