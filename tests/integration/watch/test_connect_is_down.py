"""`status` without a definition, while Kafka Connect does not answer and PostgreSQL does."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import psycopg
import pytest
from psycopg import sql

from fixtures.stack import Database, Stack
from outbox_connectors.errors import ExitCode
from support.free_port import free_port
from support.harness import Answer, run_outboxctl


@pytest.fixture
def with_slot(
    postgres_server: Callable[[int], Stack],
    new_database: Callable[[Stack], Database],
    pipeline_name: str,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> Database:
    """A database with a slot that nobody reads. The environment has no login for it."""
    database = new_database(postgres_server(18))
    with database.connect() as conn:
        conn.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", (pipeline_name,))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("OUTBOX_PG_ADMIN", f"host=127.0.0.1 port={free_port()}")
    return database


def status(*options: str) -> Answer:
    url = f"http://127.0.0.1:{free_port()}"
    answer = run_outboxctl(["--url", url, *options, "status", "--interval", "0.2", "--wait", "0"], ())
    print(answer.out, answer.err)
    return answer


@pytest.mark.parametrize("variable", ["OUTBOX_PG_ADMIN", "OUTBOX_PG_ADMIN_DB_5432"])
def test_status_shows_slots_and_their_time_left_while_kafka_connect_is_down(
    with_slot: Database, pipeline_name: str, variable: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(variable, with_slot.conninfo)
    answer = status("--connector", "orders")
    assert answer.code in (ExitCode.WARNING, ExitCode.CRITICAL)  # another test may have left a slot
    assert "connect_unreachable" in answer.out.splitlines()[0]
    assert pipeline_name in answer.out

    named = status("--json", "--connector", "orders", "--slot", pipeline_name).document()
    assert (named["verdict"], named["slot"]["name"]) == ("connect_unreachable", pipeline_name)
    assert "time left" in named["cause"]
    assert named["slots"][0]["ours"]


def test_status_shows_a_slot_even_if_its_database_rejects_connections(
    with_slot: Database, pipeline_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OUTBOX_PG_ADMIN", with_slot.server.conninfo())
    close = sql.SQL("ALTER DATABASE {} ALLOW_CONNECTIONS false").format(sql.Identifier(with_slot.name))
    with psycopg.connect(with_slot.server.conninfo(), autocommit=True) as conn:
        conn.execute(close)

    answer = status("--json", "--connector", "orders", "--slot", pipeline_name)
    assert answer.code == ExitCode.WARNING
    assert answer.document()["slot"]["name"] == pipeline_name


def test_the_status_overview_lists_slots_while_kafka_connect_is_down(
    with_slot: Database, pipeline_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OUTBOX_PG_ADMIN", with_slot.conninfo)
    answer = status()
    row = next(line for line in answer.out.splitlines() if pipeline_name in line)
    assert "connect_unreachable" in row
    assert "unknown" not in answer.out.splitlines()[-1]  # Connect is not counted as a pipeline
    assert "Kafka Connect" in answer.err


@pytest.mark.usefixtures("with_slot")
def test_status_fails_when_neither_postgres_nor_kafka_connect_responds() -> None:
    answer = status("--connector", "orders")
    assert answer.code == ExitCode.UNREACHABLE
    assert "PGHOST" in answer.err
    assert "Kafka Connect" in answer.err
