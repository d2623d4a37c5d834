"""Use table statistics to estimate how many rows are waiting for the connector, and for how long.

Statistics lag by up to a second, or up to ten seconds if the session has gone idle (pgstat.c). A row may
therefore be counted after it was delivered. This module performs no I/O.

`Point.expected` is the running total of changes that should produce a record. `Point.produced` is the sum of
the end offsets of the publisher's topics.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import takewhile

from outbox_pipeline.watch.past.points import Point
from outbox_pipeline.watch.thresholds import Thresholds

USUAL_DELAY_SECONDS = 2.0
LONGEST_DELAY_SECONDS = 12.0


@dataclass(frozen=True, slots=True)
class WaitingRows:
    """The changes that were committed since the connector last made progress and are not in Kafka yet."""

    count: int | None = None  # None: not known yet
    seconds: float = 0.0  # since the first of them was seen
    flush_lag: float = 0.0  # the server's flush lag, if it shows a wait from before the first sample
    written: int = 0  # all such changes, including those whose records have arrived


def report_delay(thresholds: Thresholds) -> float:
    """Return how many seconds to allow for a committed row to appear in the statistics."""
    return min(LONGEST_DELAY_SECONDS, thresholds.stuck / 4)


def waiting_rows(
    points: Sequence[Point],
    progress_at: float,
    flush_lag: float | None,
    thresholds: Thresholds,
    *,
    in_flight: bool,
) -> WaitingRows:
    """Count the rows written since `progress_at`, when the slot or the stored offset last advanced.

    `flush_lag` is None if the samples show that the slot advanced. Records that have arrived since
    `progress_at` are subtracted, unless the reconciliation has found undelivered events (`in_flight`). The
    result's `count` is None if there are not enough samples yet.
    """
    present = points[-1]
    delay = report_delay(thresholds)
    counted = [point for point in points if point.at >= progress_at and point.expected is not None]
    produced_at_start = None
    if not in_flight and present.produced is not None:
        produced_at_start = next((point.produced for point in counted if point.produced is not None), None)

    # Rows counted just after `progress_at` may already have been delivered, so start counting a little later.
    # This is unnecessary if the flush lag shows that the last progress was well before `progress_at`.
    if flush_lag is None or flush_lag - (present.at - progress_at) < max(delay, USUAL_DELAY_SECONDS):
        counted = [point for point in counted if point.at >= progress_at + USUAL_DELAY_SECONDS]
        unsettled = sum(point.at <= progress_at + delay for point in counted)
        counted = counted[max(0, unsettled - 1) :]
    if not counted or present.expected is None:
        return WaitingRows()

    def without_record(point: Point) -> int:
        """Return the rows counted up to `point`, minus any records known to have arrived by then."""
        rows = (point.expected or 0) - (counted[0].expected or 0)
        if produced_at_start is None or point.produced is None:
            return rows
        return rows - max(0, point.produced - produced_at_start)

    written = present.expected - (counted[0].expected or 0)
    behind = list(takewhile(lambda point: without_record(point) > 0, reversed(counted)))
    if not behind:
        return WaitingRows(0, written=written)

    first_at = behind[-1].at
    # The lag also grows while the tables are quiet, since Debezium confirms a commit only with the next one.
    was_quiet = first_at - counted[0].at > LONGEST_DELAY_SECONDS
    kafka_accepts = len({point.produced for point in counted} - {None}) > 1
    lag = 0.0 if was_quiet or kafka_accepts else flush_lag or 0.0
    return WaitingRows(without_record(present), present.at - first_at, lag, written)
