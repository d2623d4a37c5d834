"""What a connector's role is said to lack is compared with what PostgreSQL lets that role do."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Iterator

import psycopg
import pytest
from psycopg.sql import SQL, Identifier

from fixtures.stack import Database, Stack
from outbox_connectors.findings import Finding, Severity
from outbox_pipeline.database_checks import database_checks
from outbox_pipeline.database_checks.database_checks import ConnectorState
from support.waiting import PATIENCE_SECONDS

TABLES = """
CREATE TABLE orders (id int PRIMARY KEY, tenant int); INSERT INTO orders VALUES (1, 1), (2, 2);
CREATE TABLE beat (id serial PRIMARY KEY, at timestamptz);
CREATE SCHEMA ops; CREATE TABLE ops."Beat" (id int PRIMARY KEY, at timestamptz);
CREATE PUBLICATION dbz_publication FOR TABLE orders, beat, ops."Beat";
REVOKE CREATE ON SCHEMA public FROM PUBLIC;
REVOKE EXECUTE ON FUNCTION pg_logical_emit_message(boolean, text, text, boolean) FROM PUBLIC
"""
HEARTBEAT_QUERIES = (
    "UPDATE public.beat SET at = now()",
    "update BEAT set at = now() where id = 1;",
    "INSERT INTO beat (at) VALUES ('2026-01-01') -- update orders",
    "INSERT INTO beat(id, at) VALUES (1, now())\nON CONFLICT(id) DO UPDATE SET at = excluded.at",
    'WITH old AS (DELETE FROM ops."Beat") INSERT INTO ops."Beat" VALUES (1, now())',
    "CREATE TABLE IF NOT EXISTS beat (id serial PRIMARY KEY); TRUNCATE beat; INSERT INTO beat DEFAULT VALUES",
    "MERGE INTO beat USING (SELECT 1 AS id) AS s ON beat.id = s.id WHEN MATCHED THEN UPDATE SET at = now()",
    "SELECT pg_logical_emit_message(false, 'heartbeat', now()::text)",
)
TENANT = "USING (tenant = nullif(current_setting('app.tenant', true), '')::int)"
POLICIES = (
    (),
    (TENANT,),
    ("USING (false)",),
    ("USING (tenant::text = current_user)",),
    ("USING (true)", f"AS RESTRICTIVE {TENANT}"),
    ("USING (tenant = 1)",),
    (TENANT, "TO {role} USING (tenant = 1)"),
    (TENANT, "TO {role} USING (true)"),
)


@pytest.fixture
def role(own_roles: Callable[[Stack, str], None], postgres: Stack, pipeline_name: str) -> str:
    own_roles(postgres, pipeline_name)
    return pipeline_name


@pytest.fixture
def conn(role: str, database: Database) -> Iterator[psycopg.Connection]:
    with database.connect() as session:
        session.execute(TABLES)
        session.execute(f"CREATE ROLE {role} REPLICATION; GRANT SELECT ON orders TO {role}".encode())
        yield session


def findings(conn: psycopg.Connection, role: str, properties: dict[str, str]) -> dict[str, Finding]:
    config = {"plugin.name": "pgoutput", "database.user": role, "table.include.list": "public.orders"}
    database = database_checks.read(conn, config | properties, None)
    return {one.code: one for one in database_checks.findings(database, ConnectorState(is_new=True))}


def rows_as(conn: psycopg.Connection, role: str, statement: str) -> int | None:
    """Run a statement as the role, and return its row count, or None if the role lacks a privilege."""
    try:
        with conn.transaction(force_rollback=True):
            conn.execute(SQL("SET LOCAL ROLE {}").format(Identifier(role)))
            return conn.execute(statement.encode()).rowcount
    except psycopg.errors.InsufficientPrivilege:
        return None


def heartbeat(query: str) -> dict[str, str]:
    return {"heartbeat.interval.ms": "10000", "heartbeat.action.query": query}


def test_a_heartbeat_query_needs_exactly_the_advised_grants(conn: psycopg.Connection, role: str) -> None:
    for query in HEARTBEAT_QUERIES:
        step = findings(conn, role, heartbeat(query))["missing_privilege"].next_step
        grants = re.findall(r"'GRANT (.*?) TO '", step.command_line)

        for omitted in (None, *grants):
            with conn.transaction(force_rollback=True):
                for grant in set(grants) - {omitted}:
                    conn.execute(f"GRANT {grant} TO {role}".encode())
                fails = rows_as(conn, role, query) is None
                assert fails == (omitted is not None), (query, omitted)
                assert fails == ("missing_privilege" in findings(conn, role, heartbeat(query))), query


def test_the_suggested_command_grants_access_to_the_debezium_signal_table(
    conn: psycopg.Connection, role: str, database: Database
) -> None:
    signals = {"signal.data.collection": "ops.Beat"}
    assert "missing_privilege" not in findings(conn, role, signals | {"read.only": "true"})

    step = findings(conn, role, signals)["missing_privilege"].next_step
    script = f'CONNECTOR_ROLE={role}; {step.command_line} -d "$0"'
    subprocess.run(["bash", "-c", script, database.conninfo], check=True, timeout=PATIENCE_SECONDS)
    assert rows_as(conn, role, 'INSERT INTO ops."Beat" VALUES (1)') == 1
    assert "missing_privilege" not in findings(conn, role, signals)


def test_connector_checks_report_a_missing_heartbeat_table_and_missing_ownership(
    conn: psycopg.Connection, role: str
) -> None:
    misspelt = findings(conn, role, heartbeat("UPDATE baet SET at = now()"))
    assert "needs table baet" in misspelt["no_such_table"].cause

    autoset = {"replica.identity.autoset.values": "public.orders:FULL"}
    assert "does not own public.orders" in findings(conn, role, autoset)["missing_privilege"].cause
    conn.execute("ALTER TABLE orders REPLICA IDENTITY FULL")
    assert "missing_privilege" not in findings(conn, role, autoset)


def test_row_level_security_that_hides_all_rows_from_the_connector_is_critical(
    conn: psycopg.Connection, role: str
) -> None:
    conn.execute("ALTER TABLE orders ENABLE ROW LEVEL SECURITY; ANALYZE orders")
    for policies in POLICIES:
        with conn.transaction(force_rollback=True):
            for number, policy in enumerate(policies):
                conn.execute(f"CREATE POLICY p{number} ON orders {policy.format(role=role)}".encode())

            visible = rows_as(conn, role, "SELECT * FROM orders")
            finding = findings(conn, role, {}).get("row_security")
            expected = {0: Severity.CRITICAL, 1: Severity.WARNING, 2: None}[visible or 0]
            assert (finding.severity if finding else None) is expected, policies


def test_publication_advice_includes_the_table_of_the_heartbeat_query(
    conn: psycopg.Connection, role: str
) -> None:
    properties = heartbeat("UPDATE beat SET at = now()") | {"publication.autocreate.mode": "disabled"}
    assert "includes ops.Beat, which" in findings(conn, role, properties)["not_included"].cause

    conn.execute("DROP PUBLICATION dbz_publication")
    step = findings(conn, role, properties)["publication_missing"].next_step
    assert "FOR TABLE public.orders, public.beat;" in step.command_line


def test_reported_snapshot_timeouts_match_a_new_session_of_the_connector_role(
    conn: psycopg.Connection, role: str, database: Database
) -> None:
    conn.execute(f"ALTER ROLE {role} LOGIN PASSWORD 'for-this-test'; SET statement_timeout = '7s'".encode())
    names = ["idle_in_transaction_session_timeout", "statement_timeout"]
    names += ["transaction_timeout"] if conn.info.server_version >= 170000 else []

    def check() -> Finding | None:
        with psycopg.connect(database.conninfo, user=role, password="for-this-test") as session:
            query = "SELECT name, setting::float / 1000 FROM pg_settings WHERE name = ANY(%s)"
            actual: dict[str, float] = dict(session.execute(query, [names]).fetchall())
        finding = findings(conn, role, {}).get("snapshot_timeout")
        short = {name: seconds for name, seconds in actual.items() if 0 < seconds < 600}
        assert (finding.evidence["timeouts"] if finding else {}) == short
        return finding

    assert check() is None
    for target, value in (
        (f"ROLE {role} IN DATABASE postgres", "5s"),
        (f"DATABASE {database.name}", "30000"),
        (f"ROLE {role}", "1h"),
        (f"ROLE {role} IN DATABASE {database.name}", "1.5 min"),
    ):
        for name in names:
            conn.execute(f"ALTER {target} SET {name} = '{value}'".encode())
            finding = check()

    assert finding is not None
    own = {"database.initial.statements": ";".join(f"SET {name} = 0" for name in names)}
    for harmless in (own, {"snapshot.mode": "no_data"}):
        assert "snapshot_timeout" not in findings(conn, role, harmless)

    script = f'CONNECTOR_ROLE={role}; {finding.next_step.command_line} -d "$0"'
    subprocess.run(["bash", "-c", script, database.conninfo], check=True, timeout=PATIENCE_SECONDS)
    assert check() is None
