"""Processes under one parent, without any server: who ends all, and who is started again."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import os, signal, sys, threading, time
from pathlib import Path
from outbox_consumers.processes import fleet
from outbox_consumers.errors import Failed, ReadOnlyDatabase, Unreachable

folder, ends = Path(sys.argv[1]), sys.argv[2].split(",")
fleet.MAX_RESTART_PAUSE = 0.02
told = threading.Event()

def died(name):
    return len(list(folder.glob(name + ".*")))

def first(name):
    number = died("first")
    (folder / f"first.{number}").touch()
    how = ends[number] if number < len(ends) else "works"
    if how == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    if how == "away":
        raise Unreachable("nobody answers")
    if how == "standby":
        raise ReadOnlyDatabase("a standby")
    if how == "cannot":
        raise Failed("no inbox")
    (folder / "works").touch()
    told.wait()

def second(name):
    (folder / f"second.{died('second')}").touch()
    told.wait()

stop = threading.Event()

def watch():
    while not (folder / "works").exists():
        time.sleep(0.02)
    stop.set()

threading.Thread(target=watch, daemon=True).start()
roles = {name: fleet.Role(run, told.set, None) for name, run in (("a", first), ("b", second))}
try:
    fleet.Fleet(roles, grace=60.0).run(stop)
except (Failed, Unreachable) as error:
    print(error)
    sys.exit(error.exit_code)
"""


@pytest.mark.parametrize(
    ("ends", "code", "begun"),
    [
        ("killed", 0, 2),
        ("killed,away,standby,away", 0, 5),  # the others wait for the servers, and so does who comes anew
        ("away", 6, 1),  # at the first start it is the settings that are wrong
        ("killed,cannot", 1, 2),
    ],
)
@pytest.mark.slow
def test_a_worker_process_retries_an_unreachable_server_on_restart_but_not_at_first_start(
    tmp_path: Path, ends: str, code: int, begun: int
) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, str(tmp_path), ends],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == code, done.stdout + done.stderr
    assert len(list(tmp_path.glob("first.*"))) == begun
    assert len(list(tmp_path.glob("second.*"))) == 1
    assert ("cannot work" in done.stdout) == (code != 0)


SLOW_START = """
import os, signal, threading, time
from outbox_consumers.processes import fleet

told = threading.Event()
stop = threading.Event()


def await_signal():
    # Hold the child before any code of the fleet, until the parent's request to stop has arrived.
    deadline = time.monotonic() + 20.0
    while not signal.sigpending() and time.monotonic() < deadline:
        time.sleep(0.01)
    os.write(1, b"pending\\n" if signal.sigpending() else b"no signal is pending\\n")


os.register_at_fork(after_in_child=await_signal, after_in_parent=stop.set)
started = time.monotonic()
fleet.Fleet({"a": fleet.Role(lambda name: told.wait(), told.set, None)}, grace=60.0).run(stop)
print("stopped" if time.monotonic() - started < 30.0 else "killed at the end of the grace")
"""


@pytest.mark.slow
def test_a_just_forked_worker_does_not_miss_the_stop_signal() -> None:
    done = subprocess.run(
        [sys.executable, "-c", SLOW_START], capture_output=True, text=True, timeout=120, check=False
    )
    assert (done.returncode, done.stdout) == (0, "pending\nstopped\n"), done.stdout + done.stderr
