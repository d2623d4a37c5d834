"""Samples come closer as an end comes nearer."""

from __future__ import annotations

import pytest

from outbox_pipeline.watch.run.live import next_pause
from outbox_pipeline.watch.verdict import End, SecondsLeft


def reserve(*earliest: float | None) -> list[SecondsLeft]:
    return [SecondsLeft(End.INVALIDATION, seconds, seconds, 600.0) for seconds in earliest]


@pytest.mark.parametrize(
    ("interval", "left", "pause"),
    [
        (2.0, [], 2.0),
        (2.0, [None], 2.0),
        (2.0, [86_400.0], 2.0),
        (60.0, [150.0], 7.5),
        (60.0, [None, 150.0, 4000.0], 7.5),
        (2.0, [20.0], 1.0),
        (2.0, [0.0], 0.5),
        (0.1, [0.0], 0.1),
    ],
)
def test_sampling_interval_shrinks_as_slot_invalidation_approaches(
    interval: float, left: list[float | None], pause: float
) -> None:
    assert next_pause(interval, reserve(*left)) == pytest.approx(pause)


def test_watch_with_a_long_interval_samples_early_when_the_wal_limit_is_near() -> None:
    """Pinned right after a sample, at any time left: half of it remains at the second sample after it."""
    for left in (10.0, 60.0, 600.0, 36_000.0):
        spent = 0.0
        for _ in range(2):
            spent += next_pause(3600.0, reserve(left - spent))
        assert spent <= left / 2
