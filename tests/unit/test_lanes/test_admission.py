"""When the next lane starts."""

from __future__ import annotations

from dataclasses import dataclass

from test_lanes.admission import WINDOW_SECONDS, Admission


@dataclass
class Machine:
    percent: float
    now: float = 0.0

    def admission(self, minimum: int) -> Admission:
        return Admission(minimum, lambda: self.percent, lambda: self.now)


def test_a_busy_machine_runs_the_minimum() -> None:
    machine = Machine(100.0)
    admission = machine.admission(2)
    assert [admission.allows(running) for running in (0, 1, 2)] == [True, True, False]
    machine.now += 10 * WINDOW_SECONDS
    assert not admission.allows(2)
    assert admission.allows(1)


def test_an_idle_machine_gets_one_more_lane_in_each_window() -> None:
    machine = Machine(20.0)
    admission = machine.admission(1)
    for running in (1, 2, 3):
        assert not admission.allows(running)
        machine.now += WINDOW_SECONDS
        assert admission.allows(running)
