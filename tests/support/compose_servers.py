"""The servers of `outboxctl init --compose`, for tests that follow a page on a Docker engine."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from compose_test.project import engine_problem
from support.pages import ROOT
from support.reader_terminal import ReaderTerminal


@contextmanager
def terminal_with_docker(folder: Path) -> Iterator[ReaderTerminal]:
    """Open a terminal in `folder` that has the package and no variable about servers; skip without Docker.

    Afterwards removes the folder's containers and volumes. Their ports are fixed, so such tests take turns.
    """
    if problem := engine_problem():
        pytest.skip(f"no Docker engine with Compose answers: {problem}")
    terminal = ReaderTerminal(folder.parent)
    programs = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    terminal.environ |= {"PWD": str(folder), "PATH": programs}
    del terminal.environ["PGHOST"]
    with (ROOT / ".stack" / "compose-ports.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        try:
            yield terminal
        finally:
            if (folder / "compose.yaml").exists():
                subprocess.run(["docker", "compose", "logs", "--tail=30"], cwd=folder, check=False)
                subprocess.run(["docker", "compose", "down", "--volumes"], cwd=folder, check=True)
