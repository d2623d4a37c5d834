"""The commands that check a connector print a severity, and exit with the code of that severity.

`fixtures.exit_codes` checks the other commands wherever a test runs them.
"""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from fixtures.existing_outbox import ExistingOutbox, tables_connector
from outbox_connectors.errors import ExitCode

REGISTER = "connectors register --wait 0 --file"
COMMANDS = (
    "connectors validate --file c.json",
    f"{REGISTER} c.json",
    f"{REGISTER} c.json --dry-run",
    f"{REGISTER} c.json --accept-change",
    f"{REGISTER} .",
    "--connector {name} status --interval 0.2 --wait 0",
    "--connector {name} doctor",
)
PROPERTIES = tables_connector(
    **{"publication.autocreate.mode": "filtered", "table.include.list": "public.orders,public.items"}
)


def save(existing: ExistingOutbox) -> None:
    config = existing.config(PROPERTIES)
    Path("c.json").write_text(json.dumps({"name": existing.name, "config": config}), "utf-8")


def check_every_command(existing: ExistingOutbox, of_register: ExitCode) -> None:
    for command in COMMANDS:
        arguments = command.format(name=existing.name).split()
        exits = of_register if command.startswith(REGISTER) else None

        answer = existing.run(*arguments, exits=exits)
        findings, _, _ = (answer.out + answer.err).partition("  advice, ")
        assert answer.code == code_of(re.findall(r"^ *(warning|critical)[:,] ", findings, re.MULTILINE))

        answer = existing.run("--json", *arguments, exits=exits)
        assert answer.code == code_of(re.findall(r'"severity": "(warning|critical)"', answer.out))


def code_of(severities: list[str]) -> ExitCode:
    return max(ExitCode[severity.upper()] for severity in severities)


@pytest.mark.slow
def test_connector_checks_exit_as_critical_for_an_unpublished_table_but_not_for_advice(
    existing: ExistingOutbox, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr("outbox_pipeline.cli.status.INTERVAL_SECONDS", 0.2)
    monkeypatch.setattr("outbox_pipeline.cli.status.WAIT_SECONDS", 0)
    existing.start_tables("CREATE TABLE orders (id int PRIMARY KEY)", PROPERTIES)
    save(existing)
    check_every_command(existing, ExitCode.WARNING)

    # The task publishes tables only when it starts.
    existing.sql("CREATE TABLE items (id int PRIMARY KEY)")
    check_every_command(existing, ExitCode.CRITICAL)

    existing.sql("ALTER PUBLICATION dbz_publication ADD TABLE items")
    registered = existing.run(*REGISTER.split(), "c.json", exits=ExitCode.OK)
    problems, _, advice = registered.err.partition("  advice, ")
    assert "warning" not in problems
    assert "warning, exposes: database.password" in advice
