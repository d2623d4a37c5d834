"""The state that the long-running watch keeps between samples. Only one thread takes samples."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace

from outbox_pipeline.watch.assessment.assess import Assessment
from outbox_pipeline.watch.verdict import Verdict

CHANGES_KEPT = 50


@dataclass(frozen=True, slots=True)
class VerdictChange:
    """A new verdict or severity, and when it was reached (epoch seconds)."""

    at: float
    verdict: Verdict


@dataclass(frozen=True, slots=True)
class WatchCounts:
    """Activity counters of a running `outboxctl watch` process."""

    pipeline: str = ""
    samples: int = 0
    sample_seconds: float = 0.0
    changes: int = 0
    ticks: int = 0
    failed_ticks: int = 0
    restarts: int = 0
    refused_restarts: int = 0
    maintenance_runs: int = 0
    maintenance_failures: int = 0
    maintenance_failures_in_a_row: int = 0
    last_maintenance_at: float | None = None  # epoch seconds


class AssessmentLog:
    """Holds the latest assessment, the recent verdict changes and the activity counters.

    Only one thread may call `step`. Reading is safe from any thread.
    """

    def __init__(self, assess: Callable[[], Assessment], clock: Callable[[], float] = time.monotonic) -> None:
        self._assess, self._clock = assess, clock
        self._lock = threading.Lock()
        self._answer: Assessment | None = None
        self._answered_at = float("-inf")
        self._counts = WatchCounts()
        self._changes: deque[VerdictChange] = deque(maxlen=CHANGES_KEPT)

    def step(self) -> Assessment:
        """Take one sample and assess it."""
        began = self._clock()
        answer = self._assess()
        ended = self._clock()
        with self._lock:
            changed = self._answer is None or self._answer.verdict.key != answer.verdict.key
            if changed or self._changes[-1].verdict.severity is not answer.verdict.severity:
                self._changes.append(VerdictChange(answer.facts.sample.at, answer.verdict))
            self._answer, self._answered_at = answer, ended
            self._counts = replace(
                self._counts,
                samples=self._counts.samples + 1,
                sample_seconds=ended - began,
                changes=self._counts.changes + changed,
            )
        return answer

    @property
    def answer(self) -> Assessment | None:
        """The last assessment; None before the first sample."""
        with self._lock:
            return self._answer

    @property
    def changes(self) -> tuple[VerdictChange, ...]:
        """The last changes of verdict or severity, oldest first."""
        with self._lock:
            return tuple(self._changes)

    @property
    def counts(self) -> WatchCounts:
        """The counts of what `outboxctl watch` has done, such as samples taken and restarts."""
        with self._lock:
            return self._counts

    def age(self) -> float:
        """Return the age of the last assessment in seconds; infinite before the first."""
        with self._lock:
            return self._clock() - self._answered_at
