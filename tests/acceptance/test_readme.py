"""The `sh` blocks without a mark, of READMEs, site and runbooks, run in one shell on a stack of their own."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from support import pages
from support.pages import ROOT
from support.run_length import LONG
from support.waiting import PATIENCE_SECONDS

STACK = "test-readme"
STOPS_THE_STACK = "scripts/stack down"  # the fixture does that, after the last page

pytestmark = pytest.mark.slow


def unmarked_commands(paths: list[Path]) -> list[str]:
    return [
        line
        for path in paths
        for block in pages.blocks(path.read_text("utf-8"))
        if block.language == "sh" and not block.mark
        for line in block.commands()
        if line != STOPS_THE_STACK
    ]


def expecting(line: str) -> str:
    """Turn a comment `# exits N` behind a command into a check of its exit code."""
    command, _, code = line.partition("# exits ")
    return f"{command} || test $? -eq {code.split()[0]}" if code else line


@pytest.fixture(scope="module")
def shell_environment() -> Iterator[dict[str, str]]:
    environment = os.environ | {"OUTBOX_STACK": STACK}
    subprocess.run(["scripts/stack", "up"], cwd=ROOT, env=environment, check=True, capture_output=True)
    yield environment
    subprocess.run(["scripts/stack", "reset"], cwd=ROOT, env=environment, check=True, capture_output=True)


@pytest.mark.postgres
@pytest.mark.kafka
@pytest.mark.connect
@pytest.mark.timeout(900)
def test_shell_commands_in_the_documentation_run_as_written(
    shell_environment: dict[str, str], tmp_path: Path
) -> None:
    """The READMEs run in the clone; the site in a folder that has nothing but definition files."""
    (tmp_path / "pipelines").mkdir()
    for copy in ("outbox.yaml", "pipelines/shop.yaml"):
        shutil.copy(ROOT / "connectors/outbox.yaml", tmp_path / copy)
    lines = [expecting(line) for line in unmarked_commands(pages.READMES)]
    lines += [f"cd '{tmp_path}'", "outboxctl apply"]
    lines += [expecting(line) for line in unmarked_commands(pages.SITE)]
    assert len(lines) > 5
    if LONG:
        lines += ["outboxctl inbox init --durable --webhooks"]
        # The runbooks share most of their commands. These may find a warning, since no watch runs.
        lines += [expecting(f"{line} # exits 4") for line in dict.fromkeys(unmarked_commands(pages.RUNBOOKS))]
    script = "\n".join(['eval "$(scripts/stack env)"', "set -e", *lines])
    run = subprocess.run(
        ["bash", "-x", "-c", script],
        cwd=ROOT,
        env=shell_environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=3 * PATIENCE_SECONDS,
        check=False,
    )
    assert run.returncode == 0, f"{run.stdout[-1500:]}\n{run.stderr[-3000:]}"


def test_first_screen_of_the_readme_has_the_commands_to_install_run_and_test() -> None:
    screen = "\n".join((ROOT / "README.md").read_text("utf-8").splitlines()[:35])
    install, run, test = (block.text for block in pages.blocks(screen))
    assert "pip install" in install
    assert "docker compose up" in run
    assert "make test" in test


def test_readme_has_limits_figures_and_pages_before_the_further_examples_in_under_220_lines() -> None:
    readme = (ROOT / "README.md").read_text("utf-8")
    assert readme.count("\n") < 220
    start = ("exactly once", "outbox.add", "its PostgreSQL", "<!-- measured: readme -->", "## Documentation")
    places = [readme.index(part) for part in (*start, "register --file", "claim(", "your own code")]
    assert places == sorted(places)
