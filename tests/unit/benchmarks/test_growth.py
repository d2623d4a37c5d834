"""The pause in delivery is read from when events set out and when they arrived."""

from __future__ import annotations

import pytest

from benchmarks.growth import longest_wait


@pytest.mark.parametrize(
    ("waits", "pause"),
    [
        pytest.param([(0, 1), (10, 12), (20, 21)], 2, id="none waits for another"),
        pytest.param([(0, 1), (10, 35), (20, 35), (30, 35), (40, 41)], 25, id="one pause"),
        pytest.param([(0, 15), (10, 40), (20, 40), (50, 51)], 40, id="a few events pass in its middle"),
        pytest.param([(20, 21), (0, 30), (10, 11), (25, 32)], 32, id="later events overtake"),
    ],
)
def test_longest_delivery_pause_is_computed_from_send_and_arrival_times(
    waits: list[tuple[float, float]], pause: float
) -> None:
    assert longest_wait(waits) == pause
