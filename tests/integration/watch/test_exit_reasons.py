"""However `watch` ends, its log says why, in one line."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from fixtures.stack import Database, Stack
from support.crash_pipelines import DEFINITION
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.stack

PROGRAM = Path(sys.executable).with_name("outboxctl")
PROGRAMS = Path(__file__).parents[2] / "programs"
OPTIONS = ("--no-maintenance", "--no-history")


@pytest.fixture
def file(stack: Stack, database: Database, pipeline_name: str, tmp_path: Path) -> Path:
    path = tmp_path / "outbox.yaml"
    path.write_text(DEFINITION.format(name=pipeline_name, database=database.name, **stack.environ))
    return path


@contextmanager
def started(
    file: Path, stack: Stack, *command: str | Path, options: Sequence[str] = OPTIONS
) -> Iterator[subprocess.Popen[bytes]]:
    with (file.parent / "out").open("w") as out, (file.parent / "log").open("w") as log:
        process = subprocess.Popen(
            [*command, "-f", file, "watch", *options],
            stdout=out,
            stderr=log,
            env={"PATH": os.environ["PATH"], "HOME": str(file.parent), "NO_COLOR": "1", **stack.environ},
        )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


@pytest.mark.usefixtures("heeded_hang_up")
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_watch_logs_the_signal_that_stopped_it(file: Path, stack: Stack, number: signal.Signals) -> None:
    with started(file, stack, PROGRAM) as process:
        until(lambda: (file.parent / "out").read_text(), "the first status")
        process.send_signal(number)
        assert process.wait(PATIENCE_SECONDS) == 0
    assert f"the watch ended: {number.name}" in (file.parent / "log").read_text().splitlines()[-1]


@pytest.mark.parametrize("form", ["several", "one", "heartbeats"])
@pytest.mark.linux
def test_watch_exits_on_sigterm_even_if_a_background_thread_receives_it(
    file: Path, stack: Stack, form: str
) -> None:
    """On a busy machine, 2 of 145 signals went to another thread than the main one."""
    options = ["--heartbeat-only"] if form == "heartbeats" else [*OPTIONS, "--interval", "3600"]
    if form == "several":
        broken = file.with_name("broken.yaml")
        broken.write_text("{")
        options += ["-f", str(broken)]
    log = file.with_name("log")
    with started(file, stack, PROGRAM, options=options) as process:
        until(lambda: "no heartbeat is sent" in log.read_text(), "the threads run")
        if form != "heartbeats":
            until(lambda: file.with_name("out").read_text(), "the first status")
        # Linux hands a signal that is sent to a thread's id to that thread. They are listed oldest first.
        _main, *others = Path(f"/proc/{process.pid}/task").iterdir()
        other = next(int(task.name) for task in others if _accepts_signals(task))
        os.kill(other, signal.SIGTERM)
        process.wait(PATIENCE_SECONDS)
    assert log.read_text().splitlines()[-1] in ("the watch ended: SIGTERM", "stopped")


def _accepts_signals(task: Path) -> bool:
    try:
        return "SigBlk:\t0000000000000000" in (task / "status").read_text()
    except OSError:  # it has ended
        return False


def test_watch_exits_with_the_error_when_a_background_thread_fails(file: Path, stack: Stack) -> None:
    with started(file, stack, sys.executable, PROGRAMS / "watch_without_memory.py") as process:
        assert process.wait(PATIENCE_SECONDS) == 1
    said = (file.parent / "log").read_text()
    assert "the watch ended: thread heartbeat failed: MemoryError: no memory for a heartbeat" in said
    assert "Traceback" not in said
