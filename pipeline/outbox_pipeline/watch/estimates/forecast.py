"""Forecast the time until a slot is invalidated and until the disk is full.

Both happen after a known amount of WAL has been written, so the forecast depends on the future write rate.
Each forecast has two values: `expected` is the likely case, and `earliest` is the worst case.

`expected` relies on a pattern in past WAL writes, if the samples show one:

1. Bursts that have repeated in the last half hour, such as full-page writes after each checkpoint.
2. Otherwise, yesterday's load at the same time of day, such as a quiet night or a batch job.

Without a pattern, `expected` uses the current rate or the half-hour average, whichever is higher. A pattern
is also ignored if the current rate is far above all earlier rates.

`earliest` is `expected` minus a safety margin, as long as the writes follow the pattern. When they do not,
`earliest` assumes that WAL will be written as fast as in the busiest period observed.

When `safe_wal_size` reaches zero, the slot survives until the next checkpoint ends (measured on PostgreSQL 13
to 18). The forecast therefore takes checkpoints into account.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import inf

from outbox_pipeline.servers.postgres.catalog import Slot
from outbox_pipeline.watch.estimates import checkpoints
from outbox_pipeline.watch.estimates.wal_pattern import WalPattern, interpolated, period_of
from outbox_pipeline.watch.past.history import (
    BUCKET_SECONDS,
    BUCKETS,
    COARSE_SECONDS,
    DAY_SECONDS,
    KEPT_SECONDS,
    Bucket,
)
from outbox_pipeline.watch.past.points import Point
from outbox_pipeline.watch.sources.sample import PostgresSample, Sample, ServerSample
from outbox_pipeline.watch.verdict import End, SecondsLeft

RECENT_SECONDS = 120.0
LATELY_SECONDS = 60.0  # a shorter history shows no pattern
SURGE = 1.5  # a present rate this many times above every past rate replaces the forecast
SIMILAR = 1.25  # the last half hour and the same time yesterday may differ by this factor
# Safety factors for `earliest`, applied to the remaining bytes and to the predicted time.
BYTES_MARGIN = 0.96
TIME_MARGIN = 0.75
DISK_MARGIN = 0.85  # for files that no query shows, and tables that grow unevenly
MOST_DATA_PER_WAL_BYTE = 4.0  # faster growth comes from a temporary file or a copy, and will not last
HORIZON_DAYS = 400  # forecasts beyond this are not reported


@dataclass(frozen=True, slots=True)
class Rates:
    """Measurements of how fast the server writes WAL.

    `buckets` covers the last day in five-minute intervals. `lately` covers the last half hour in
    ten-second intervals. `recent` is the current rate, in bytes per second.
    """

    buckets: tuple[Bucket, ...]  # oldest first, excluding buckets with too little data
    recent: float | None  # bytes per second over the last two minutes
    seconds: float  # how much history this is computed from
    lately: tuple[float, ...] = ()  # bytes in each COARSE_SECONDS of the last half hour, oldest first
    recent_seconds: float | None = None  # the time over which `recent` was measured

    @property
    def rate(self) -> float | None:
        """The WAL rate to assume when there is less than a day of history, in bytes per second."""
        if self.recent is None or not self.lately:
            return self.recent
        return max(self.recent, sum(self.lately) / (len(self.lately) * COARSE_SECONDS))

    @property
    def rate_seconds(self) -> float | None:
        """The time over which `rate` was measured."""
        return self.recent_seconds if self.rate == self.recent else len(self.lately) * COARSE_SECONDS

    @property
    def whole_day(self) -> bool:
        """Whether the measurements cover at least 90% of a day, which is enough to show a daily pattern."""
        return self.seconds >= 0.9 * DAY_SECONDS


def rates_of(buckets: Sequence[Bucket], points: Sequence[Point]) -> Rates:
    """Compute how fast PostgreSQL writes WAL, both now and in the past."""
    known = [p for p in points if p.wal is not None]
    recent_rate = seconds = None
    if len(known) > 1:
        window = [p for p in known if known[-1].at - p.at <= RECENT_SECONDS]
        first = window[0] if len(window) > 1 else known[-2]
        seconds = known[-1].at - first.at
        if seconds > 0 and known[-1].wal is not None and first.wal is not None:
            recent_rate = max(0.0, (known[-1].wal - first.wal) / seconds)
        if seconds < LATELY_SECONDS:
            recent_rate, seconds = _over_longer_time(buckets, seconds) or (recent_rate, seconds)

    watched = tuple(b for b in buckets if b.seconds >= BUCKET_SECONDS / 10)
    seconds_watched = sum(b.seconds for b in buckets)
    return Rates(watched, recent_rate, seconds_watched, _lately(known), recent_seconds=seconds)


def _over_longer_time(buckets: Sequence[Bucket], sampled_seconds: float) -> tuple[float, float] | None:
    """Return the WAL rate over a longer period than the samples cover, and that period in seconds.

    Returns None if the buckets do not cover a significantly longer period.

    This rate is needed for runs from cron, whose samples are so close together that a burst would distort it.
    """
    written = seconds = 0.0
    for bucket in reversed(buckets):
        written, seconds = written + bucket.bytes, seconds + bucket.seconds
        if seconds >= RECENT_SECONDS:
            break
    return (written / seconds, seconds) if seconds >= sampled_seconds + LATELY_SECONDS else None


def _lately(known: Sequence[Point]) -> tuple[float, ...]:
    """Return how many bytes of WAL were written in each 10-second interval of the last half hour.

    `known` are the points that have a WAL position. The result is empty if they span less than a minute.
    """
    if not known or known[-1].at - known[0].at < LATELY_SECONDS:
        return ()

    end = known[-1].at
    known = [*(p for p in known[:-1] if p.at < end), known[-1]]  # a clock may have been set back
    count = int(min(end - known[0].at, KEPT_SECONDS) // COARSE_SECONDS)

    times, positions = [point.at for point in known], [point.wal or 0 for point in known]
    wal_at_boundaries = [
        interpolated(times, positions, end - n * COARSE_SECONDS) for n in range(count, -1, -1)
    ]
    return tuple(max(0.0, after - before) for before, after in pairwise(wal_at_boundaries))


def _profile(buckets: Sequence[Bucket]) -> list[float]:
    """Return the WAL bytes per five-minute interval, from the first bucket to the last.

    Intervals without data are filled with the mean.
    """
    rates = {b.number: b.bytes / b.seconds * BUCKET_SECONDS for b in buckets}
    mean = sum(rates.values()) / len(rates)
    return [rates.get(number, mean) for number in range(buckets[0].number, buckets[-1].number + 1)]


def _bursts(rates: Rates) -> WalPattern | None:
    """Detect a repeating pattern in the last half hour of WAL writes.

    Returns None if there is no pattern, or if much more WAL is now being written than the pattern predicts.
    """
    period = period_of(rates.lately)
    if period is None:
        return None

    # Compare the newest intervals with the same ones a period earlier, widened by one at each end.
    recent_steps = min(period, int(RECENT_SECONDS // COARSE_SECONDS))
    if sum(rates.lately[-recent_steps:]) > SURGE * sum(rates.lately[: 1 - period][-recent_steps - 2 :]):
        return None

    # Each step of the pattern is the mean of that step in all whole cycles.
    cycles = len(rates.lately) // period
    whole_cycles = rates.lately[-cycles * period :]
    return WalPattern.of([sum(whole_cycles[step::period]) / cycles for step in range(period)], COARSE_SECONDS)


def _day(rates: Rates) -> list[float]:
    """Return the WAL bytes per five-minute interval of a day, starting at midnight UTC.

    Intervals without data are filled with the mean.
    """
    # The current interval also has a bucket from yesterday. Sorting lets the more complete bucket win.
    watched = sorted(rates.buckets, key=lambda bucket: bucket.seconds)
    known = {b.number % BUCKETS: b.bytes / b.seconds * BUCKET_SECONDS for b in watched}
    mean = sum(known.values()) / len(known)
    return [known.get(number, mean) for number in range(BUCKETS)]


def _pattern(rates: Rates, now: float, headroom: float) -> tuple[WalPattern, bool]:
    """Choose a model to predict WAL writes: recent bursts, yesterday's load, or a constant rate.

    `now` is in epoch seconds, and gives the time of day. `headroom` is the number of WAL bytes that the
    forecast must cover. Returns the model, and a flag that is True if the server's current writes match the
    model. The flag is always False for a constant rate.
    """
    bursts = _bursts(rates)
    if not rates.whole_day:
        return (bursts, True) if bursts else (WalPattern.of([rates.rate or 0.0], 1.0), False)

    profile, recent = _day(rates), rates.recent or 0.0
    day = WalPattern.of(profile, BUCKET_SECONDS, now % DAY_SECONDS)
    if bursts is not None:
        # The bursts are used if yesterday's load predicts about as much WAL. If it predicts less, they are
        # used only if they would use up the headroom within half an hour.
        seconds = bursts.seconds_until(headroom) + KEPT_SECONDS
        ratio = day.bytes_after(seconds) / bursts.bytes_after(seconds)
        if ratio <= SIMILAR and (ratio >= 1 / SIMILAR or seconds <= 2 * KEPT_SECONDS):
            return bursts, True
    elif recent * BUCKET_SECONDS > SURGE * max(profile):
        return WalPattern.of([recent], 1.0), False

    as_yesterday = recent * KEPT_SECONDS <= SURGE * day.bytes_after(KEPT_SECONDS)
    # Five-minute means hide short bursts. That matters only if little is left and the load is uneven.
    even = max(rates.lately, default=0.0) * len(rates.lately) <= SURGE * sum(rates.lately)
    return day, as_yesterday and (even or headroom > sum(rates.lately))


def expected_seconds(rates: Rates, now: float, headroom: float) -> float | None:
    """Return the expected number of seconds until `headroom` more bytes of WAL have been written.

    `now` is in epoch seconds. Returns None if no estimate is possible, or if it exceeds HORIZON_DAYS.
    """
    seconds = _pattern(rates, now, headroom)[0].seconds_until(headroom)
    return seconds if seconds <= HORIZON_DAYS * DAY_SECONDS else None


def earliest_seconds(rates: Rates, now: float, headroom: float) -> float | None:
    """Estimate in how many seconds, at the earliest, `headroom` more bytes of WAL will be written.

    `now` is in epoch seconds. Returns None if no estimate is possible, or if it exceeds HORIZON_DAYS.
    """
    if headroom <= 0:
        return 0.0

    pattern, follows_pattern = _pattern(rates, now, headroom)
    reduced_headroom = headroom * BYTES_MARGIN
    seconds = pattern.seconds_until(headroom)

    # In the worst case, WAL is written as fast as in the busiest period observed.
    if rates.buckets:
        seconds = min(seconds, _fewest_intervals(_profile(rates.buckets), reduced_headroom) * BUCKET_SECONDS)
    if not rates.whole_day or headroom <= sum(rates.lately):
        seconds = min(seconds, _fewest_intervals(rates.lately, reduced_headroom) * COARSE_SECONDS)

    # While the writes follow the pattern, its own prediction with a safety margin is used, but never less
    # than TIME_MARGIN of the worst case.
    if follows_pattern:
        early = pattern.seconds_until(reduced_headroom)
        seconds = max(seconds * TIME_MARGIN, min(early * TIME_MARGIN, early - pattern.step_seconds))
    return seconds if seconds <= HORIZON_DAYS * DAY_SECONDS else None


def _fewest_intervals(profile: Sequence[float], headroom: float) -> float:
    """Return the shortest time, in intervals, that writing `headroom` bytes of WAL could take.

    `profile` lists the bytes written in each interval, and is assumed to repeat. Writing may start at
    any interval. For example, with the profile [1, 5, 5, 1], writing 10 bytes takes at least 2
    intervals. The result can be fractional, and is infinite if the profile has no writes.
    """
    cycle_bytes = sum(profile)
    if cycle_bytes <= 0:
        return inf

    whole_cycles = int(headroom // cycle_bytes)
    rest_bytes = headroom - whole_cycles * cycle_bytes

    # Slide a window [start, end) around the cycle, to find the shortest one that holds the remaining bytes.
    count = len(profile)
    shortest = float(count) if rest_bytes else 0.0
    end, written = 0, 0.0
    for start in range(count):
        while written < rest_bytes and end - start < count:
            written += profile[end % count]
            end += 1
        if written >= rest_bytes and end > start:
            last = profile[(end - 1) % count]
            excess = (written - rest_bytes) / last if last else 0.0  # unneeded part of the last interval
            shortest = min(shortest, end - start - min(1.0, excess))
        written -= profile[start % count] if end > start else 0.0
        end = max(end, start + 1)
    return whole_cycles * count + shortest


def forecasts(
    buckets: Sequence[Bucket], points: Sequence[Point], sample: Sample, slot: Slot
) -> tuple[SecondsLeft, ...]:
    """Estimate the time left until the slot is invalidated, and until the disk is full.

    The estimates assume that the slot does not advance from now on. There is one estimate for each limit that
    applies: max_slot_wal_keep_size, idle_replication_slot_timeout, and the free disk space if it is known.
    The result is empty for a slot that is lost, has reserved no WAL, or is a standby's copy.
    """
    if not isinstance(sample.postgres, PostgresSample) or slot.lost or slot.wal_status is None:
        return ()
    server = sample.postgres.server
    if sample.postgres.is_copy(slot):
        return ()

    rates = rates_of(buckets, points)
    ends = []
    if server.settings.slot_cap_bytes is not None and slot.safe_wal_bytes is not None:
        ends.append(_invalidation(rates, points, server, slot.safe_wal_bytes))
    if (idle := _idle_timeout(server, slot, rates)) is not None:
        ends.append(idle)
    if sample.disk.free_bytes is not None:
        headroom = wal_room(points, sample.postgres, sample.disk.free_bytes)
        ends.append(
            SecondsLeft(
                end=End.DISK,
                earliest=earliest_seconds(rates, server.clock, headroom * DISK_MARGIN),
                expected=expected_seconds(rates, server.clock, headroom),
                history_seconds=rates.seconds,
                used_seconds=_used_seconds(rates),
            )
        )
    return tuple(ends)


def _invalidation(
    rates: Rates, points: Sequence[Point], server: ServerSample, safe_bytes: int
) -> SecondsLeft:
    """Forecast when the slot will be invalidated for exceeding max_slot_wal_keep_size.

    The slot exceeds the limit after `safe_bytes` more of WAL. PostgreSQL invalidates it when the next
    checkpoint ends. Until the samples show how long checkpoints take, a checkpoint is assumed to end as soon
    as it has started. Manual CHECKPOINT commands and server restarts are not taken into account. A standby
    invalidates slots at a restartpoint, and the timing of restartpoints depends on the primary. On a standby,
    `earliest` therefore includes no such delay.
    """
    pattern, follows_pattern = _pattern(rates, server.clock, float(safe_bytes))
    duration = checkpoints.observed_duration(points, server)
    earliest = earliest_seconds(rates, server.clock, float(safe_bytes))
    expected = expected_seconds(rates, server.clock, float(safe_bytes))

    # So far, both are the seconds until the limit is exceeded. Add the wait for a checkpoint.
    if earliest is not None and rates.recent and not server.in_recovery:
        limit_passed = (
            pattern.seconds_until(safe_bytes * BYTES_MARGIN) - COARSE_SECONDS if follows_pattern else earliest
        )
        checkpoint_end = checkpoints.earliest_end_after(
            limit_passed - COARSE_SECONDS, server, pattern, duration, points
        )
        checkpoint_start = checkpoints.end_after(0.0, server, pattern, 0.0, points)
        earliest = max(
            earliest,
            checkpoint_start * BYTES_MARGIN,
            min(checkpoint_end * TIME_MARGIN, checkpoint_end - COARSE_SECONDS),
        )
    if expected is not None:
        expected = checkpoints.end_after(expected, server, pattern, duration or 0.0, points)
        earliest = earliest and min(earliest, expected)  # None and 0 stay as they are
    return SecondsLeft(End.INVALIDATION, earliest, expected, rates.seconds, _used_seconds(rates))


def _used_seconds(rates: Rates) -> float | None:
    """Return how many seconds of history `_pattern` uses, or None if it may use the entire history."""
    if rates.whole_day:
        return None
    return len(rates.lately) * COARSE_SECONDS if _bursts(rates) else rates.rate_seconds


def _idle_timeout(server: ServerSample, slot: Slot, rates: Rates) -> SecondsLeft | None:
    """Forecast when idle_replication_slot_timeout will invalidate an inactive slot.

    The setting exists from PostgreSQL 18 on and is off by default. Returns None if it does not apply.
    """
    timeout = server.settings.idle_slot_timeout
    if timeout <= 0 or slot.active or slot.synced or slot.inactive_seconds is None:
        return None
    until_timeout = max(0.0, timeout - slot.inactive_seconds)
    expected = checkpoints.end_after(until_timeout, server, WalPattern.of([rates.recent or 0.0], 1.0), 0.0)
    return SecondsLeft(End.INVALIDATION, until_timeout, expected, rates.seconds, by_timeout=True)


def wal_room(points: Sequence[Point], postgres: PostgresSample, free_bytes: int) -> float:
    """Return how many more bytes of WAL can be written before the disk is full.

    Tables are assumed to keep growing in proportion to the WAL, at the ratio observed in `points`. New WAL
    first reuses recycled segments, but tables cannot use that space. One segment is subtracted from the free
    space, because WAL is allocated in whole segments.
    """
    wal_dir_bytes = postgres.server.wal_dir_bytes or 0
    recyclable = max(0, wal_dir_bytes - postgres.needed_wal_bytes)
    data_per_wal_byte = _data_per_wal_byte(points)
    room = max(0, free_bytes + recyclable - postgres.server.settings.segment_bytes) / (1 + data_per_wal_byte)
    return min(room, free_bytes / data_per_wal_byte) if data_per_wal_byte else room


def _data_per_wal_byte(points: Sequence[Point]) -> float:
    """Return how much the data on disk has grown per byte of WAL, or 0 if that is unknown."""
    known = [(p.wal, p.data_bytes) for p in points if p.wal is not None and p.data_bytes is not None]
    if len(known) < 2:
        return 0.0
    # Measure from the smallest size, so that a dropped table does not mask the growth of the others.
    wal_before, data_before = min(known, key=lambda sizes: sizes[1])
    wal_now, data_now = known[-1]
    if wal_now <= wal_before:
        return 0.0
    return min(MOST_DATA_PER_WAL_BYTE, (data_now - data_before) / (wal_now - wal_before))
