"""Run Python as if on macOS or Windows, by hiding the parts of the standard library that they lack."""

from __future__ import annotations

import sys
from typing import Final

_HIDE: Final = """
import importlib, sys

def hide(module, names):
    for name in names.split():
        vars(importlib.import_module(module)).pop(name, None)

hide("os", "pipe2 fdatasync eventfd memfd_create pidfd_open sched_getaffinity")
hide("select", "epoll")
"""

# Libraries that would load parts of the real macOS are imported before the platform changes.
MACOS: Final = f"""{_HIDE}
import asyncio, psycopg, requests
hide("os", "fork")  # macOS has it, but it is not safe there
sys.platform = "darwin"
"""

WINDOWS: Final = f"""{_HIDE}
hide("select", "poll")
hide("os", "fork register_at_fork killpg")
hide("signal", "SIGHUP SIGPIPE SIGKILL SIGALRM SIGUSR1 pthread_kill pthread_sigmask setitimer")
hide("multiprocessing.context", "ForkContext ForkServerContext")
sys.modules |= dict.fromkeys(["fcntl", "resource", "termios"])
"""

OUTBOXCTL: Final = "from outbox_pipeline.__main__ import main; main()"


def python_on(system: str, program: str) -> list[str]:
    """Return the command that runs the source text `program` on MACOS or WINDOWS."""
    return [sys.executable, "-c", system + program]
