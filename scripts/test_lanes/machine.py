"""The machine that runs the tests: how its cores are shared, and whether it is quiet."""

from __future__ import annotations

import ctypes
import os
import platform
import struct
import sys
from collections.abc import Callable

QUIET_LOAD_PER_CORE = 0.5
LOOK_SECONDS = 5.0
TIME_SLICE_NANOSECONDS = 10_000_000
# The C library has no function for this system call before glibc 2.41.
SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}


def prefer_throughput() -> None:
    """Ask Linux to interrupt this process and its children less often; does nothing elsewhere.

    The servers of a run have two thousand threads, and each one that wakes up would displace the running
    thread and its cache lines. Batch scheduling saves a quarter of the CPU time (sched_setattr(2); the length
    of the time slice is honored since Linux 6.12). It needs no privilege, and a failure is harmless.
    """
    number = SCHED_SETATTR.get(platform.machine())
    if sys.platform == "linux" and number is not None:
        layout, nice = struct.Struct("IIQiIQQQ"), os.nice(0)
        attributes = layout.pack(layout.size, os.SCHED_BATCH, 0, nice, 0, TIME_SLICE_NANOSECONDS, 0, 0)
        ctypes.CDLL(None).syscall(number, 0, ctypes.create_string_buffer(attributes), 0)


def load_per_core() -> float:
    """Read the load of the last minute, divided by the number of cores."""
    return os.getloadavg()[0] / (os.cpu_count() or 1)


def wait_until_quiet(
    seconds: float,
    *,
    load: Callable[[], float] = load_per_core,
    clock: Callable[[], float],
    sleep: Callable[[float], None],
) -> bool:
    """Wait up to `seconds` until the load is low, and return whether it is."""
    deadline = clock() + seconds
    while load() > QUIET_LOAD_PER_CORE:
        if clock() >= deadline:
            return False
        sleep(LOOK_SECONDS)
    return True
