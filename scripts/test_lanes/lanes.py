"""Run pytest in parallel lanes, each with its own stack, log and JUnit report."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from test_lanes.judgement import LaneEnd
from test_lanes.pacing import Pacing
from test_lanes.report import Case, read_report

LOOK_SECONDS = 0.5
PROGRESS_SECONDS = 30.0
END_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class Lane:
    """Tests that run one after the other.

    `arguments` go to pytest. Without `stack`, the stack has the lane's name.
    """

    name: str
    arguments: tuple[str, ...]
    stack: str = ""


@dataclass(frozen=True, slots=True)
class Place:
    """Where tests run: the root that pytest starts in, and the folder for logs and reports."""

    root: Path
    logs: Path

    def log(self, name: str) -> Path:
        """Return the output of a lane."""
        return self.logs / f"lane-{name}.log"

    def report(self, name: str) -> Path:
        """Return the JUnit report of a lane."""
        return self.logs / f"{name}.xml"

    def tests(self, name: str) -> tuple[Case, ...] | None:
        """Read a lane's report; None when it left none."""
        try:
            return read_report(self.report(name).read_text("utf-8"))
        except (OSError, UnicodeDecodeError):
            return None


class Running:
    """A pytest process that runs a lane."""

    def __init__(self, lane: Lane, place: Place) -> None:
        self.lane = lane
        self._place = place
        self._started = time.monotonic()
        place.report(lane.name).unlink(missing_ok=True)  # a report of an earlier run must not be read
        report = f"--junitxml={place.report(lane.name)}"
        command = [sys.executable, "-m", "pytest", "--durations=15", report, *lane.arguments]
        with place.log(lane.name).open("wb") as log:
            self._process = subprocess.Popen(
                command,
                cwd=place.root,
                env={
                    **os.environ,
                    "OUTBOX_TEST_STACK": lane.stack or lane.name,
                    "PYTHONUNBUFFERED": "1",
                },
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                # Linux shares the CPU between sessions (sched(7), autogroup), and each server has its own.
                # In a common session, all lanes together would get as much as one PostgreSQL backend.
                start_new_session=True,
            )

    @property
    def seconds(self) -> float:
        """How long it has been running."""
        return time.monotonic() - self._started

    @property
    def ended(self) -> bool:
        """Whether pytest has ended."""
        return self._process.poll() is not None

    def at(self) -> str:
        """Return the last line of the lane's output, which shows its progress."""
        text = self._place.log(self.lane.name).read_bytes()[-400:].decode("utf-8", "replace").rstrip()
        return text.rsplit("\n", 1)[-1][-100:]

    def interrupt(self) -> None:
        """End pytest with SIGINT, so that its tests clean up, or with SIGKILL if it does not end."""
        for number in (signal.SIGINT, signal.SIGKILL):
            if not self.ended:
                self._process.send_signal(number)
                with suppress(subprocess.TimeoutExpired):
                    self._process.wait(END_SECONDS)

    def end(self, *, in_time: bool = True) -> LaneEnd:
        """Return how the lane ended, with its report. `in_time` is false if it had to be interrupted."""
        name, code = self.lane.name, self._process.returncode
        tests, log = self._place.tests(name), str(self._place.log(name))
        return LaneEnd(name, code if in_time else None, tests, log, self.seconds)


def run_lanes(
    lanes: Sequence[Lane],
    place: Place,
    *,
    limit_seconds: float,
    say: Callable[[str], None],
    show: Callable[[LaneEnd], None],
) -> tuple[LaneEnd, ...]:
    """Run the lanes in parallel and return how they ended, in the order of the lanes.

    Lanes start one after the other, whenever the cores have time to spare. A lane that takes longer than the
    limit is interrupted. If this function is interrupted, so are all lanes.

    `say` gets the progress of every lane each half minute, and `show` gets each lane as soon as it has ended.
    """
    pacing = Pacing()
    running: list[Running] = []
    ends: dict[str, LaneEnd] = {}
    try:
        told = time.monotonic()
        while len(ends) < len(lanes):
            while len(running) < len(lanes) and pacing.allows(len(running) - len(ends)):
                running.append(Running(lanes[len(running)], place))
            time.sleep(LOOK_SECONDS)
            for lane in [one for one in running if one.lane.name not in ends]:
                in_time = lane.seconds <= limit_seconds
                if not in_time:
                    lane.interrupt()
                if lane.ended:
                    ends[lane.lane.name] = lane.end(in_time=in_time)
                    show(ends[lane.lane.name])
            if time.monotonic() - told >= PROGRESS_SECONDS:
                told = time.monotonic()
                say(_progress(running, ends, len(lanes)))
    finally:
        with ThreadPoolExecutor(len(lanes)) as threads:  # each lane may take a while to clean up
            list(threads.map(Running.interrupt, running))
    return tuple(ends[lane.name] for lane in lanes)


def _progress(started: Sequence[Running], ended: Collection[str], total: int) -> str:
    lines = [f"-- {started[0].seconds:.0f} s: {len(ended)} of {total} lanes have ended"]
    running = [one for one in started if one.lane.name not in ended]
    return "\n".join(lines + [f"{one.seconds:5.0f} s  lane {one.lane.name}: {one.at()}" for one in running])
