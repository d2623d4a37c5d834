"""The parts of the benchmark run to their end, at a size at which the figures mean nothing."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from itertools import product
from pathlib import Path

import pytest

from benchmarks import growth, page, summary
from benchmarks.figures import Run
from benchmarks.main import DEFAULT
from benchmarks.product import WORKING_TREE
from benchmarks.rounds import Bench
from benchmarks.servers import Servers, started
from support.pages import ROOT

pytestmark = pytest.mark.slow

BY_COMMAND = "jobs"


def check_figures(run: Run) -> None:
    """Every goal has its ratio, and the full table finds its rows."""
    assert [outcome.goal for outcome in run.outcomes()] == list(run.goals)
    measured = {(figure.work, figure.variant) for figure in run.figures}
    works = {work for work, _ in measured}
    rows = [row for row in summary.ROWS if row.work in works]
    assert {(row.work, name) for row in rows for name in (row.variant, *row.references)} <= measured


@pytest.fixture(scope="module")
def servers() -> Iterator[Servers]:
    """One stack for all parts, with the settings that the benchmark needs."""
    with started("test-bench-parts", []) as running:
        yield running


@pytest.mark.soak
@pytest.mark.postgres
@pytest.mark.kafka
@pytest.mark.connect
@pytest.mark.parametrize("part", [part for part in DEFAULT if part != BY_COMMAND])
def test_each_benchmark_produces_valid_figures_at_a_small_scale(servers: Servers, part: str) -> None:
    module = import_module(f"benchmarks.{part.replace('-', '_')}")
    figures = module.measure(Bench(servers, [WORKING_TREE], print, scale=0.02, rounds=1, warm_up_seconds=0))
    check_figures(Run("", "", "", 1, 0.02, tuple(figures), module.GOALS))


@pytest.mark.soak
@pytest.mark.postgres
@pytest.mark.kafka
@pytest.mark.connect
def test_benchmark_measures_time_memory_and_database_reads_of_commands_as_data_grows(
    servers: Servers,
) -> None:
    figures = growth.measure(Bench(servers, [WORKING_TREE], print, scale=0.002, rounds=1, warm_up_seconds=0))
    check_figures(Run("", "", "", 1, 0.002, tuple(figures), growth.GOALS))

    costs = (growth.TIME, growth.MEMORY, growth.BLOCKS)
    found = {(figure.work, figure.variant): figure.rounds[0] for figure in figures}
    assert {(growth.work(*one), growth.SMALL) for one in product(growth.COMMANDS, costs)} <= found.keys()
    audited = growth.work("audit", growth.BLOCKS)
    assert 0 < found[audited, growth.SMALL] < found[audited, growth.LARGE]


@pytest.mark.postgres
def test_bench_script_writes_json_results_and_leaves_the_docs_unchanged(tmp_path: Path) -> None:
    file, before = tmp_path / "run.json", page.PAGE.read_bytes()
    options = ["--scale=0.02", "--rounds=1", "--warm-up=0", "--name=test-bench", f"--json={file}"]
    command = [sys.executable, str(ROOT / "scripts/bench"), f"--only={BY_COMMAND}", *options]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "undecided" in done.stdout
    check_figures(Run.of(json.loads(file.read_text())))
    assert page.PAGE.read_bytes() == before
