"""Replacing a publication of all tables loses no change. The reference is what pgoutput sends."""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Callable

import psycopg
import pytest

from fixtures.stack import Database, Stack
from fixtures.tiers import on_each
from local_stack.programs import MAJORS
from outbox_connectors.findings import NextStep
from outbox_pipeline.database_checks import database_checks
from outbox_pipeline.database_checks.database_checks import ConnectorState
from support import pages
from support.waiting import PATIENCE_SECONDS

TABLES = (
    "CREATE TABLE customers (id text PRIMARY KEY); CREATE TABLE orders (id text PRIMARY KEY); "
    "CREATE TABLE log (id text); CREATE PUBLICATION dbz_publication FOR ALL TABLES"
)
CREATE_SLOT = "SELECT pg_create_logical_replication_slot(%s, 'pgoutput')"
CHANGES = (
    "SELECT data FROM pg_logical_slot_get_binary_changes"
    "(%s, NULL, NULL, 'proto_version', '1', 'publication_names', 'dbz_publication')"
)
(OF_GUIDE,) = pages.code("how-to/existing/watch-debezium", "sql")


def set_up(database: Database) -> None:
    with database.connect() as conn:
        conn.execute(TABLES)
        conn.execute(CREATE_SLOT, [database.name])


def printed_step(
    database: Database, tables: str = "public.customers,public.orders", heartbeat_query: str = ""
) -> NextStep | None:
    config = {"plugin.name": "pgoutput", "slot.name": database.name, "table.include.list": tables}
    config["heartbeat.action.query"] = heartbeat_query
    with database.connect() as conn:
        findings = database_checks.findings(database_checks.read(conn, config, None), ConnectorState())
    return next((finding.next_step for finding in findings if finding.code == "wide_publication"), None)


def succeeds(database: Database, psql: str) -> bool:
    command = ["bash", "-c", f"{psql} -d {shlex.quote(database.conninfo)}"]
    return subprocess.run(command, check=False, timeout=PATIENCE_SECONDS).returncode == 0


@pytest.mark.parametrize("source", ["doctor", "guide"])
@pytest.mark.parametrize("major", on_each((min(MAJORS), max(MAJORS))))
def test_narrowing_an_all_tables_publication_loses_no_row_of_an_open_transaction(
    postgres_server: Callable[[int], Stack],
    new_database: Callable[[Stack], Database],
    major: int,
    source: str,
) -> None:
    database = new_database(postgres_server(major))
    set_up(database)
    step = printed_step(database)
    assert step is not None
    command = step.command_line if source == "doctor" else f"psql -c {shlex.quote(OF_GUIDE)}"

    with database.connect() as conn, psycopg.connect(database.conninfo) as writer:
        # pgoutput would skip this row if the publication were replaced before its commit.
        writer.execute("INSERT INTO orders VALUES ('row-1')")
        assert not succeeds(database, command)
        conn.execute("INSERT INTO customers VALUES ('row-2')")
        writer.commit()

        writer.execute("INSERT INTO log VALUES ('not captured')")
        assert succeeds(database, command)
        conn.execute("INSERT INTO customers VALUES ('row-3')")
        writer.execute("INSERT INTO orders VALUES ('row-4')")
        writer.commit()

        conn.execute("DELETE FROM log")
        sent = b" ".join(data for (data,) in conn.execute(CHANGES, [database.name]))

    assert sorted(re.findall(rb"row-(\d)", sent)) == [b"1", b"2", b"3", b"4"]
    assert printed_step(database) is None
    assert not succeeds(database, step.command_line), "it would remove the tables that were added since"


def test_no_command_to_narrow_a_publication_is_suggested_if_its_tables_may_be_needed(
    database: Database,
) -> None:
    set_up(database)
    assert printed_step(database, "public.orders,public.log") is None
    by_pattern, earlier = printed_step(database, "public.order.*"), printed_step(database)
    assert by_pattern is not None
    assert earlier is not None
    assert not by_pattern.command_lines

    with database.connect() as conn:
        conn.execute(CREATE_SLOT, [f"{database.name}_other"])
    shared = printed_step(database)
    assert shared is not None
    assert not shared.command_lines
    assert not succeeds(database, earlier.command_line)


def test_narrowing_a_publication_keeps_the_heartbeat_table_but_not_lookalikes(
    database: Database,
) -> None:
    set_up(database)
    with database.connect() as conn:
        conn.execute("CREATE TABLE pulse (id int PRIMARY KEY); CREATE TABLE device_heartbeats (id int)")
        conn.execute("CREATE VIEW pulse_view AS TABLE pulse")

        for hiding in ("SELECT beat()", "${env:QUERY}", "INSERT INTO pulse_view VALUES (1)"):
            step = printed_step(database, heartbeat_query=hiding)
            assert step is not None
            assert not step.command_lines
            assert "heartbeat.action.query" in str(step.advice)

        of_messages = printed_step(database, heartbeat_query="SELECT pg_logical_emit_message(false, 'a', '')")
        assert of_messages is not None
        assert of_messages.command_lines

        step = printed_step(database, heartbeat_query="UPDATE pulse SET id = 1")
        assert step is not None
        assert succeeds(database, step.command_line)
        published = conn.execute("SELECT tablename FROM pg_publication_tables ORDER BY 1").fetchall()
        assert published == [("customers",), ("orders",), ("pulse",)]
        conn.execute("DELETE FROM device_heartbeats")


def test_narrowing_a_publication_keeps_a_newly_created_heartbeat_table(database: Database) -> None:
    set_up(database)
    earlier = printed_step(database)
    assert earlier is not None
    heartbeat = f"debezium_heartbeat_{database.name}"
    with database.connect() as conn:
        conn.execute(f"CREATE TABLE {heartbeat} (id int PRIMARY KEY)".encode())
        assert not succeeds(database, earlier.command_line)

        later = printed_step(database)
        assert later is not None
        assert succeeds(database, later.command_line)
        assert (heartbeat,) in conn.execute("SELECT tablename FROM pg_publication_tables").fetchall()
