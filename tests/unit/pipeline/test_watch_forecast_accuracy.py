"""The forecast of a slot's invalidation against a model of PostgreSQL's WAL and checkpoints.

A slot stops at a random moment. From then on its forecast is compared with the time that was really left.
`earliest` must never be late. Both times must be close, unless the limit is passed at about the end of a
checkpoint: then chance decides between that checkpoint and the next, and the range has to cover both.
"""

from __future__ import annotations

import random
from bisect import bisect_left, bisect_right
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from itertools import accumulate

import pytest

from outbox_pipeline.watch.estimates.forecast import forecasts
from outbox_pipeline.watch.past.history import BUCKET_SECONDS, DAY_SECONDS, KEPT_SECONDS, Bucket
from outbox_pipeline.watch.past.points import Point
from support.run_length import sized
from support.watch_samples import HEALTHY, MIB, SLOT, with_server, with_settings

SEED = 20261130
STEP = 10  # seconds between two samples
HOUR = 3600
MAX_WAL_BYTES = 16_384 * MIB
# MB per second at each time, and for how long the watch has run when the slot stops.
LOADS: dict[str, tuple[Callable[[int], float], int]] = {
    "steady": (lambda second: 1, HOUR),
    "burst each minute": (lambda second: 8 if second % 60 < 10 else 0.2, HOUR),
    "burst each 10 minutes": (lambda second: 25 if second % 600 < 30 else 0.2, HOUR),
    "the same for a day": (lambda second: 25 if second % 600 < 30 else 0.2, DAY_SECONDS),
    "nightly batch": (lambda second: 20 if 2 <= second % DAY_SECONDS / HOUR < 3.5 else 0.5, DAY_SECONDS),
}


@cache
def _wal(load: str) -> list[int]:
    noise, (rate, _) = random.Random(SEED), LOADS[load]
    seconds = range(0, 3 * DAY_SECONDS, STEP)
    return [0, *accumulate(round(rate(second) * noise.gauss(1, 0.03) * STEP * MIB) for second in seconds)]


@dataclass(frozen=True, slots=True)
class SimulatedServer:
    """The WAL position at each step, and the steps at which checkpoints start and end."""

    wal: list[int]
    timeout: int
    starts: list[int]
    ends: list[int]

    def checkpoint(self, step: int) -> int:
        return self.starts[bisect_right(self.ends, step) - 1]

    def lost_at(self, limit: float, shift: int = 0) -> int:
        return self.ends[bisect_left(self.ends, bisect_left(self.wal, limit) + shift)]

    def is_close_call(self, step: int, limit: int) -> bool:
        """Tell whether 5 % more or less WAL, or half a minute, moves the end by more than a fifth."""
        margin = 0.05 * max(0, limit - self.wal[step])
        spread = self.lost_at(limit + margin, 3) - self.lost_at(limit - margin, -3)
        return spread > 0.2 * (self.lost_at(limit) - step)

    def forecast(self, step: int, limit: int, watched: int) -> tuple[float, float]:
        wal, width = self.wal, BUCKET_SECONDS // STEP
        seen = range(step - int(KEPT_SECONDS) // STEP, step + 1)
        points = [Point(at * STEP, wal=wal[at], redo=wal[self.checkpoint(at)]) for at in seen]
        spans = [
            (at, min(step, at + width))
            for at in range((step - watched // STEP) // width * width, step, width)
        ]
        buckets = [
            Bucket(start // width, (end - start) * STEP, wal[end] - wal[start]) for start, end in spans
        ]
        sample = with_server(
            with_settings(HEALTHY, checkpoint_timeout=self.timeout, max_wal_bytes=MAX_WAL_BYTES),
            clock=step * STEP,
            wal_position=wal[step],
            redo_position=wal[self.checkpoint(step)],
            checkpoint_at=self.checkpoint(step) * STEP,
        )
        (left,) = forecasts(buckets, points, sample, replace(SLOT, safe_wal_bytes=limit - wal[step]))
        return left.earliest or 0.0, left.expected or 0.0


def _server(load: str, timeout: int) -> SimulatedServer:
    wal, distance, start = _wal(load), MAX_WAL_BYTES / 1.9, 7
    starts, ends = [], []
    while start < len(wal):
        starts.append(start)
        ends.append(min(start + int(0.9 * timeout / STEP), bisect_left(wal, wal[start] + 0.9 * distance)))
        start = min(start + timeout // STEP, bisect_left(wal, wal[start] + distance))
    return SimulatedServer(wal, timeout, starts, ends)


@pytest.mark.parametrize("timeout", [30, 300, 1800])
@pytest.mark.parametrize("load", LOADS)
@pytest.mark.slow
def test_invalidation_forecast_is_accurate_and_its_earliest_time_is_never_late(
    load: str, timeout: int
) -> None:
    server, chance, watched = _server(load, timeout), random.Random(SEED), LOADS[load][1]
    earliest, at_middle, expected = [], [], []
    # The hardest case: during the batch, checkpoints are triggered by WAL instead of by time.
    for _ in range(sized(60 if (load, timeout) == ("nightly batch", 1800) else 8, 100)):
        stopped = chance.randrange(DAY_SECONDS + HOUR, 2 * DAY_SECONDS + HOUR) // STEP
        limit = server.wal[stopped] + chance.randrange(2000, 30_000) * MIB
        lost = server.lost_at(limit)
        for share in (0, 0.25, 0.5, 0.7, 0.9):
            step = stopped + int(share * (lost - stopped))
            first, probable = (
                seconds / ((lost - step) * STEP) for seconds in server.forecast(step, limit, watched)
            )
            earliest.append(first)
            if share >= 0.5 and not server.is_close_call(step, limit):
                at_middle += [first] if share == 0.5 else []
                expected.append(probable)
    print(
        f"{load}, checkpoints of {timeout} s: earliest at most {max(earliest):.2f} of the time left; in "
        f"{len(expected)} of {len(earliest) * 3 // 5} forecasts that are no close call: at the middle at "
        f"least {min(at_middle):.2f}, expected {min(expected):.2f} to {max(expected):.2f}"
    )
    assert max(earliest) <= 1
    assert min(at_middle) >= 0.5
    assert 0.75 <= min(expected) <= max(expected) <= 1.25
