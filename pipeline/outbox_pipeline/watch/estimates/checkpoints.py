"""When the next checkpoints start and end. Pure.

A checkpoint starts after checkpoint_timeout, or after max_wal_size / (1 + checkpoint_completion_target) bytes
of WAL (measured with a max_wal_size of 200 MB: 120-140 MB on PostgreSQL 13, 100-120 MB on 18). It spreads its
writes over the share checkpoint_completion_target of both, or ends earlier if it has little to write
(PostgreSQL docs, WAL configuration).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise

from outbox_pipeline.watch.estimates.wal_pattern import WalPattern
from outbox_pipeline.watch.past.points import Point
from outbox_pipeline.watch.sources.sample import ServerSample

MAX_FOLLOWED = 50  # after this many checkpoints, the wait for one more makes no difference
NEARLY = 0.8


def next_start(server: ServerSample, rate: float | None) -> float:
    """Return the seconds until the next checkpoint starts at this rate of WAL; 0 if it is running."""
    return end_after(0.0, server, WalPattern.of([rate or 0.0], 1.0), duration=0.0)


def end_after(seconds: float, server: ServerSample, wal: WalPattern, duration: float) -> float:
    """Return the end of the first checkpoint that ends at `seconds` or later, both counted from now.

    `duration` is how long a checkpoint takes unless much WAL makes it hurry.
    """
    settings, distance = server.settings, _distance(server)
    # The last checkpoint that has ended. Times and positions are relative to now, so these are negative.
    start, position = server.checkpoint_at - server.clock, float(server.redo_position - server.wal_position)
    past_rate = position / start if start < 0 and position < 0 else 0.0
    for _ in range(MAX_FOLLOWED):
        due = position + distance
        by_wal = due / past_rate if due < 0 and past_rate else wal.seconds_until(due)
        start = min(start + settings.checkpoint_timeout, by_wal)
        position = start * past_rate if start < 0 else wal.bytes_after(start)
        hurried = wal.seconds_until(position + distance * settings.checkpoint_completion_target)
        if (end := max(0.0, min(start + duration, hurried))) >= seconds:
            return end
    return seconds


def earliest_end_after(
    seconds: float, server: ServerSample, wal: WalPattern, duration: float | None
) -> float:
    """Return a lower bound for `end_after`. It is 0 unless checkpoints are timed and one was seen to end."""
    if duration is None:
        return 0.0
    settings = server.settings
    sooner = replace(server, settings=replace(settings, max_wal_bytes=int(settings.max_wal_bytes * NEARLY)))
    if end_after(seconds, sooner, wal, duration) != end_after(seconds, server, wal, duration):
        return 0.0  # the amount of WAL decides, so a small error shifts every later checkpoint
    longest = settings.checkpoint_timeout * settings.checkpoint_completion_target
    return end_after(seconds, server, wal, longest) - (longest - duration)


def observed_duration(points: Sequence[Point], server: ServerSample) -> float | None:
    """Return how long a checkpoint takes, judged by the last; None unless it ended between two points."""
    target = server.settings.checkpoint_completion_target
    longest = server.settings.checkpoint_timeout * target
    known = [point for point in points if point.redo is not None]
    for after, before in pairwise(reversed(known)):
        if before.redo != after.redo and after.redo == server.redo_position:
            if (before.wal or 0) - server.redo_position >= NEARLY * target * _distance(server):
                return longest  # it had to hurry
            skew = known[-1].at - server.clock
            return min(longest, max(0.0, (before.at + after.at) / 2 - skew - server.checkpoint_at))
    return None


def _distance(server: ServerSample) -> float:
    return server.settings.max_wal_bytes / (1.0 + server.settings.checkpoint_completion_target)
