"""Printed SQL that ends a session or can cost a slot does nothing once the state has changed."""

from __future__ import annotations

import subprocess
from contextlib import closing
from dataclasses import replace

import pytest
from psycopg import sql

from fixtures.stack import Database
from outbox_connectors.findings import NextStep
from outbox_pipeline.servers.postgres.catalog import read_slots
from outbox_pipeline.servers.postgres.positions import end_session
from outbox_pipeline.servers.postgres.shell_commands import CommandTarget
from outbox_pipeline.watch.rules.next_steps import limit_wal
from support.waiting import PATIENCE_SECONDS, until
from support.watch_samples import POSTGRES

HOLD_A_SLOT = "SELECT pg_create_logical_replication_slot(%s, 'pgoutput', temporary => true)"


def paste(database: Database, step: NextStep) -> subprocess.CompletedProcess[str]:
    command = CommandTarget(conninfo=database.conninfo).address(step).command_line
    return subprocess.run(
        ["bash", "-c", command], capture_output=True, text=True, check=False, timeout=PATIENCE_SECONDS
    )


def test_suggested_sql_to_end_a_session_spares_a_newer_session_with_the_same_pid(database: Database) -> None:
    with database.connect() as conn, closing(database.connect()) as other:
        other.execute(HOLD_A_SLOT, (database.name,))
        holder = read_slots(conn)[database.name].sender
        assert holder is not None
        assert holder.started_at is not None
        earlier = replace(holder, started_at=holder.started_at - 1)
        assert "(0 rows)" in paste(database, NextStep("", (end_session(earlier),))).stdout
        assert "(1 row)" in paste(database, NextStep("", (end_session(holder),))).stdout
        until(lambda: database.name not in read_slots(conn), "the session has ended")


@pytest.mark.parametrize(("limit", "is_set"), [("1MB", False), ("900GB", True)])
def test_a_suggested_sql_fix_does_not_set_a_wal_limit_that_a_slot_already_exceeds(
    database: Database, limit: str, is_set: bool
) -> None:
    written = "SELECT FROM pg_file_settings WHERE name = 'max_slot_wal_keep_size' AND setting = %s"
    with database.connect() as conn:
        without_asserts = sql.SQL("ALTER DATABASE {} SET plpgsql.check_asserts = off")
        conn.execute(without_asserts.format(sql.Identifier(database.name)))
        conn.execute(HOLD_A_SLOT, (database.name,))
        conn.execute("SELECT pg_logical_emit_message(true, 'wal', repeat('x', 2000000))")
        try:
            done = paste(database, limit_wal(POSTGRES.server, limit, ""))
            assert (done.returncode == 0, "a slot keeps more" not in done.stderr) == (is_set, is_set)
            assert bool(conn.execute(written, (limit,)).fetchall()) is is_set
        finally:
            conn.execute("ALTER SYSTEM RESET max_slot_wal_keep_size")
            conn.execute("SELECT pg_reload_conf()")
