"""Estimate when the connector will catch up, from WAL positions or from row and record counts.

Positions can stay unchanged while records are arriving: a connector confirms nothing during one large
transaction, and Connect stores offsets only once a minute by default. In that case, progress is measured by
comparing the number of inserted rows with the number of records in Kafka.

`Point.expected` is the running total of changes that should produce a record. `Point.produced` is the sum of
the end offsets of the publisher's topics.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from outbox_pipeline.watch.estimates.waiting_rows import report_delay
from outbox_pipeline.watch.past.points import Point
from outbox_pipeline.watch.thresholds import Thresholds

ROW_BYTES = 16 * 1024  # the most WAL that one row and its index entries are assumed to take
SHARE = 10.0  # a backlog is harmless if it clears within a tenth of the time left


def by_positions(undelivered: int | None, drain_rate: float | None, wal_rate: float | None) -> float | None:
    """Estimate the seconds until the connector has read up to the end of the WAL.

    `undelivered` is in bytes, `drain_rate` and `wal_rate` in bytes per second. An unknown `wal_rate` is
    treated as 0. Returns None if another value is unknown or the backlog is not shrinking.
    """
    if undelivered is None or drain_rate is None:
        return None
    gain = drain_rate - (wal_rate or 0.0)
    return undelivered / gain if gain > 0 else None


def share_left_behind(points: Sequence[Point], sent: int | None, thresholds: Thresholds) -> float | None:
    """Return the fraction of new WAL that a persistently slow connector fails to consume, or None.

    Only samples in which the slot has just advanced are compared, because the backlog of any connector grows
    between two offset flushes. At each of the last two such samples, the connector must have been more than
    `thresholds.stuck` seconds behind. `sent` is the position up to which the server has sent WAL, if known.
    """
    if sent is not None and (points[-1].wal or 0) - sent < thresholds.quiet_bytes:
        return None

    known = [(p.at, p.wal, p.confirmed) for p in points if p.wal is not None and p.confirmed is not None]
    advances: list[tuple[float, int, int]] = []  # newest first
    for (at, wal, confirmed), (_, _, confirmed_before) in pairwise(reversed(known)):
        if confirmed > confirmed_before and (not advances or advances[-1][0] - at >= thresholds.stuck):
            advances.append((at, wal, confirmed))
    if len(advances) < 3:
        return None

    (_, wal, confirmed), (_, earlier_wal, earlier_confirmed), (_, earliest_wal, _) = advances[:3]
    written, drained = wal - earlier_wal, confirmed - earlier_confirmed
    was_behind = confirmed < earlier_wal and earlier_confirmed < earliest_wal
    return 1 - drained / written if was_behind and drained < written else None


def by_rows(
    points: Sequence[Point],
    unconfirmed: int | None,
    rows: int | None,
    produced_rate: float | None,
    *,
    fresh: bool,
) -> float | None:
    """Estimate how many seconds the connector needs to catch up, based on row counts.

    The estimate is the number of outbox rows not yet in Kafka, divided by `produced_rate` (records per
    second). If all rows are already in Kafka, the result is 0 if `fresh` is True. It is None if `fresh` is
    False, which means that the slot should have advanced by now.

    `unconfirmed` is the number of WAL bytes written since the slot's confirmed position. `rows` is the number
    of outbox inserts since that position. If the inserts cannot account for that much WAL, the backlog
    consists of other writes too, and the result is None.
    """
    if not unconfirmed or not rows or unconfirmed > rows * ROW_BYTES:
        return None

    counts = [(p.expected, p.produced) for p in points if p.expected is not None and p.produced is not None]
    present = points[-1]
    if len(counts) < 2 or present.expected is None or present.produced is None:
        return None

    waiting = _rows_without_record(counts)
    if waiting <= 0:
        return 0.0 if fresh else None
    return waiting / produced_rate if produced_rate else None


def rows_in_delivery(points: Sequence[Point], stopped_at: float, thresholds: Thresholds) -> int:
    """Return how many rows were undelivered at `stopped_at`, when the slot last advanced.

    The slot cannot advance in the middle of a transaction, so these rows may explain why it has stalled. The
    result is 0 if their records arrived so long ago that Connect should have stored the offset by now.
    """
    counts = [
        (p.at, p.expected, p.produced) for p in points if p.expected is not None and p.produced is not None
    ]
    counted_by = stopped_at + report_delay(thresholds)
    earlier = [(expected, produced) for at, expected, produced in counts if at <= counted_by]
    if not earlier:
        return 0

    rows = _rows_without_record(earlier)
    _, produced_then = earlier[-1]

    overdue = points[-1].at - thresholds.stuck
    if any(at <= overdue and produced >= produced_then + rows for at, _, produced in counts):
        return 0
    return rows


def _rows_without_record(counts: Sequence[tuple[int, int]]) -> int:
    """Return the latest backlog, given a series of (inserted rows, records) counts."""
    # The counters start at different values, so their smallest difference is taken as a backlog of zero.
    differences = [expected - produced for expected, produced in counts]
    return differences[-1] - min(differences)


def catch_up_seconds(positions: float | None, rows: float | None) -> float | None:
    """Return the longer of two estimates of the seconds until the connector has cleared its backlog.

    An estimate of None is ignored. Returns None if both are None.
    """
    known = [seconds for seconds in (positions, rows) if seconds is not None]
    return max(known, default=None)


def gone_in_time(eta: float | None, earliest: float | None, at_present_rate: float | None) -> bool:
    """Return whether the backlog will be cleared well before the slot is lost or the disk fills up.

    `earliest` and `at_present_rate` are two forecasts of the seconds left, where None means unlimited.
    The result is True if `eta` is at most a tenth of the longer forecast.
    """
    if eta is None:
        return False
    if earliest is None or at_present_rate is None:
        return True
    return eta * SHARE <= max(earliest, at_present_rate)
