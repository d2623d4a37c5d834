"""A wait has a limit, and says what it waits for."""

from __future__ import annotations

from outbox_pipeline.servers import time_limits


def test_wait_loop_prints_progress_and_stops_at_its_time_limit() -> None:
    slept: list[float] = []
    lines: list[str] = []
    attempts = time_limits.poll(70, 1, "the slot", lines.append, clock=lambda: sum(slept), sleep=slept.append)
    assert len(list(attempts)) == 71
    assert lines == [f"waiting for the slot: {seconds} s of at most 70" for seconds in (3, 33, 63)]
