"""PostgreSQL enforces `outbox.rows: kept`, and its catalog tells whether it always has."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import replace
from typing import LiteralString

import psycopg
import pytest
from psycopg import sql

from fixtures.stack import Database
from outbox_connectors.definition import Partitioning, RowPolicy
from outbox_connectors.findings import Finding
from outbox_pipeline import outbox
from outbox_pipeline.diagnostics import delete_exemptions
from outbox_pipeline.frameworks import ddl
from outbox_pipeline.reconciliation import kept_rows
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import delete_trigger
from support.reconciliation_model import DEFINITION
from support.waiting import until

pytestmark = pytest.mark.stack

TABLE = DEFINITION.outbox.table


def migrate(conn: Connection, rows: RowPolicy = RowPolicy.KEPT) -> None:
    daily = replace(DEFINITION.outbox, partition=Partitioning.DAILY, rows=rows)
    conn.execute(ddl.outbox_script(replace(DEFINITION, captured=daily)).encode())


def add(conn: Connection, *, keep: bool = True) -> None:
    with conn.transaction():
        outbox.add(conn, {}, aggregate_type="order", aggregate_id="1", event_type="Placed", keep=keep)


def has_always_kept_rows(conn: Connection) -> bool:
    return kept_rows.kept_since(delete_trigger.read(conn, TABLE), None) is not None


@pytest.fixture
def conn(database: Database) -> Iterator[Connection]:
    with database.connect() as conn:
        migrate(conn)
        yield conn


def test_deleting_outbox_rows_is_rejected_unless_explicitly_allowed(conn: Connection) -> None:
    conn.execute("DELETE FROM outbox")  # without rows
    add(conn)
    [(of_partition,)] = conn.execute("SELECT 'DELETE FROM ' || tableoid::regclass FROM outbox")
    for statement in ("DELETE FROM outbox", of_partition):
        with pytest.raises(psycopg.Error, match=r"outboxctl prune.*outbox\.rows: deleted") as refusal:
            conn.execute(statement)

    with conn.transaction():
        conn.execute(str(refusal.value.diag.message_primary).split('"')[-2].encode())
        assert conn.execute("DELETE FROM outbox").rowcount == 1
    with pytest.raises(psycopg.errors.RaiseException):
        add(conn, keep=False)


def test_a_migration_enables_or_disables_the_delete_trigger_as_configured(conn: Connection) -> None:
    migrate(conn, RowPolicy.DELETED)
    add(conn, keep=False)
    migrate(conn)
    assert (delete_trigger.is_enabled(conn, TABLE), has_always_kept_rows(conn)) == (True, False)

    conn.execute("DROP TRIGGER keep_rows ON outbox")
    migrate(conn)
    assert (delete_trigger.is_enabled(conn, TABLE), has_always_kept_rows(conn)) == (True, False)


def test_disabling_or_replacing_the_outbox_delete_protection_is_detectable_afterwards(
    conn: Connection,
) -> None:
    before = delete_trigger.read(conn, TABLE)
    harmless: tuple[LiteralString, ...] = (
        "CREATE TABLE outbox_old PARTITION OF outbox FOR VALUES FROM ('2001-01-01') TO ('2001-01-02')",
        "ALTER TABLE outbox ADD COLUMN note text, ENABLE TRIGGER ALL, OWNER TO pg_database_owner",
        "TRUNCATE outbox",
        "VACUUM (FULL, FREEZE) outbox, pg_trigger, pg_depend",
        "DROP TABLE outbox_old",
    )
    for statement in harmless:
        conn.execute(statement)
        migrate(conn)
        assert delete_trigger.read(conn, TABLE) == before
    assert has_always_kept_rows(conn)

    with conn.transaction(force_rollback=True):
        conn.execute(delete_trigger.ddl(TABLE)[1].as_bytes(conn).replace(b"CREATE", b"CREATE OR REPLACE"))
        assert not has_always_kept_rows(conn)

    conn.execute("ALTER TABLE outbox_default DISABLE TRIGGER keep_rows")
    assert not delete_trigger.is_enabled(conn, TABLE)
    conn.execute("ALTER TABLE outbox ENABLE TRIGGER keep_rows")
    assert (delete_trigger.is_enabled(conn, TABLE), has_always_kept_rows(conn)) == (True, False)


@pytest.fixture
def role(conn: Connection, pipeline_name: str) -> Iterator[str]:
    """A role without privileges, whose name needs quotes."""
    name = f"Clean-up {pipeline_name}"
    conn.execute(sql.SQL("CREATE ROLE {}").format(sql.Identifier(name)))
    yield name
    conn.execute(sql.SQL("DROP ROLE {}").format(sql.Identifier(name)))


def exemptions(database: Database) -> list[Finding]:
    with database.connect() as new_session:
        return list(delete_exemptions.check(new_session, TABLE))


@pytest.mark.parametrize(
    ("target", "scope"),
    [
        ('ROLE "{role}"', "role {role}"),
        ('ROLE "{role}" IN DATABASE "{database}"', "role {role} in database {database}"),
        ('DATABASE "{database}"', "database {database}"),
        ("ROLE ALL", "all roles"),
        ("SYSTEM", "the whole server"),
    ],
    ids=["role", "role_in_database", "database", "all_roles", "server"],
)
def test_a_default_setting_that_allows_outbox_deletes_is_reported_with_a_working_fix(
    database: Database, conn: Connection, role: str, target: str, scope: str
) -> None:
    names = {"role": role, "database": conn.info.dbname}
    alter = f"ALTER {target.format(**names)}"
    assert exemptions(database) == []

    conn.execute("SET outbox.allow_delete = off")  # ALTER SYSTEM of older servers wants a known parameter
    conn.execute(f"{alter} SET outbox.allow_delete = on".encode())
    try:
        conn.execute("SELECT pg_reload_conf()")
        [finding] = until(lambda: exemptions(database), "the reload")
        assert f"is always on for {scope.format(**names)}," in finding.cause

        [command] = finding.next_step.command_lines
        with database.connect() as new_session:
            for statement in shlex.split(command)[2::2]:
                new_session.execute(statement.encode())
        until(lambda: not exemptions(database), "the reload")
    finally:
        conn.execute(f"{alter} RESET outbox.allow_delete".encode())
        conn.execute("SELECT pg_reload_conf()")


def test_a_setting_that_allows_outbox_deletes_is_not_reported_if_it_has_no_effect(
    database: Database, conn: Connection, role: str
) -> None:
    alter, here = f'ALTER ROLE "{role}"', f'IN DATABASE "{conn.info.dbname}"'
    conn.execute(f"{alter} IN DATABASE postgres SET outbox.allow_delete = on".encode())
    assert exemptions(database) == []

    conn.execute(f"{alter} SET outbox.allow_delete = on".encode())
    conn.execute(f"{alter} {here} SET outbox.allow_delete = off".encode())
    assert exemptions(database) == []

    conn.execute(f"{alter} {here} RESET outbox.allow_delete".encode())
    migrate(conn, RowPolicy.DELETED)
    assert exemptions(database) == []
