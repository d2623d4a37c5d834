"""When the next heartbeat is due, and how long a heartbeat sender waits after a failure."""

from __future__ import annotations

import pytest

from outbox_pipeline.watch.actions import heartbeat_sender


@pytest.mark.parametrize(
    ("failures", "seconds"), [(1, 0.5), (2, 1.0), (3, 2.0), (4, 4.0), (5, 8.0), (6, 10.0), (1000, 10.0)]
)
def test_heartbeat_retry_delay_doubles_up_to_the_interval(failures: int, seconds: float) -> None:
    assert heartbeat_sender.pause_after(failures, 10.0) == seconds


def test_heartbeat_retry_delay_is_capped_at_30_seconds() -> None:
    assert heartbeat_sender.pause_after(50, 3600.0) == 30.0


def test_heartbeat_retry_delay_is_at_least_half_a_second() -> None:
    assert heartbeat_sender.pause_after(9, 0.1) == 0.5


def test_heartbeat_schedule_does_not_drift() -> None:
    assert heartbeat_sender.next_due(due=100.0, now=100.2, interval_seconds=10.0) == 110.0


def test_missed_heartbeats_are_skipped_instead_of_sent_in_a_burst() -> None:
    """After 100 s of a stopped server one heartbeat is sent, not ten."""
    assert heartbeat_sender.next_due(due=100.0, now=200.5, interval_seconds=10.0) == 210.5
