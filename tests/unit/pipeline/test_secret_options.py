"""A secret is neither accepted as an argument nor printed."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from outbox_connectors.errors import ExitCode
from outbox_connectors.shared.service.signals import Interruption
from outbox_pipeline import cli
from outbox_pipeline.cli import watch as command
from outbox_pipeline.cli.output import NOTHING, CommandResult
from outbox_pipeline.watch.run.live import WatchOptions
from support.secret_files import from_file
from unit.connectors.definitions import MINIMAL

SECRET = "hunter2hunter2hunter2"
WEBHOOK = f"https://hooks.example/services/T0/B0/{SECRET}"


@pytest.fixture(autouse=True)
def definition(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "outbox.yaml"
    path.write_text(MINIMAL + f"connect: {{config: {{producer.override.ssl.key.password: {SECRET}}}}}")
    monkeypatch.setenv("OUTBOX_FILE", str(path))


def run(*arguments: str) -> int:
    return cli.run(list(arguments), Interruption())


@pytest.mark.parametrize("command", [("inbox", "init"), ("inbox", "status"), ("dead-letters", "list")])
@pytest.mark.parametrize(
    "dsn", [f"host=127.0.0.1 port=1 password={SECRET}", f"postgres://u:{SECRET}@127.0.0.1:1"]
)
def test_cli_accepts_a_dsn_with_a_password_only_from_a_file(
    command: tuple[str, ...], dsn: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(*command, "--dsn", dsn) == ExitCode.USAGE
    assert run(*command, "--dsn", from_file(dsn)) == ExitCode.UNREACHABLE
    refused, tried = capsys.readouterr().err.splitlines()
    assert "--dsn @FILE" in refused
    assert "127.0.0.1:1" in tried
    assert SECRET not in refused + tried


def test_a_notify_url_with_a_token_is_rejected_as_a_command_line_argument(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    urls: list[str] = []

    def watch(_: object, options: WatchOptions, *more: object, **others: object) -> CommandResult:
        urls.append(options.notify_url)
        return NOTHING

    monkeypatch.setattr(command, "_watch", watch)
    assert run("watch", "--notify", WEBHOOK) == ExitCode.USAGE
    run("watch", "--notify", "http://alerts.monitoring.example/hook")
    run("watch", "--notify", from_file(WEBHOOK + "\n"))
    monkeypatch.setenv("OUTBOX_NOTIFY_URL", WEBHOOK)
    run("watch")
    assert urls == ["http://alerts.monitoring.example/hook", WEBHOOK, WEBHOOK]


def test_render_masks_literal_secrets_by_default(capsys: pytest.CaptureFixture[str]) -> None:
    render = ("render", "--debezium", "3.7.0", "--postgres", "18")
    assert run(*render) == ExitCode.OK
    out, err = capsys.readouterr()
    assert SECRET not in out + err
    assert json.loads(out)["config"]["database.password"] == "${env:CDC}"
    assert run(*render, err.split()[-1]) == ExitCode.OK
    assert SECRET in capsys.readouterr().out
