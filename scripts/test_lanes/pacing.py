"""Decide when the next lane starts.

A running lane uses CPU time even while it waits: its servers wake up, and its tests poll and write at a fixed
rate. A lane that is added to busy cores therefore makes the whole run longer.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable

import psutil

WINDOW_SECONDS = 10.0  # long enough to ignore a brief lull, and for the newest lane to show in the CPU usage
BUSY_PERCENT = 85.0
ALWAYS_ALLOWED = 2 * (os.cpu_count() or 1) + 1  # so that a run also advances on a machine that is busy anyway


class Pacing:
    """Allows `minimum` lanes at any time, and one more after each window in which the cores were not busy.

    `cpu_percent` returns the usage of all cores since its previous call.
    """

    def __init__(
        self,
        minimum: int = ALWAYS_ALLOWED,
        cpu_percent: Callable[[], float] = psutil.cpu_percent,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._minimum = minimum
        self._cpu_percent = cpu_percent
        self._clock = clock
        self._window_began = clock()

    def allows(self, running: int) -> bool:
        """Return whether one more lane may start now, given the number of lanes that are running."""
        below_minimum = running < self._minimum
        if not below_minimum and self._clock() - self._window_began < WINDOW_SECONDS:
            return False
        self._window_began = self._clock()
        return self._cpu_percent() < BUSY_PERCENT or below_minimum
