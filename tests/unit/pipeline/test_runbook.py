"""`outboxctl runbook` needs neither a definition file nor the repository."""

from __future__ import annotations

import json

import pytest

from outbox_connectors.errors import ExitCode
from outbox_connectors.shared.service.signals import Interruption
from outbox_pipeline import cli
from outbox_pipeline.watch.rules import declared


def runbook(*arguments: str) -> int:
    return cli.run(["-f", "missing.yaml", "runbook", *arguments], Interruption())


def test_it_is_printed_without_code_fences(capsys: pytest.CaptureFixture[str]) -> None:
    assert runbook("slot_lost") == ExitCode.OK
    assert "## Look here\n\noutboxctl status\n" in capsys.readouterr().out


def test_the_heartbeat_runbook_covers_a_connector_without_an_outbox(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert runbook("heartbeat_missing") == ExitCode.OK
    steps = capsys.readouterr().out.partition("## Do this")[2]
    assert "connector of ordinary tables" in " ".join(steps.split())


def test_json_has_the_markdown(capsys: pytest.CaptureFixture[str]) -> None:
    assert runbook("OutboxWarning", "--json") == ExitCode.OK
    assert json.loads(capsys.readouterr().out)["markdown"].startswith("# OutboxWarning\n")


def test_both_lists_have_every_verdict(capsys: pytest.CaptureFixture[str]) -> None:
    runbook()
    names = [line.split()[0] for line in capsys.readouterr().out.splitlines()]
    runbook("--json")
    assert [entry["name"] for entry in json.loads(capsys.readouterr().out)["runbooks"]] == names
    assert set(names) > set(declared())


@pytest.mark.parametrize(
    ("name", "remedy"),
    [
        ("slot-lost", "did you mean slot_lost?"),
        ("../../../../README", "to list the names"),
        ("", "to list the names"),
    ],
)
def test_an_unknown_name(name: str, remedy: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert runbook(name) == ExitCode.USAGE
    (line,) = capsys.readouterr().err.splitlines()
    assert remedy in line
