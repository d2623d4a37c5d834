"""The step beside the lanes: its failure makes the run red, and it never outlives the run."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from test_lanes.background import BackgroundStep


def program(folder: Path, text: str) -> str:
    path = folder / "step"
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return str(path)


@pytest.mark.parametrize(("code", "expected"), [(0, 0), (3, 1)])
def test_its_output_is_shown_and_a_failure_is_the_runs(tmp_path: Path, code: int, expected: int) -> None:
    said: list[str] = []
    with BackgroundStep([program(tmp_path, f"echo built; exit {code}")], tmp_path / "log") as step:
        assert step.finish(said.append) == expected
    assert "built" in said[0]
    assert ("failed" in said[-1]) == bool(code)


def test_an_interrupted_run_ends_it_with_all_its_processes(tmp_path: Path) -> None:
    pid_file = tmp_path / "pid"
    command = program(tmp_path, f"sleep 600 & echo $! > {pid_file}.new; mv {pid_file}.new {pid_file}; wait")
    with pytest.raises(KeyboardInterrupt):
        _interrupted(BackgroundStep([command], tmp_path / "log"), pid_file)
    pid = int(pid_file.read_text())
    while _running(pid):
        time.sleep(0.01)


def _interrupted(step: BackgroundStep, pid_file: Path) -> None:
    with step:
        while not pid_file.exists():
            time.sleep(0.01)
        raise KeyboardInterrupt


def _running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False
