"""When the next lane starts."""

from __future__ import annotations

from dataclasses import dataclass

from test_lanes.pacing import WINDOW_SECONDS, Pacing


@dataclass
class Machine:
    percent: float
    now: float = 0.0

    def pacing(self, minimum: int) -> Pacing:
        return Pacing(minimum, lambda: self.percent, lambda: self.now)


def test_a_busy_machine_runs_the_minimum() -> None:
    machine = Machine(100.0)
    pacing = machine.pacing(2)
    assert [pacing.allows(running) for running in (0, 1, 2)] == [True, True, False]
    machine.now += 10 * WINDOW_SECONDS
    assert not pacing.allows(2)
    assert pacing.allows(1)


def test_an_idle_machine_gets_one_more_lane_in_each_window() -> None:
    machine = Machine(20.0)
    pacing = machine.pacing(1)
    for running in (1, 2, 3):
        assert not pacing.allows(running)
        machine.now += WINDOW_SECONDS
        assert pacing.allows(running)
