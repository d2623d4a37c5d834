"""Estimate from the tables' statistics whether rows wait for the connector, and for how long. No I/O.

The statistics mislead in two ways. They also count rows that were rolled back. And they come late: up to a
second, or ten if the session has gone idle (pgstat.c), so a row may be counted after it was delivered.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from outbox_pipeline.watch.past.points import Point
from outbox_pipeline.watch.thresholds import Thresholds

USUAL_DELAY_SECONDS = 2.0
LONGEST_DELAY_SECONDS = 12.0


@dataclass(frozen=True, slots=True)
class WaitingRows:
    """The rows that were committed since the connector last made progress."""

    count: int | None = None  # None: not known yet
    seconds: float = 0.0  # since the first of them was seen
    flush_lag: float = 0.0  # the server's, if it tells how long rows have waited before the first sample


def waiting_rows(
    points: Sequence[Point], progress_at: float, flush_lag: float | None, thresholds: Thresholds
) -> WaitingRows:
    """Count the rows since `progress_at`, the time of the sample in which slot or stored offset last moved.

    `flush_lag` is None if the slot was seen to move.
    """
    present = points[-1]
    delay = min(LONGEST_DELAY_SECONDS, thresholds.stuck / 4)
    counted = [point for point in points if point.at >= progress_at and point.inserted is not None]
    if flush_lag is None or flush_lag - (present.at - progress_at) < max(delay, USUAL_DELAY_SECONDS):
        counted = [point for point in counted if point.at >= progress_at + USUAL_DELAY_SECONDS]
        unsettled = sum(point.at <= progress_at + delay for point in counted)
        counted = counted[max(0, unsettled - 1) :]
    if not counted or present.inserted is None:
        return WaitingRows()
    rises = [(after.at, rows) for before, after in pairwise(counted) if (rows := _committed(before, after))]
    if not rises:
        return WaitingRows(0)
    first_at = rises[0][0]
    # The lag also grows while the tables are quiet, since Debezium confirms a commit only with the next one.
    was_quiet = first_at - counted[0].at > LONGEST_DELAY_SECONDS
    kafka_accepts = len({point.produced for point in counted} - {None}) > 1
    lag = 0.0 if was_quiet or kafka_accepts else flush_lag or 0.0
    return WaitingRows(sum(rows for _, rows in rises), present.at - first_at, lag)


def _committed(before: Point, after: Point) -> int:
    if before.since_analyze is not None and before.since_analyze == after.since_analyze:
        return 0
    return max(0, (after.inserted or 0) - (before.inserted or 0))
