"""Estimate when the consumer will have caught up, from WAL positions or from rows and records.

A connector confirms nothing while it delivers one large transaction, and Connect stores offsets once a minute
by default: positions then stand still while records arrive. The numbers of inserted rows and arrived records
show the progress in that case.
"""

from __future__ import annotations

from collections.abc import Sequence

from outbox_pipeline.watch.past.points import Point

ROW_BYTES = 16 * 1024  # WAL of a row and its index entries; more than this is not explained by rows
SHARE = 10.0  # a backlog that is gone in a tenth of the time left is not a danger


def by_positions(undelivered: int | None, drain_rate: float | None, wal_rate: float | None) -> float | None:
    """Return in how many seconds the consumer reaches the end of the WAL; None if it is not catching up."""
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
    """Estimate the seconds until all counted rows are in Kafka; None if rows do not explain the backlog.

    `rows` is the number of rows written since the confirmed position stopped advancing. `fresh` means that it
    stopped so recently that the connector may not yet have confirmed what it delivered. PostgreSQL's
    statistics include rolled-back rows, which can lengthen the estimate but never shorten it.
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
    """Return the longer of the two estimates, or the only one; None if there is none."""
    known = [seconds for seconds in (positions, rows) if seconds is not None]
    return max(known, default=None)


def gone_in_time(eta: float | None, earliest: float | None, at_present_rate: float | None) -> bool:
    """Tell whether the backlog will be cleared within a tenth of the time left.

    The time left until the slot is lost or the disk is full is the longer of `earliest` and
    `at_present_rate`. `eta` is the time needed to clear the backlog. Returns False if `eta` is None.
    Otherwise returns True if `earliest` or `at_present_rate` is None, because nothing is then at risk.
    """
    if eta is None:
        return False
    if earliest is None or at_present_rate is None:
        return True
    return eta * SHARE <= max(earliest, at_present_rate)
