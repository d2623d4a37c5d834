"""What the watch does beside watching, on a schedule."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from outbox_connectors.errors import Failed
from outbox_pipeline.watch.run.live import FIRST_SECONDS, ScheduledRuns, repeat


def done(
    *outcomes: Callable[[], object], every_seconds: float = 3600.0
) -> tuple[ScheduledRuns, list[str], list[float]]:
    """Let each outcome happen at one time, then stop."""
    said: list[str] = []
    waits: list[float] = []
    runs, left = ScheduledRuns(), list(outcomes)
    repeat(
        lambda: left.pop(0)(),
        "maintenance",
        every_seconds=every_seconds,
        stopped=lambda: not left,
        wait=waits.append,
        clock=lambda: 1000.0,
        report=said.append,
        runs=runs,
    )
    return runs, said, waits


def _refuse() -> object:
    raise Failed("no right", where="table outbox", remedy="grant it")


def _break() -> object:
    raise ZeroDivisionError("a bug\nof ours")


def test_watch_runs_outbox_maintenance_soon_after_startup_and_then_on_schedule() -> None:
    runs, said, waits = done(lambda: "3 rows", lambda: "")
    assert (runs.done, runs.failed, runs.last_done_at) == (2, 0, 1000.0)
    assert said == ["maintenance: 3 rows"]
    assert waits == [FIRST_SECONDS, 3600.0, 3600.0]


def test_watch_waits_at_most_one_interval_before_its_first_maintenance_run() -> None:
    assert done(lambda: "", every_seconds=2.0)[2] == [2.0, 2.0]


def test_watch_logs_a_failed_maintenance_run_and_keeps_to_the_schedule() -> None:
    runs, said, _ = done(_refuse, _break, lambda: "")
    assert (runs.done, runs.failed) == (1, 2)
    assert said == [
        "maintenance failed: table outbox: no right; grant it",
        "maintenance failed: ZeroDivisionError: a bug of ours",
    ]


def test_maintenance_does_not_run_after_the_watch_is_stopped() -> None:
    assert done()[0] == ScheduledRuns()


def test_queued_maintenance_is_skipped_if_the_watch_stops_meanwhile() -> None:
    stop, runs = threading.Event(), ScheduledRuns()

    @contextmanager
    def late_turn() -> Iterator[None]:
        stop.set()
        yield

    repeat(
        _break,
        "maintenance",
        every_seconds=0.0,
        stopped=stop.is_set,
        wait=stop.wait,
        clock=lambda: 1000.0,
        report=print,
        runs=runs,
        turn=late_turn,
    )
    assert runs == ScheduledRuns()
