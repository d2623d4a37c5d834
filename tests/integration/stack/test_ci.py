"""Continuous integration runs every test, does not pass without its tools, and limits each test's time."""

from __future__ import annotations

import shlex
import shutil
import subprocess
from collections import Counter
from pathlib import Path

import pytest
import yaml

from fixtures.tools import REQUIRED_TOOLS, TOOLS
from support.collected_tests import collect
from support.environment import ROOT

LONGEST_TIMEOUT_SECONDS = 900


def pytest_options_of(*make_arguments: str) -> list[str]:
    """Return the options with which `make` would select tests."""
    planned = subprocess.check_output(["make", "--dry-run", *make_arguments], cwd=ROOT, text=True)
    tiers = ("scripts/test quick", "scripts/test slow")
    (command,) = (line for line in planned.splitlines() if line.startswith(tiers))
    return ["--tier", *shlex.split(command)[1:]]


@pytest.fixture(scope="module")
def both_tiers() -> dict[str, float]:
    """Return each test with its timeout in seconds."""
    return {name: test.timeout_seconds for name, test in collect("-m", "not soak").items()}


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_ci_workflow_runs_every_test_exactly_once_across_its_jobs(both_tiers: dict[str, float]) -> None:
    job = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text("utf-8"))["jobs"]["test"]
    commands = [step["run"] for step in job["steps"] if "run" in step]
    assert commands == [".ci/run ${{ matrix.target }} PART=${{ matrix.part }}"]

    matrix = job["strategy"]["matrix"]
    assert matrix.keys() == {"target", "part", "include"}
    jobs = [(target, part) for target in matrix["target"] for part in matrix["part"]]
    jobs += [(extra["target"], extra.get("part", "")) for extra in matrix["include"]]

    runs: Counter[str] = Counter()
    for target, part in jobs:
        runs.update(collect(*pytest_options_of(target, f"PART={part}")).keys())

    assert {name: runs[name] for name in both_tiers.keys() | runs.keys() if runs[name] != 1} == {}


@pytest.mark.slow
def test_every_test_except_the_docker_compose_build_has_a_timeout_within_the_limit(
    both_tiers: dict[str, float],
) -> None:
    """If the long form of a test needs more time, use `soak_timeout` or `sized` from support.run_length."""
    too_long = [name for name, seconds in both_tiers.items() if not 0 < seconds <= LONGEST_TIMEOUT_SECONDS]
    builds_images = (
        "tests/acceptance/test_compose.py::test_compose_project_starts_delivers_events_and_shuts_down"
    )
    assert too_long == [builds_images]


def test_the_slow_test_make_target_runs_all_slow_tests_by_default() -> None:
    assert pytest_options_of("test-slow") == ["--tier", "slow"]


def run_ci_script(folder: Path, *, failing: str = "", lacking: str = "") -> subprocess.CompletedProcess[str]:
    """Run .ci/run without promtool on its PATH. Stand-ins for apt and make leave this machine unchanged.

    `failing` is a command of apt-get that fails, and `lacking` is a package that the distribution lacks.
    """
    packages = {tool.package.replace("VERSION", "16") for tool in TOOLS.values()} - {lacking}
    stand_ins = {
        "apt-get": f'[[ " $* " != *" {failing} "* ]]',
        "apt-cache": "printf '%s\\n' prometheus-node-exporter " + " ".join(packages),
        "sudo": 'shift; exec "$@"',
        "make": f'echo "make $*"; echo "${REQUIRED_TOOLS}"',
    }
    for name, script in stand_ins.items():
        (folder / name).write_text(f"#!/usr/bin/env bash\n{script}\n")
        (folder / name).chmod(0o755)
    for name in ("bash", "dirname", "env", "sed", "sort", "tail"):
        (folder / name).symlink_to(str(shutil.which(name)))

    environ = {"PATH": str(folder), "CI": "true"}
    return subprocess.run([ROOT / ".ci/run"], env=environ, capture_output=True, text=True)


@pytest.mark.linux
@pytest.mark.parametrize(("lacking", "optional"), [("", set()), ("prometheus", {"promtool"})])
def test_ci_requires_every_tool_that_the_linux_distribution_provides(
    tmp_path: Path, lacking: str, optional: set[str]
) -> None:
    done = run_ci_script(tmp_path, lacking=lacking)

    *notes, make, required = done.stdout.splitlines()
    assert (done.returncode, make) == (0, "make test test-slow PART=postgres kafka")
    assert set(required.split()) == TOOLS.keys() - optional
    assert len(notes) == len(optional)


@pytest.mark.linux
@pytest.mark.parametrize("failing", ["update", "install"])
def test_ci_fails_if_it_cannot_install_a_tool(tmp_path: Path, failing: str) -> None:
    done = run_ci_script(tmp_path, failing=failing)

    assert (done.returncode, done.stdout) == (1, "")
    assert f"apt-get {failing}" in done.stderr
