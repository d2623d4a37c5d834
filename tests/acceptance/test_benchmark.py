"""The default parts of the benchmark run to their end, at a size at which the figures mean nothing."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks import page
from benchmarks.figures import Run
from support.pages import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.postgres,
    pytest.mark.kafka,
    pytest.mark.connect,
    pytest.mark.timeout(1800),  # beside the storms of the slow tier, it has taken over 900 s
]


def test_a_small_run_measures_every_goal_and_fills_the_page(tmp_path: Path) -> None:
    file = tmp_path / "run.json"
    options = ["--scale=0.03", "--rounds=1", "--warm-up=0", "--name=test-bench", f"--json={file}"]
    done = subprocess.run([sys.executable, ROOT / "scripts/bench", *options], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    run = Run.of(json.loads(file.read_text()))
    assert [outcome.goal for outcome in run.outcomes()] == list(run.goals)
    assert "undecided" in done.stdout
    assert "| 50,000 |" in page.generated(f"[{file.read_text()}]")[page.PAGE]
