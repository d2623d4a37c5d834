"""Run a periodic job, such as outbox maintenance. A failed job does not stop the watch."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from outbox_pipeline.errors import OutboxError

FIRST_SECONDS = 60.0  # a watch that ends within this time runs no job


@dataclass(slots=True)
class ScheduledRuns:
    """Success and failure counters for a periodic job.

    One thread updates them without a lock, so a reader may see a partial update.
    """

    done: int = 0
    failed: int = 0
    failed_in_a_row: int = 0  # since the last success
    last_done_at: float | None = None  # epoch seconds


def repeat(
    job: Callable[[], object],
    name: str,
    *,
    every_seconds: float,
    stopped: Callable[[], bool],
    wait: Callable[[float], object],
    clock: Callable[[], float],
    report: Callable[[str], None],
    runs: ScheduledRuns,
) -> None:
    """Run `job` every `every_seconds` until `stopped()` is true.

    The first run starts after at most FIRST_SECONDS. The job's result is passed to `report` unless it is
    empty. A failure is reported and counted in `runs`, and the job runs again when it is next due. `wait`
    should return early when a stop is requested.
    """
    wait(min(every_seconds, FIRST_SECONDS))
    while not stopped():
        try:
            said = str(job())
        except Exception as error:  # the watch must survive any failure of the job
            runs.failed += 1
            runs.failed_in_a_row += 1
            kind = "" if isinstance(error, OutboxError) else f"{type(error).__name__}: "
            report(f"{name} failed: {kind}{' '.join(str(error).split())}")
        else:
            runs.done += 1
            runs.failed_in_a_row = 0
            runs.last_done_at = clock()
            if said:
                report(f"{name}: {said}")
        wait(every_seconds)
