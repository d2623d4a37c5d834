"""The history table follows the migrations of an adopted outbox."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, LiteralString

import pytest

from fixtures.relay import Relayed
from fixtures.stack import Database, Stack
from outbox_connectors.errors import ExitCode
from support.waiting import until
from support.workload import define_pipeline

pytestmark = pytest.mark.slow

TABLE = """CREATE TABLE outbox (
    id serial PRIMARY KEY, kind text NOT NULL DEFAULT 'count', key text NOT NULL DEFAULT 'k',
    event_type varchar(10) NOT NULL DEFAULT 'Counted', payload json NOT NULL DEFAULT '{}',
    created_at timestamp NOT NULL DEFAULT now(), note text NOT NULL DEFAULT '12345'
)"""
TYPES = """SELECT attname, atttypid, atttypmod, attnotnull FROM pg_attribute
    WHERE attrelid = %s::regclass AND attnum > 0 AND attname <> 'relayed_at' ORDER BY attnum"""


def execute(relayed: Relayed, statement: LiteralString, *values: str) -> list[Any]:
    with relayed.connect() as conn:
        cursor = conn.execute(statement, values or None)
        return cursor.fetchall() if cursor.description else []


@pytest.fixture
def adopted(
    relay_servers: Stack,
    new_database: Callable[[Stack], Database],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Iterator[Relayed]:
    """An application's table with one row in its history."""
    database = new_database(relay_servers)
    for variable, value in {**relay_servers.environ, "PGDATABASE": database.name}.items():
        monkeypatch.setenv(variable, value)
    monkeypatch.chdir(tmp_path)
    relayed = Relayed(define_pipeline(database, tmp_path).site, tmp_path / "outbox.yaml")
    execute(relayed, TABLE)

    names = ("--pipeline", database.name, "--topic", relayed.definition.kafka.topic)
    columns = ("--column", "aggregate_type=kind", "--column", "aggregate_id=key")
    for command in (("adopt", "--table", "outbox", *names, *columns), ("relay", "--init", "--stripes", "1")):
        done = relayed.run(*command)
        assert done.code == ExitCode.OK, done.err
    assert relayed.run("relay", "--until-empty").code == ExitCode.OK
    execute(relayed, "INSERT INTO outbox DEFAULT VALUES")
    assert relayed.run("relay", "--until-empty").code == ExitCode.OK

    yield relayed
    for process in relayed.started:
        process.kill()
        process.communicate()


def test_the_relay_does_not_keep_resending_rows_that_it_fails_to_archive_after_publishing(
    adopted: Relayed, tmp_path: Path
) -> None:
    execute(adopted, "ALTER TABLE outbox ALTER event_type TYPE varchar(200)")
    execute(adopted, "INSERT INTO outbox (event_type) VALUES ('Counted'), ('CountedOnceMore')")
    assert "column event_type of outbox_history" in adopted.run("--json", "doctor").out

    for _ in range(2):
        done = adopted.run("relay", "--until-empty")
        assert (done.code, "value too long" in done.err) == (ExitCode.FAILED, True), done.err
    adopted.start("--workers", "2", "--log-format", "json", log=(log := tmp_path / "relay.log"))
    until(lambda: "value too long" in log.read_text(), "the real error")
    assert len(adopted.read()) == 3

    assert adopted.run("relay", "--init").code == ExitCode.OK
    adopted.await_left(0)
    assert "outbox_history" not in adopted.run("--json", "doctor").out
    lines = [json.loads(line) for line in log.read_text().splitlines() if "value too long" in line]
    assert [line["level"] for line in lines] == ["warning"]


def test_relay_init_updates_history_column_types_and_keeps_existing_rows(adopted: Relayed) -> None:
    [(created_at,)] = execute(adopted, "SELECT created_at AT TIME ZONE 'UTC' FROM outbox_history")
    execute(
        adopted,
        """ALTER TABLE outbox ALTER id TYPE bigint, ALTER payload TYPE jsonb, ALTER note DROP NOT NULL,
            ALTER created_at TYPE timestamptz, ALTER event_type TYPE text;
        INSERT INTO outbox (id, note) VALUES (3000000000, NULL)""",
    )
    assert adopted.run("relay", "--init", "--dry-run").code == ExitCode.DIFFERENT
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PGTZ", "Asia/Tokyo")
        assert adopted.run("relay", "--init").code == ExitCode.OK

    assert execute(adopted, TYPES, "outbox_history") == execute(adopted, TYPES, "outbox")
    assert execute(adopted, "SELECT created_at FROM outbox_history") == [(created_at,)]
    assert adopted.until_empty()["published"] == 1


def test_relay_init_fails_rather_than_truncate_values_in_the_archive_of_published_rows(
    adopted: Relayed,
) -> None:
    execute(adopted, "ALTER TABLE outbox ALTER note TYPE varchar(3)")
    assert adopted.run("relay", "--init", "--dry-run").code == ExitCode.OK

    execute(adopted, "ALTER TABLE outbox ALTER note TYPE char(3)")
    done = adopted.run("relay", "--init")
    assert (done.code, "column note of outbox_history" in done.err) == (ExitCode.FAILED, True), done.err
    assert execute(adopted, "SELECT note FROM outbox_history") == [("12345",)]

    execute(adopted, "UPDATE outbox_history SET note = '123'")
    assert adopted.run("relay", "--init").code == ExitCode.OK
