"""The entry point of `python -m test_lanes`, which scripts/test runs."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from threading import Thread
from types import FrameType

from test_lanes.background import BackgroundStep
from test_lanes.lanes import Lane, Place
from test_lanes.session import Session
from test_lanes.stacks import JAVA_FLAGS, StackDidNotStart, Stacks

ROOT = Path(__file__).resolve().parents[2]
LOGS = Path(".stack/test-logs")
ALL_MAJORS = "14 15 16 17 18"

# Tests wait a lot for their servers. So they run in lanes in parallel, each with a stack of its own; those of
# `test-consumer` and `test-relay` never start Kafka Connect. The first lane runs whatever the others do not
# name. The lanes start in this order, the longest first.
FIRST = "test"
BESIDE = {
    "test-operations": ("integration/operations",),
    "test-scenarios": ("scenarios/test_verdicts_pipeline.py", "scenarios/test_verdicts_large_transaction.py"),
    "test-verdicts": ("scenarios/test_verdicts_arrival.py", "scenarios/test_stuck_groups.py"),
    "test-acceptance": ("acceptance", "integration/stack"),
    "test-connect": ("integration/connect",),
    "test-consumer": ("integration/consumer",),
    "test-watch": ("integration/watch",),
    "test-adopt": ("integration/adopt", "conformance", "integration/rabbitmq"),
    "test-failures": ("scenarios/test_task_failures.py", "scenarios/test_verdicts_relay.py"),
    "test-faults": ("scenarios/test_random_faults.py", "scenarios/test_restarts.py"),
    "test-relay": ("integration/relay",),
    "test-durable": ("integration/durable", "integration/webhooks"),
    "test-hostile": ("integration/secured", "fuzz"),
    "test-postgres": (
        "scenarios/test_verdicts_holders.py",
        "scenarios/test_verdicts_postgres.py",
        "scenarios/test_verdicts_standby.py",
    ),
    "test-unit": ("unit", "architecture"),
}
STARTED_EARLY = (FIRST, "test-connect")  # while lint runs; the others when their first test needs a server
WHEEL = "scripts/try-pythons"


def main(arguments: list[str]) -> int:
    """Run everything, or pytest alone with these arguments; returns the exit code."""
    os.chdir(ROOT)
    os.environ.pop(
        "PYTHONPATH", None
    )  # scripts/test set it to find this program; tests find theirs themselves
    for variable, flags in JAVA_FLAGS.items():
        os.environ.setdefault(variable, flags)
    LOGS.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job inherits it ignored
    signal.signal(signal.SIGTERM, _interrupt)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        signal.signal(signal.SIGHUP, _interrupt)  # a closed terminal does not reach the lanes' own sessions
    stacks = Stacks(ROOT, LOGS)
    if arguments[:1] == ["--matrix"]:
        os.environ["OUTBOX_TEST_MAJORS"] = ALL_MAJORS
        arguments = ["-m", "matrix", *arguments[1:]]
    try:
        return run_pytest(arguments, stacks) if arguments else run_everything(stacks)
    except StackDidNotStart as error:
        say(f"{error}\n== failed: a stack did not start")
    except subprocess.CalledProcessError as error:
        say(f"\n== failed: {error.cmd[0]}")
    except KeyboardInterrupt:
        say("\n== interrupted")
    return 1


def run_pytest(arguments: list[str], stacks: Stacks) -> int:
    """Run only pytest, on the stack that $OUTBOX_TEST_STACK names, and stop that stack."""
    name = os.environ.setdefault("OUTBOX_TEST_STACK", FIRST)
    try:
        stacks.up(name)
        report = f"--junitxml={LOGS / name}.xml"
        command = [sys.executable, "-m", "pytest", "--durations=15", report, *arguments]
        return subprocess.run(command, check=False).returncode
    finally:
        stacks.down(name)


def run_everything(stacks: Stacks) -> int:
    """Run lint, then all tests in lanes and the wheel test in parallel; stop the stacks at the end."""
    try:
        say(f"\n== {' and '.join(STARTED_EARLY)} start in the background")
        starting = Starting(stacks)
        say("\n== lint")
        subprocess.run(["scripts/lint"], check=True)
        starting.wait()
        lanes = planned()
        for name, names in BESIDE.items():
            say(f"\n== lane {name}: {' '.join(names)}")
        say(f"\n== lane {FIRST}: everything else")
        with BackgroundStep(WHEEL, LOGS / "wheel.log") as wheel:
            exit_code = Session(Place(ROOT, LOGS), stacks, say).run(lanes)
            return wheel.finish(say) or exit_code
    finally:
        stacks.down(FIRST, *BESIDE)


class Starting:
    """Stacks that start in the background."""

    def __init__(self, stacks: Stacks) -> None:
        self._stacks = stacks
        self._error: StackDidNotStart | None = None
        self._thread = Thread(target=self._start, daemon=True)
        self._thread.start()

    def _start(self) -> None:
        try:
            self._stacks.up_with_archives(STARTED_EARLY[0])
            self._stacks.up(*STARTED_EARLY[1:])
        except StackDidNotStart as error:
            self._error = error

    def wait(self) -> None:
        """Wait until the stacks have started; raises StackDidNotStart."""
        self._thread.join()
        if self._error is not None:
            raise self._error


def planned() -> list[Lane]:
    """Return the lanes with their paths. The first lane runs what no other lane names."""
    beside = [Lane(name, tuple(_paths(names))) for name, names in BESIDE.items()]
    named = [path for lane in beside for path in lane.arguments]
    return [Lane(FIRST, tuple(f"--ignore={path}" for path in named)), *beside]


def _paths(names: Sequence[str]) -> list[str]:
    paths = [f"tests/{name}" for name in names]
    missing = [path for path in paths if not Path(path).exists()]
    assert not missing, f"a lane names {missing[0]}, which does not exist"
    return paths


def say(text: str) -> None:
    """Print a text at once, so that the output shows the order of events."""
    print(text, flush=True)


def _interrupt(number: int, frame: FrameType | None) -> None:
    raise KeyboardInterrupt


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
