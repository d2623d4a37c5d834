"""What a new user types first is understood, or answered with what to type instead."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from outbox_connectors.shared.service.signals import Interruption
from outbox_pipeline import cli

Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("OUTBOX_FILE", raising=False)
    monkeypatch.delenv("OUTBOX_CONNECT_URL", raising=False)


def outboxctl(line: str) -> int:
    return cli.run(line.split(), Interruption())


@pytest.mark.parametrize(
    "line", ["plan -f a.yaml", "plan --file a.yaml", "plan --file=a.yaml", "connectors list -f a.yaml"]
)
def test_cli_accepts_the_file_option_after_the_subcommand(line: str, capsys: Capture) -> None:
    Path("a.yaml").touch()
    assert outboxctl(line) == 2
    assert "a.yaml: is empty" in capsys.readouterr().err


@pytest.mark.parametrize("line", ["doctor --connector a", "status --connector=a"])
def test_cli_accepts_the_connector_option_after_the_subcommand(line: str, capsys: Capture) -> None:
    assert outboxctl(line) == 2
    assert "--connector and --url must be used together" in capsys.readouterr().err


def test_a_misspelt_command_gets_a_suggestion(capsys: Capture) -> None:
    assert outboxctl("pln") == 2
    assert capsys.readouterr().err == "error: No such command 'pln'; did you mean plan?\n"


def test_error_for_a_missing_definition_suggests_running_init(capsys: Capture) -> None:
    assert outboxctl("plan") == 2
    assert "run outboxctl init PIPELINE," in capsys.readouterr().err
    assert outboxctl("init shop") == 0
    assert Path("outbox.yaml").exists()


def test_connectors_validate_does_not_prefix_a_critical_problem_with_warning(capsys: Capture) -> None:
    config = {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "slot.drop.on.stop": "true",
    }
    Path("connector.json").write_text(json.dumps({"name": "shop", "config": config}))
    assert outboxctl("connectors validate --file connector.json") == 5
    said = capsys.readouterr().err
    assert any(line.startswith("  critical") for line in said.splitlines())
    assert "warning: critical" not in said


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ("", "no events are selected"),
        (f"--id {'0' * 32} --since 2026-01-01", "--id cannot be combined"),
        ("--since yesterday", "not an ISO 8601 time"),
        ("--since= --until 2026-01-01", "not an ISO 8601 time"),  # as an unset shell variable gives it
    ],
)
def test_inbox_forget_command_rejects_invalid_event_filters_before_asking_to_confirm(
    options: str, problem: str, capsys: Capture
) -> None:
    assert outboxctl(f"inbox forget --dsn dbname=shop --consumer billing --reason test {options}") == 2
    assert problem in capsys.readouterr().err


def test_discarding_dead_letters_fails_before_asking_to_confirm_if_none_are_selected(
    capsys: Capture,
) -> None:
    assert outboxctl("dead-letters outbox discard") == 2
    assert "no dead letters are selected" in capsys.readouterr().err
