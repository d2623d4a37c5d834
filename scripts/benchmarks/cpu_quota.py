"""Hold processes to a share of a core by stopping and continuing them, which needs no cgroup and no root."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

PERIOD_SECONDS = 0.025


def cpu_seconds(pids: Collection[int]) -> float:
    """Return the CPU time, user and system, that processes have used so far. Linux only."""
    stats = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids)
    return sum(int(fields[11]) + int(fields[12]) for fields in stats) / os.sysconf("SC_CLK_TCK")


@contextmanager
def frozen(pids: Collection[int]) -> Iterator[None]:
    """Stop processes while the block runs."""
    try:
        _send(pids, signal.SIGSTOP)
        yield
    finally:
        _send(pids, signal.SIGCONT)


@contextmanager
def limited(pids: Collection[int], share: float) -> Iterator[None]:
    """Limit each process's CPU time to `share` of the time elapsed in the block, by pausing it as needed."""
    ended, began = threading.Event(), time.monotonic()
    before = {pid: cpu_seconds([pid]) for pid in pids}

    def enforce() -> None:
        stopped: set[int] = set()
        while not ended.wait(PERIOD_SECONDS):
            allowed = share * (time.monotonic() - began)
            over = {pid for pid in pids if cpu_seconds([pid]) - before[pid] > allowed}
            _send(over - stopped, signal.SIGSTOP)
            _send(stopped - over, signal.SIGCONT)
            stopped = over

    thread = threading.Thread(target=enforce, name="CPU quota")
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
        _send(pids, signal.SIGCONT)


def _send(pids: Collection[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
