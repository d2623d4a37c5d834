"""`connectors validate` prints a long step whole, so that it works when it is pasted."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import pytest

from fixtures.stack import Database
from support.harness import run_outboxctl

pytestmark = pytest.mark.slow


def validate(database: Database, folder: Path, publication: str, tables: int) -> str:
    with database.connect() as conn:
        for number in range(tables):
            conn.execute(f"CREATE TABLE customer_data_{number:045} (id int PRIMARY KEY)".encode())

    config = {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "plugin.name": "pgoutput",
        "database.hostname": os.environ["PGHOST"],
        "database.port": os.environ["PGPORT"],
        "database.dbname": database.name,
        "database.user": os.environ["PGUSER"],
        "database.password": "${env:PASSWORD}",
        "topic.prefix": "shop",
        "slot.name": "long_step",
        "publication.name": publication,
        "publication.autocreate.mode": "disabled",
        "table.include.list": "public.customer_data_.*",
    }
    file = folder / "connector.json"
    file.write_text(json.dumps({"name": "shop", "config": config}))
    return run_outboxctl(["connectors", "validate", "--file", str(file)], ()).err


def paste(printed: str, folder: Path) -> int:
    [line] = [line for line in printed.splitlines() if "run: " in line and "CREATE PUBLICATION" in line]
    return subprocess.run(["bash", "-c", line.partition("run: ")[2]], cwd=folder, check=False).returncode


@pytest.fixture(autouse=True)
def _only_postgres(database: Database, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in database.server.environ.items():
        if name.startswith("PG"):
            monkeypatch.setenv(name, value)
    monkeypatch.delenv("OUTBOX_CONNECT_URL", raising=False)


@pytest.mark.parametrize("tables", [320, 700])
def test_suggested_command_publishes_every_table_even_with_hundreds_of_tables(
    database: Database, tmp_path: Path, tables: int
) -> None:
    assert paste(validate(database, tmp_path, "shop", tables), tmp_path) == 0
    with database.connect() as conn:
        assert conn.execute("TABLE pg_publication_tables").rowcount == tables


def test_validate_omits_a_suggested_command_that_is_too_long_for_a_shell(
    database: Database, tmp_path: Path
) -> None:
    printed = validate(database, tmp_path, "a" * 132_000, 1)
    assert "too long for a shell" in printed
    assert "FOR TABLE" not in printed


def test_a_very_long_name_in_a_suggested_command_cannot_inject_shell_code(
    database: Database, tmp_path: Path
) -> None:
    paste(validate(database, tmp_path, "a" * 8000 + "'; touch pasted #" * 100, 1), tmp_path)
    assert not (tmp_path / "pasted").exists()
