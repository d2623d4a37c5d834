"""Forecast when the next checkpoints start and end. Performs no I/O.

A checkpoint starts when one of two limits is reached (PostgreSQL docs, WAL configuration):

- The time limit is checkpoint_timeout.
- The WAL limit is max_wal_size / (1 + checkpoint_completion_target). With a max_wal_size of 200 MB, we
  measured 120-140 MB between checkpoints on PostgreSQL 13, and 100-120 MB on PostgreSQL 18.

A checkpoint spreads out its writes. With a checkpoint_completion_target of 0.9, it aims to finish when 90% of
either limit has been used. It finishes earlier if it has little to write.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise

from outbox_pipeline.watch.estimates.wal_pattern import WalPattern, interpolated
from outbox_pipeline.watch.past.points import Point
from outbox_pipeline.watch.sources.sample import ServerSample

MAX_FOLLOWED = 50  # after this many checkpoints, the wait for one more makes no difference
# A checkpoint is treated as WAL-driven if this fraction of its WAL allowance was written while it ran.
NEARLY = 0.8
DISTANCE_ERROR = 0.02  # the share by which the WAL between two checkpoints may differ from the forecast
ROUNDING_BYTES = 32 * 1024 * 1024  # PostgreSQL counts that WAL in whole segments, usually of 16 MB


def next_start(server: ServerSample, rate: float | None) -> float:
    """Return the seconds until the next checkpoint starts, or 0 if it should have started already.

    `rate` is the WAL write rate in bytes per second.
    """
    return end_after(0.0, server, WalPattern.of([rate or 0.0], 1.0), duration=0.0)


def end_after(
    seconds: float, server: ServerSample, wal: WalPattern, duration: float, points: Sequence[Point] = ()
) -> float:
    """Return the time until the next checkpoint ends, ignoring checkpoints that end within `seconds`.

    For example, if checkpoints will end in 30 s and in 100 s, then `seconds=50` gives 100 (seconds).

    If none of the next MAX_FOLLOWED checkpoints ends that late, the result is `seconds` itself.

    `duration` is how many seconds a checkpoint takes. `points` are earlier samples. They are optional, and
    improve the estimate of when a running checkpoint started.
    """
    ends = _ends(server, wal, points, duration, _distance(server))
    return next((end for end in ends if end >= seconds), seconds)


def earliest_end_after(
    seconds: float, server: ServerSample, wal: WalPattern, duration: float | None, points: Sequence[Point]
) -> float:
    """Estimate how soon a PostgreSQL checkpoint could end, in seconds from now.

    Checkpoints that are certain to end within the next `seconds` seconds are ignored. For example,
    suppose that one checkpoint will end in 20-40 s and the next in 90-130 s:

    - With `seconds=30`, the first checkpoint counts, because it may end after 30 s. The result is 20.
    - With `seconds=50`, the first checkpoint is ignored. The result is 90.

    `duration` is how long a checkpoint normally takes. If `duration` is None, the result is 0.
    """
    if duration is None:
        return 0.0

    longest_duration = server.settings.checkpoint_timeout * server.settings.checkpoint_completion_target
    distance = _distance(server)
    error_bytes = min(distance, DISTANCE_ERROR * distance + ROUNDING_BYTES)

    soonest = _ends(server, wal, points, duration, distance - error_bytes)
    latest = _ends(server, wal, points, longest_duration, distance + error_bytes)
    return next((soon for soon, late in zip(soonest, latest, strict=True) if late >= seconds), 0.0)


def _ends(
    server: ServerSample, wal: WalPattern, points: Sequence[Point], duration: float, distance: float
) -> Iterator[float]:
    """Yield the seconds until each of the next MAX_FOLLOWED checkpoints ends, or 0 if it is overdue.

    `duration` is how many seconds a checkpoint takes, unless the WAL grows so fast that it has to end sooner.
    `distance` is the number of WAL bytes that triggers a checkpoint.
    """
    settings = server.settings
    # Times and WAL positions are relative to the present, so negative ones are in the past.
    if not (since_checkpoint := _since_checkpoint(server, points)):
        return
    times, positions = zip(*since_checkpoint, strict=True)
    start, position = times[0], positions[0]

    for _ in range(MAX_FOLLOWED):
        due_position = position + distance
        start_by_wal = (
            interpolated(positions, times, due_position)
            if due_position < 0
            else wal.seconds_until(due_position)
        )
        start = min(start + settings.checkpoint_timeout, start_by_wal)
        position = interpolated(times, positions, start) if start < 0 else wal.bytes_after(start)
        end_by_wal = wal.seconds_until(position + distance * settings.checkpoint_completion_target)
        yield max(0.0, min(start + duration, end_by_wal))


def _since_checkpoint(server: ServerSample, points: Sequence[Point]) -> list[tuple[float, float]]:
    """Return how the WAL position has grown since the last completed checkpoint began.

    The result is a list of (seconds, bytes) pairs, relative to the present. For example, (-60, -1000) means
    that a minute ago the WAL position was 1,000 bytes lower than it is now. It is empty if the checkpoint is
    unknown, and forecasts then allow no time for one.
    """
    if server.checkpoint_at is None or server.redo_position is None or server.wal_position is None:
        return []

    start, redo = server.checkpoint_at - server.clock, server.redo_position - server.wal_position
    seen = ((p.at - points[-1].at, p.wal - server.wal_position) for p in points if p.wal is not None)
    return [(start, redo), *((at, wal) for at, wal in seen if start < at < 0 and redo <= wal <= 0), (0, 0)]


def observed_duration(points: Sequence[Point], server: ServerSample) -> float | None:
    """Estimate how long the most recent checkpoint took, in seconds.

    Returns None unless that checkpoint ended between two of the samples in `points`.
    """
    if server.checkpoint_at is None or server.redo_position is None:
        return None

    target = server.settings.checkpoint_completion_target
    longest = server.settings.checkpoint_timeout * target

    known = [point for point in points if point.redo is not None]
    for after, before in pairwise(reversed(known)):
        if before.redo != after.redo and after.redo == server.redo_position:
            if (before.wal or 0) - server.redo_position >= NEARLY * target * _distance(server):
                return longest  # WAL volume sped this checkpoint up, so its duration is not typical
            skew = known[-1].at - server.clock  # our clock minus the server's
            # The checkpoint is taken to have ended midway between the two samples.
            return min(longest, max(0.0, (before.at + after.at) / 2 - skew - server.checkpoint_at))
    return None


def _distance(server: ServerSample) -> float:
    """Return the bytes of WAL after which PostgreSQL starts the next checkpoint."""
    return server.settings.max_wal_bytes / (1.0 + server.settings.checkpoint_completion_target)
