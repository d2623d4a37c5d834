"""Detect whether a slot is accumulating WAL, and find the open transaction that is responsible.

About every 15 seconds, PostgreSQL writes a list of the running transactions to the WAL (bgwriter.c,
LOG_SNAPSHOT_INTERVAL_MS). `restart_lsn` can advance only after the connector has confirmed reading such a
list. It is therefore normal for `restart_lsn` to stay unchanged for a short time.

A longer stall is reported. It is reported sooner if the slot is close to being invalidated or the disk is
nearly full.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from statistics import median

from outbox_pipeline.servers.postgres.catalog import OpenTransaction, Slot
from outbox_pipeline.watch.past.points import Point
from outbox_pipeline.watch.sources.sample import PostgresSample
from outbox_pipeline.watch.thresholds import Thresholds
from outbox_pipeline.watch.verdict import SecondsLeft

SNAPSHOT_SECONDS = 20.0  # after this time, PostgreSQL has logged an open transaction as running
STANDS_SECONDS = 30.0  # restart_lsn can stall for this long, even if it usually advances more often
FIRST_STEP_SECONDS = 90.0  # used until an advance is observed: Connect stores offsets every minute by default
PART = 3.0  # never wait for longer than a third of the time left
STEPS = 1.25  # restart_lsn is considered stuck after this multiple of its usual interval between advances


def nearest(ends: Sequence[SecondsLeft]) -> SecondsLeft | None:
    """Return the forecast with the least time left in the worst case, or None if `ends` is empty."""
    return min(ends, key=lambda end: (end.earliest is None, end.earliest or 0.0), default=None)


def oldest_writer(postgres: PostgresSample) -> OpenTransaction | None:
    """Find the open or prepared transaction with the oldest xid.

    It holds back restart_lsn (measured on PostgreSQL 13 to 18).
    """
    writers = [holder for holder in postgres.transactions if holder.xid is not None]
    return max(writers, key=lambda holder: holder.xid_age or 0, default=None)


def restart_age(points: Sequence[Point], slot: Slot, retained: int, wal_rate: float | None) -> float:
    """Estimate how many seconds ago the WAL at the slot's restart_lsn was written.

    If the history goes back that far, the result is a lower bound taken from the samples. Otherwise the age
    is also extrapolated from `retained` (bytes) and `wal_rate` (bytes per second), and the larger value is
    returned.
    """
    restart, now = slot.restart_lsn, points[-1].at
    if restart is None:
        return 0.0

    known = [point for point in points if point.wal is not None]
    past_restart = [point for point in known if (point.wal or 0) >= restart]
    observed_seconds = now - past_restart[0].at if past_restart else 0.0
    if not past_restart or past_restart[0] is not known[0]:
        return observed_seconds
    # That WAL is older than the first sample.
    return max(observed_seconds, retained / wal_rate if wal_rate else 0.0)


def young_limit(left: SecondsLeft | None, thresholds: Thresholds) -> float:
    """Return how many seconds a transaction must have been open before it is blamed for retaining WAL.

    Normally this is `thresholds.pinned`. The limit is lowered if the slot will soon be invalidated or the
    disk will soon be full, so that the operator can still react. `left` is the estimated time until then.
    """
    if left is None or left.earliest is None or left.earliest >= thresholds.warn_left:
        return thresholds.pinned
    return min(thresholds.pinned, SNAPSHOT_SECONDS, left.earliest / PART)


def pin_of(
    points: Sequence[Point],
    slot: Slot,
    postgres: PostgresSample,
    retained: int,
    wal_rate: float | None,
    ends: Sequence[SecondsLeft],
    thresholds: Thresholds,
) -> OpenTransaction | None:
    """Find the open transaction that prevents a slot's restart_lsn from advancing.

    Returns None if there is no such transaction, or if it started too recently to be reported. `retained` is
    in bytes. `wal_rate` is in bytes per second. `ends` are the slot's forecasts. The minimum age is lower if
    they show that little time is left.

    The candidate is the oldest writing transaction in any database, even if it has not held back much WAL
    yet. If the role cannot see the transaction's age, the minimum age applies only when little time is left,
    and is compared with the age of the retained WAL.
    """
    writer = oldest_writer(postgres)
    if writer is None or slot.lost:
        return None

    least_seconds = young_limit(nearest(ends), thresholds)
    wal_age = restart_age(points, slot, retained, wal_rate)
    if least_seconds >= thresholds.pinned:
        wal_age = max(wal_age, thresholds.pinned)  # not urgent, so the rule uses retained bytes instead
    seconds = wal_age if writer.seconds is None else min(wal_age, writer.seconds)
    return writer if seconds >= least_seconds else None


def usual_step(points: Sequence[Point]) -> float | None:
    """Return the median seconds between advances of restart_lsn, or None if it advanced less than twice."""
    known = [point for point in points if point.restart is not None]
    moved_at = [after.at for before, after in pairwise(known) if after.restart != before.restart]
    steps = [after - before for before, after in pairwise(moved_at)]
    return median(steps) if steps else None


def stalled_limit(points: Sequence[Point], stalled: float, left: SecondsLeft | None) -> float:
    """Return how many seconds an active slot's restart_lsn may be stalled before it is reported.

    restart_lsn advances in steps. Normally the limit is somewhat longer than the usual time between
    two steps.

    The limit is lower if the slot will soon be lost. It never exceeds half of `stalled + left`, where
    `stalled` is the duration of the stall so far and `left` is the estimated time until the slot is lost.
    """
    step = usual_step(points)
    earliest = left.earliest if left else None
    least = FIRST_STEP_SECONDS if step is None else STANDS_SECONDS
    if earliest is None:
        return max(least, (step or 0.0) * STEPS)

    stall_to_loss = stalled + earliest
    preferred = max((step or 0.0) * STEPS, min(least, stall_to_loss / PART))
    return min(preferred, stall_to_loss / 2)


def stalled_seconds(points: Sequence[Point], slot: Slot, retained: int, wal_rate: float | None) -> float:
    """Return the number of seconds since the slot's restart_lsn last advanced.

    If `points` show no advance, the exact time is unknown. The result is then the estimated age of the
    oldest WAL that the slot retains (see `restart_age`).
    """
    present = points[-1]
    at_other_positions = [point for point in points if point.restart not in (None, present.restart)]
    if at_other_positions:
        return present.at - next(point.at for point in points if point.restart == present.restart)
    return restart_age(points, slot, retained, wal_rate)


def left_of(
    points: Sequence[Point],
    slot: Slot | None,
    retained: int,
    ends: Sequence[SecondsLeft],
    pin: OpenTransaction | None,
    stalled: float,
    thresholds: Thresholds,
) -> SecondsLeft | None:
    """Return the time left until the slot is lost or the disk is full, or None if WAL is not piling up.

    The result is the nearest of the forecasts `ends`. WAL piles up if at least one of the following is true:

    - The slot is inactive.
    - An open transaction (`pin`) prevents the slot from releasing WAL.
    - The slot retains a lot of WAL and has been stalled for an unusually long time. `retained` is the amount
      in bytes, and `stalled` is the time in seconds.
    """
    end = nearest(ends)
    if slot is None or end is None:
        return None
    if not slot.active or (pin is not None and end.earliest is not None):
        return end

    # Under a small WAL limit, at most an eighth of that limit counts as harmless.
    harmless_bytes = thresholds.quiet_bytes
    if slot.safe_wal_bytes is not None:
        harmless_bytes = min(harmless_bytes, (retained + max(0, slot.safe_wal_bytes)) // 8)
    if retained < harmless_bytes and slot.wal_status == "reserved":
        return None
    return end if stalled >= stalled_limit(points, stalled, end) else None


def left_while_behind(ends: Sequence[SecondsLeft], share: float | None) -> SecondsLeft | None:
    """Estimate the time left for a slot that is advancing, but more slowly than WAL is written.

    `share` is the fraction of new WAL that the connector fails to consume.
    """
    end = nearest(ends)
    if end is None or share is None:
        return None
    earliest, expected = (seconds and seconds / share for seconds in (end.earliest, end.expected))
    return replace(end, earliest=earliest, expected=expected)


def other_slot(
    points: Sequence[Point], postgres: PostgresSample, ours: Slot | None, thresholds: Thresholds
) -> Slot | None:
    """Find another slot that is stalled and retains a lot of WAL.

    A slot qualifies if it retains much more WAL than this pipeline's slot. If the server has no WAL limit, an
    inactive slot that retains at least `thresholds.other_slot_bytes` also qualifies.
    """
    retaining = [slot for slot in postgres.slots if slot.restart_lsn is not None and not slot.lost]
    others = [slot for slot in retaining if ours is None or slot.name != ours.name]
    others.sort(key=lambda slot: slot.restart_lsn or 0)
    if others and _is_stalled_far_behind(points, postgres, others[0], ours, thresholds):
        return others[0]

    unread = next((slot for slot in others if not slot.active and not postgres.is_copy(slot)), None)
    if unread is None or postgres.server.settings.slot_cap_bytes is not None:
        return None
    retained = (postgres.server.wal_position or 0) - (unread.restart_lsn or 0)
    return unread if retained >= thresholds.other_slot_bytes else None


def _is_stalled_far_behind(
    points: Sequence[Point], postgres: PostgresSample, oldest: Slot, ours: Slot | None, thresholds: Thresholds
) -> bool:
    """Return whether the oldest of the other slots is stalled and retains much more WAL than ours.

    If both slots retain a similar amount, they are held back by the same cause, such as an open transaction.
    A slot is stalled if it is inactive or has not advanced for STANDS_SECONDS.
    """
    if oldest.restart_lsn is None or postgres.is_copy(oldest):
        return False

    our_start = postgres.server.wal_position  # if our slot retains nothing
    if ours is not None and ours.restart_lsn is not None and not ours.lost:
        our_start = ours.restart_lsn
    if our_start is None or our_start - oldest.restart_lsn < thresholds.quiet_bytes:
        return False

    if not oldest.active:
        return True
    at_this_position = [point for point in points if point.other_restart == oldest.restart_lsn]
    return bool(at_this_position) and points[-1].at - at_this_position[0].at >= STANDS_SECONDS
