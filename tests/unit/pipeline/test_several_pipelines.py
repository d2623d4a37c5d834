"""The command line with several pipelines, as far as it needs no server."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from outbox_connectors.errors import DefinitionError, ExitCode
from outbox_connectors.shared.service.signals import Interruption
from outbox_pipeline import cli
from outbox_pipeline.cli.output import PRECEDENCE
from outbox_pipeline.cli.several_pipelines import exit_code
from outbox_pipeline.watch.run.turns import AT_ONCE, Turns


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("apply", "apply works on one pipeline"),
        ("destroy --yes", "destroy works on one pipeline"),
        ("connectors list", "connectors works on one pipeline"),
        ("plan --sql", "--sql works on one pipeline"),
        ("status --nagios", "--nagios works on one pipeline"),
        ("watch --heartbeat-only", "--heartbeat-only works on one pipeline"),
        ("plan", "has no *.yaml"),
        ("status", "has no *.yaml"),
        ("watch", "has no *.yaml"),
    ],
)
def test_invalid_commands_on_a_pipeline_folder_give_a_one_line_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], command: str, message: str
) -> None:
    assert cli.run(["-f", str(tmp_path), *command.split()], Interruption()) == ExitCode.USAGE
    [line] = capsys.readouterr().err.splitlines()
    assert message in line


def test_a_command_run_on_several_pipelines_exits_with_the_highest_priority_code() -> None:
    assert set(PRECEDENCE) == set(ExitCode)
    assert exit_code([0, 3, 0], {}) == 3
    assert exit_code([4, 6, 5], {}) == 5
    assert exit_code([5], {"a.yaml": DefinitionError("is empty")}) == 2


def test_checks_that_hang_on_some_pipelines_do_not_keep_other_checks_from_starting() -> None:
    turns, all_started = Turns(), threading.Barrier(AT_ONCE + 1, timeout=120)

    def hang(_: int) -> int:
        with turns:
            return all_started.wait()

    with ThreadPoolExecutor(AT_ONCE + 1) as threads:
        assert len(set(threads.map(hang, range(AT_ONCE + 1)))) == AT_ONCE + 1
