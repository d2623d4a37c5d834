"""Shorten the sampling interval as the pipeline gets closer to losing events."""

from __future__ import annotations

from collections.abc import Sequence

from outbox_pipeline.watch.verdict import SecondsLeft

LOOKS = 20.0  # take at least this many samples in the time that is left
SHORTEST_SECONDS = 0.5  # never sample more often than this


def next_pause(interval_seconds: float, reserve: Sequence[SecondsLeft]) -> float:
    """Return the number of seconds to wait before the next sample.

    `reserve` forecasts how soon the replication slot would be lost, or the disk would be full, if the
    connector stopped now. When little time is left, the pause is shortened, but not below SHORTEST_SECONDS.
    """
    soonest = min((end.earliest for end in reserve if end.earliest is not None), default=None)
    if soonest is None:
        return interval_seconds
    return min(interval_seconds, max(SHORTEST_SECONDS, soonest / LOOKS))
