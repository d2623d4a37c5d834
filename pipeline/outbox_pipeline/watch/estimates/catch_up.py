"""Estimate when the connector will catch up, from WAL positions or from row and record counts.

Positions can stay unchanged while records are arriving: a connector confirms nothing during one large
transaction, and Connect stores offsets only once a minute by default. In that case, progress is measured by
comparing the number of inserted rows with the number of records in Kafka.
"""

from __future__ import annotations

from collections.abc import Sequence

from outbox_pipeline.watch.past.points import Point

ROW_BYTES = 16 * 1024  # the most WAL that one row and its index entries are assumed to take
SHARE = 10.0  # a backlog that is gone in a tenth of the time left is not a danger


def by_positions(undelivered: int | None, drain_rate: float | None, wal_rate: float | None) -> float | None:
    """Estimate the seconds until the slot's consumer reaches the end of the WAL.

    It has `undelivered` bytes left to read. It reads `drain_rate` bytes per second, while the server writes
    `wal_rate`. Returns None unless it is known to read faster than the server writes.
    """
    if undelivered is None or drain_rate is None:
        return None
    gain = drain_rate - (wal_rate or 0.0)
    return undelivered / gain if gain > 0 else None


def by_rows(
    points: Sequence[Point],
    unconfirmed: int | None,
    rows: int | None,
    produced_rate: float | None,
    *,
    fresh: bool,
) -> float | None:
    """Estimate the seconds until the connector has caught up, from row and record counts.

    The estimate is the number of outbox rows that are not in Kafka yet, divided by the records that arrive
    per second (`produced_rate`). Rolled-back rows are counted too, which can only make it longer.

    This works only if the backlog consists of outbox rows. So the result is None if the `unconfirmed` bytes
    of WAL are too many for the `rows` that were written since the slot last advanced.

    If all rows are already in Kafka, the result depends on whether the slot advanced recently (`fresh`). If
    it did, the connector merely has yet to confirm them, and the result is 0. Otherwise it is None.
    """
    if not unconfirmed or not rows or unconfirmed > rows * ROW_BYTES:
        return None
    missing = [p.inserted - p.produced for p in points if p.inserted is not None and p.produced is not None]
    present = points[-1]
    if len(missing) < 2 or present.inserted is None or present.produced is None:
        return None
    waiting = missing[-1] - min(missing)
    if waiting <= 0:
        return 0.0 if fresh else None
    return waiting / produced_rate if produced_rate else None


def catch_up_seconds(positions: float | None, rows: float | None) -> float | None:
    """Return the longer of two estimates of the seconds until the connector has cleared its backlog.

    `positions` is estimated from WAL positions, and `rows` from row and record counts. An estimate of None is
    ignored. Returns None if both are None.
    """
    known = [seconds for seconds in (positions, rows) if seconds is not None]
    return max(known, default=None)


def gone_in_time(eta: float | None, earliest: float | None, at_present_rate: float | None) -> bool:
    """Return whether the backlog will be cleared well before the slot is lost or the disk fills up.

    `eta` is the seconds needed to clear the backlog. `earliest` and `at_present_rate` are two forecasts of
    the seconds left, where None means unlimited. The result is True if `eta` is known and is at most a tenth
    of the longer forecast.
    """
    if eta is None:
        return False
    if earliest is None or at_present_rate is None:
        return True
    return eta * SHARE <= max(earliest, at_present_rate)
