"""The entry point of `python -m test_lanes`, which scripts/test runs."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import FrameType

from local_stack import tuning
from test_lanes import machine
from test_lanes.background import BackgroundStep
from test_lanes.lanes import Place
from test_lanes.plan import DEFAULT, PATHS, planned
from test_lanes.session import Session
from test_lanes.stacks import StackDidNotStart, Stacks

ROOT = Path(__file__).resolve().parents[2]
LOGS = Path(".stack/test-logs")
ALL_MAJORS = "14 15 16 17 18"
WHEEL = ("scripts/try-pythons", "--quick")


def main(arguments: list[str]) -> int:
    """Run everything, or pytest alone with these arguments; returns the exit code."""
    os.chdir(ROOT)
    os.environ.pop(
        "PYTHONPATH", None
    )  # scripts/test set it to find this program; tests find theirs themselves
    os.environ.setdefault(tuning.VARIABLE, "1")
    os.environ.setdefault("MAVEN_OPTS", " ".join(tuning.JAVA_FLAGS))
    machine.prefer_throughput()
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
    name = os.environ.setdefault("OUTBOX_TEST_STACK", DEFAULT)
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
        say("\n== lint, while the servers are prepared")
        with ThreadPoolExecutor(1) as aside:
            prepared = aside.submit(_prepare, stacks)
            subprocess.run(["scripts/lint"], check=True)
            prepared.result()
        say("")
        for name, paths in PATHS.items():
            say(f"== lane {name}: {'everything else' if name == DEFAULT else ' '.join(paths)}")
        with BackgroundStep(WHEEL, LOGS / "wheel.log") as wheel:
            exit_code = Session(Place(ROOT, LOGS), stacks, say).run(planned())
            return wheel.finish(say) or exit_code
    finally:
        stacks.down(*PATHS)


def _prepare(stacks: Stacks) -> None:
    stacks.reset(*PATHS)
    stacks.create_archives(DEFAULT)


def say(text: str) -> None:
    """Print a text at once, so that the output shows the order of events."""
    print(text, flush=True)


def _interrupt(number: int, frame: FrameType | None) -> None:
    raise KeyboardInterrupt


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
