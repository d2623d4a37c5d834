"""Model future WAL writes as a repeating pattern. Performs no I/O."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate, pairwise
from math import inf, sqrt
from operator import mul
from typing import Self

CORRELATION = 0.8  # a history repeats if it correlates this well with itself one period earlier
SHORTEST_OVERLAP = 9  # steps; fewer may correlate by chance


@dataclass(frozen=True, slots=True)
class WalPattern:
    """A repeating cycle of WAL writes, divided into steps of equal length.

    `totals` holds the cumulative bytes at the start of each step, followed by the total for the cycle.
    """

    totals: tuple[float, ...]
    step_seconds: float
    elapsed: float = 0.0  # seconds of the cycle that have passed

    @classmethod
    def of(cls, steps: Sequence[float], step_seconds: float, elapsed: float = 0.0) -> Self:
        """Build a repeating pattern from the WAL bytes written in each step of one cycle.

        Predictions start `elapsed` seconds into the cycle.
        """
        return cls((0.0, *accumulate(steps)), step_seconds, elapsed)

    def bytes_after(self, seconds: float) -> float:
        """Return the bytes of WAL that the pattern predicts for the next `seconds`."""
        return self._written(self.elapsed + seconds) - self._written(self.elapsed)

    def seconds_until(self, amount: float) -> float:
        """Return the seconds until `amount` more bytes are written, or infinity if the rate is zero."""
        if amount <= 0:
            return 0.0
        if self.totals[-1] <= 0:
            return inf

        cycles, rest = divmod(self._written(self.elapsed) + amount, self.totals[-1])
        step = max(0, bisect_left(self.totals, rest) - 1)
        part = (rest - self.totals[step]) / (self.totals[step + 1] - self.totals[step]) if rest else 0.0
        return (cycles * (len(self.totals) - 1) + step + part) * self.step_seconds - self.elapsed

    def _written(self, seconds: float) -> float:
        """Return the bytes written in the first `seconds` after the start of a cycle."""
        steps, part = divmod(seconds / self.step_seconds, 1)
        cycles, step = divmod(int(steps), len(self.totals) - 1)
        return (
            cycles * self.totals[-1] + self.totals[step] + part * (self.totals[step + 1] - self.totals[step])
        )


def interpolated(xs: Sequence[float], ys: Sequence[float], x: float) -> float:
    """Return the value at `x` by linear interpolation, or by extrapolation if `x` is out of range.

    `xs` must be in ascending order and have at least two elements.
    """
    right = min(max(bisect_right(xs, x), 1), len(xs) - 1)
    width = xs[right] - xs[right - 1]
    return ys[right - 1] + (x - xs[right - 1]) / width * (ys[right] - ys[right - 1]) if width else ys[right]


@lru_cache(maxsize=1)  # `outboxctl slots` repeats the same call for every slot
def period_of(steps: tuple[float, ...]) -> int | None:
    """Return the period of the series `steps`, as a number of steps.

    Returns None unless the series contains at least two full cycles. A constant series has no period.
    """
    smooth = [before + after for before, after in pairwise(steps)]  # a burst may be split between two steps
    mean = sum(smooth) / max(1, len(smooth))
    swings = [value - mean for value in smooth]

    best, period, diverged = CORRELATION, None, False
    for lag in range(1, min(len(steps) // 2, len(swings) - SHORTEST_OVERLAP) + 1):
        correlation = _correlation(swings[lag:], swings[:-lag])
        diverged = diverged or correlation < 0  # ignore the trivially high correlation at small lags
        if diverged and correlation > best:
            best, period = correlation, lag
    return period


def _correlation(first: Sequence[float], second: Sequence[float]) -> float:
    """Return the correlation (-1 to 1) of two mean-centered series, or 0 if either is all zeros."""
    scale = sqrt(sum(map(mul, first, first)) * sum(map(mul, second, second)))
    return float(sum(map(mul, first, second)) / scale) if scale else 0.0
