"""The entry point of `python -m test_lanes`, which scripts/test runs."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import FrameType

from local_stack import tuning
from test_lanes import machine
from test_lanes.background import BackgroundStep
from test_lanes.lanes import Lane, Place
from test_lanes.session import Session
from test_lanes.stacks import StackDidNotStart, Stacks

ROOT = Path(__file__).resolve().parents[2]
LOGS = Path(".stack/test-logs")
ALL_MAJORS = "14 15 16 17 18"

# Tests spend most of their time waiting for servers, so they run in parallel lanes, each with its own stack.
# Every stack costs CPU time to start and while it is idle, so there are only as many lanes as keep two cores
# busy. They are of about equal length. Tests that restart Kafka come early, while it has few topics to load.
# The first lane runs whatever the others do not name.
FIRST = "test"
BESIDE = {
    "test-operations": ("integration/operations",),
    "test-verdicts": (
        "scenarios/test_verdicts_pipeline.py",
        "scenarios/test_verdicts_large_transaction.py",
        "scenarios/test_verdicts_relay.py",
        "integration/watch/test_kafka.py",
    ),
    "test-arrival": ("integration/stack", "scenarios/test_verdicts_arrival.py"),
    "test-connect": ("scenarios/test_task_failures.py", "integration/connect"),
    "test-adopt": (
        "scenarios/test_random_faults.py",
        "integration/adopt",
        "conformance",
        "integration/rabbitmq",
    ),
    "test-acceptance": (
        "acceptance/test_random_kills.py",
        "acceptance/test_readme.py",
        "acceptance/test_tutorial.py",
        "scenarios/test_stuck_groups.py",
        "scenarios/test_restarts.py",
        "acceptance/test_demo.py",  # last, because it leaves its pipeline running
    ),
    # The remaining lanes do not run Kafka Connect all the time.
    "test-consumer": ("acceptance/test_consumer_storm.py", "integration/consumer"),
    "test-relay": ("integration/webhooks", "integration/relay", "fuzz"),
    "test-postgres": (
        "scenarios/test_verdicts_holders.py",
        "scenarios/test_verdicts_postgres.py",
        "scenarios/test_verdicts_standby.py",
        "integration/provision/test_postgres.py",
        "integration/provision/test_refusals.py",
        "integration/provision/test_server_settings.py",
        "integration/durable",
    ),
    "test-unit": (
        "unit",
        "architecture",
        "acceptance/test_site.py",
        "integration/outbox",
        "integration/watch/test_command.py",
        "integration/watch/test_hang_ups.py",
        "integration/secured",
    ),
}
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
        say("\n== lint, while the servers are prepared")
        with ThreadPoolExecutor(1) as aside:
            prepared = aside.submit(_prepare, stacks)
            subprocess.run(["scripts/lint"], check=True)
            prepared.result()
        lanes = planned()
        for name, names in BESIDE.items():
            say(f"\n== lane {name}: {' '.join(names)}")
        say(f"\n== lane {FIRST}: everything else")
        with BackgroundStep(WHEEL, LOGS / "wheel.log") as wheel:
            exit_code = Session(Place(ROOT, LOGS), stacks, say).run(lanes)
            return wheel.finish(say) or exit_code
    finally:
        stacks.down(FIRST, *BESIDE)


def _prepare(stacks: Stacks) -> None:
    stacks.reset(FIRST, *BESIDE)
    stacks.create_archives(FIRST)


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
