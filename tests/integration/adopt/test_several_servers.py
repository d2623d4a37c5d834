"""A slot is shown only if its server is known to be the connector's."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import psycopg
import pytest

from fixtures.existing_outbox import ExistingOutbox, tables_connector
from fixtures.stack import Stack, _instance
from outbox_connectors.errors import ExitCode
from support.tutorial_connector import DROP_IF_UNUSED
from support.waiting import until

TABLE = "CREATE TABLE t (id serial PRIMARY KEY); INSERT INTO t DEFAULT VALUES"


@pytest.fixture(autouse=True)
def _own_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


def status_of(existing: ExistingOutbox) -> dict[str, Any]:
    arguments = ("--json", "--connector", existing.name, "status", "--interval", "0.2")
    return existing.run(*arguments, exits=None).document()


def in_file(stack: Stack, key: str, value: str) -> str:
    """Return a reference that only Kafka Connect resolves."""
    path = _instance(stack.name).connector_secrets_file
    with path.open("a") as file:
        file.write(f"{key}={value}\n")
    return f"${{file:{path}:{key}}}"


@pytest.mark.slow
def test_status_ignores_a_slot_with_the_same_name_on_another_server(
    existing: ExistingOutbox, small_server: Callable[[int], Stack], monkeypatch: pytest.MonkeyPatch
) -> None:
    name, database, stack = existing.name, existing.database.name, existing.database.server
    existing.start_tables(TABLE, tables_connector())
    other = small_server(18)
    with psycopg.connect(other.conninfo(), autocommit=True) as conn:
        conn.execute(f"CREATE DATABASE {database}".encode())
    with psycopg.connect(other.conninfo(database), autocommit=True) as conn:
        conn.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput', temporary => true)", (name,))
        monkeypatch.setenv("OUTBOX_PG_ADMIN", other.conninfo())
        assert status_of(existing)["slot"]["active_pid"] != conn.info.backend_pid, "the connector's own login"

        role = f"{name}_cdc"
        existing.sql(f"CREATE ROLE {role} SUPERUSER LOGIN PASSWORD '{stack.environ['OUTBOX_CDC_PASSWORD']}'")
        try:
            login = {"database.user": role, "database.password": "${env:OUTBOX_CDC_PASSWORD}"}
            existing.client.put_config(name, existing.config(tables_connector(**login)))
            unreachable = status_of(existing)
            assert (unreachable["verdict"], unreachable["slot"]) == ("postgres_unreachable", None)
            variable = f"OUTBOX_PG_ADMIN_127_0_0_1_{stack.environ['PGPORT']}"
            assert variable in unreachable["next_step"]["advice"]
            fleet = existing.run("--json", "--url", stack.connect_url, exits=None).document()
            assert [one["slot"] for one in fleet["pipelines"] if one["pipeline"] == name] == [None]
            for command in (("doctor",), ("slots",), ("connectors", "offsets", "show")):
                assert variable in existing.run("--connector", name, *command, exits=ExitCode.UNREACHABLE).err

            monkeypatch.setenv(variable, stack.conninfo())
            assert status_of(existing)["slot"]["active_pid"] != conn.info.backend_pid
        finally:
            existing.client.delete(name)
            existing.sql(f"DROP ROLE {role}")

        # Closing the connection does not wait for its backend, whose slot would keep the database in use.
        conn.execute("SELECT pg_drop_replication_slot(%s)", (name,))
    with psycopg.connect(other.conninfo(), autocommit=True) as conn:
        conn.execute(f"DROP DATABASE {database} WITH (FORCE)".encode())


@pytest.mark.slow
def test_status_finds_the_slot_by_the_connector_offset_if_the_hostname_is_unresolvable(
    existing: ExistingOutbox, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = existing.name
    host = in_file(existing.database.server, "host", existing.database.server.environ["PGHOST"])
    existing.start_tables(TABLE, tables_connector(**{"database.hostname": host}))
    until(lambda: existing.client.offsets(name), "a stored offset")
    assert status_of(existing)["slot"]["name"] == name

    existing.client.stop(name)
    until(lambda: existing.sql(DROP_IF_UNUSED, name), "the slot is released")
    assert status_of(existing)["verdict"] == "slot_missing", "the server is remembered"

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "another machine"))
    unreachable = status_of(existing)
    assert unreachable["verdict"] == "postgres_unreachable"
    assert f"it has no slot {name}" in unreachable["cause"]
