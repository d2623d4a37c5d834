"""Suggested commands act on the pipeline that was asked about, and show no secret."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest
from psycopg.conninfo import conninfo_to_dict

from outbox_connectors.definition_file import loading
from outbox_connectors.findings import NextStep
from outbox_connectors.shared.text import shell
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline.servers.postgres.shell_commands import CommandTarget, for_standby, psql

DEFINITION = """
pipeline: shop
postgres:
  admin: ${ADMIN}
  connector: {host: db, database: "host=evil.example", user: cdc, password: "${env:CDC}"}
kafka:
  client: {bootstrap.servers: "kafka:9092"}
connect: {url: "http://connect:8083"}
"""
REPAIR = NextStep("repair", (psql("SELECT 1"), outboxctl("connectors resume"), outboxctl("recover")))


def target_of(file: str, **environ: str) -> CommandTarget:
    Path(file).write_text(DEFINITION)
    return CommandTarget.of(loading.load(Path(file), {"ADMIN": "", **environ}))


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("file", "environ", "printed"),
    [
        ("outbox.yaml", {}, "outboxctl recover"),
        ("outbox.yaml", {"OUTBOX_FILE": "other.yaml"}, "outboxctl -f outbox.yaml recover"),
        ("my shop.yaml", {}, "outboxctl -f 'my shop.yaml' recover"),
    ],
)
def test_suggested_commands_include_the_definition_file_when_needed(
    file: str, environ: dict[str, str], printed: str
) -> None:
    assert target_of(file, **environ).address(REPAIR).command_lines[-1] == printed


@pytest.mark.parametrize(
    "admin",
    [
        "postgresql://boss:hunter2@db:6543/postgres",
        "host=db port=6543 user=boss password=hunter2 sslpassword=x",
    ],
)
def test_suggested_psql_command_includes_the_server_but_no_password(admin: str) -> None:
    words = shlex.split(target_of("shop.yaml", ADMIN=admin).address(REPAIR).command_lines[0])
    assert conninfo_to_dict(words[2]) == {
        "host": "db",
        "port": "6543",
        "user": "boss",
        "dbname": "host=evil.example",
    }


def test_suggested_commands_include_outboxctl_adopt_when_there_is_no_definition_file() -> None:
    target = CommandTarget(("--connector", "orders", "--url", "http://connect:8083"))
    assert target.address(REPAIR).command_lines[1:] == (
        "outboxctl --connector orders --url http://connect:8083 connectors resume",
        "outboxctl -f orders.yaml adopt --connector orders --url http://connect:8083",
    )


def test_fix_for_an_externally_managed_connector_is_given_as_text_not_as_commands() -> None:
    target = CommandTarget(external=True)
    assert str(target.address(REPAIR)) == "in the service that runs the connector: repair"
    assert target.address(NextStep("repair", (outboxctl("recover"),))).command_lines == ("outboxctl recover",)


def test_addressing_a_step_twice_changes_nothing() -> None:
    target = CommandTarget(("-f", "shop.yaml"), "dbname=shop")
    step = target.address(
        for_standby(NextStep("repair", (psql("DROP TABLE a", writes=True), *REPAIR.commands)))
    )
    assert target.address(for_standby(step)) == step


def test_manage_py_changes_the_program_of_a_command_but_no_name_that_looks_like_one() -> None:
    query = psql("SELECT pid FROM pg_stat_activity WHERE application_name = ' outboxctl recover'")
    step = NextStep(
        sentence("if session {} is idle, run {}", "outboxctl recover", outboxctl("status")), (query,)
    )
    plain = step.command_line

    with shell.invoked_as(shell.command("python manage.py outboxctl")):
        assert (
            str(step.advice) == "if session outboxctl recover is idle, run python manage.py outboxctl status"
        )
        assert step.command_line == plain
        assert (
            str(outboxctl("recover").with_options(["-f", "a b"]))
            == "python manage.py outboxctl -f 'a b' recover"
        )
