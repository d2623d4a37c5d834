"""Compute the age of the oldest event that is not in Kafka yet, from the watch's samples. Performs no I/O.

The connector delivers in WAL order, and each sample records the end of the WAL and the outbox's insert count.
That gives two times:

- `delivered_at`: everything written before this time is in Kafka. For example, the WAL ended at position 500
  in the 10:00 sample. Once the connector has reached position 500, `delivered_at` is 10:00.
- `waiting_from`: the oldest undelivered row was written after this time. If the insert count stayed the same
  from 10:00 until the 10:05 sample and then grew, `waiting_from` is 10:05.

Each new sample inherits both times, because an outage can last longer than old samples are kept.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise

from outbox_pipeline.watch.past.points import Point

# Both counts must be unchanged for this long: rows are counted late, and records may be on their way.
QUIET_SECONDS = 5.0


def carried(points: Sequence[Point]) -> Point:
    """Return the newest measurement in `points`, extended with how far delivery has progressed.

    The following fields are filled in:

    - `delivered_at`: everything written before this time is in Kafka.
    - `delivered_inserted`: the count of outbox rows at `delivered_at`.
    - `delivered_produced`: the count of Kafka records at `delivered_at`.
    - `waiting_from`: the oldest undelivered row was written after this time.

    The fields stay None until the connector has reached the WAL position of the oldest measurement.
    `points` must be ordered oldest first, and must not span a failover or a restore.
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
    """Return the connector's stored offset, a WAL position, as measured in the sample `point`.

    Returns 0 if the offset is unknown or lies beyond the end of the WAL, or if that end is unknown.
    """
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
    """Return the time of the sample just before the first increase in the outbox's insert counter.

    `points` are the samples, oldest first. Returns None if the counter never increases.
    """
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
    """Return whether every inserted outbox row has reached Kafka, judging by counts.

    The number of Kafka records must have caught up with the number of inserted rows, and both numbers
    must have stopped changing.

    The replication slot cannot answer this question: its position can lag behind the end of the WAL
    even after the last event has been delivered.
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
