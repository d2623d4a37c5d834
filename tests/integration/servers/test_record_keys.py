"""A key column that a filter or the replica identity leaves out gives records a wrong key."""

from __future__ import annotations

import pytest

from fixtures.stack import Database
from outbox_pipeline.database_checks import connector_checks, database_checks, record_keys
from outbox_pipeline.database_checks.database_checks import ConnectorState

CONFIG = {
    "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
    "plugin.name": "pgoutput",
    "publication.name": "own",
    "table.include.list": "public.orders,public.items",
}
TABLES = """
    CREATE TABLE orders (id int PRIMARY KEY, ref text NOT NULL CONSTRAINT by_ref UNIQUE, total int);
    CREATE TABLE items (id int PRIMARY KEY);
    CREATE PUBLICATION own FOR TABLE orders, items;
"""
BY_INDEX = "ALTER TABLE orders REPLICA IDENTITY USING INDEX by_ref"
BY_REF = {"message.key.columns": "public.orders:ref"}
ONLY_ORDERS = {"column.include.list": r"public\.orders\..*"}
WITHOUT_ID = {"column.exclude.list": "public.orders.id"}


@pytest.mark.parametrize(
    ("statement", "properties", "expected"),
    [
        ("", {}, None),
        (BY_INDEX, {}, "REPLICA IDENTITY FULL"),
        (BY_INDEX, BY_REF, None),
        (BY_INDEX, {"skipped.operations": "d"}, None),
        (f"{BY_INDEX}; ALTER TABLE orders DROP CONSTRAINT orders_pkey", {}, None),
        ("", BY_REF, "REPLICA IDENTITY FULL"),
        ("", {"message.key.columns": "public.other:ref;(.*).orders:ID"}, None),
        ("ALTER TABLE orders REPLICA IDENTITY FULL", BY_REF, None),
        ("ALTER PUBLICATION own SET (publish = 'insert, update')", BY_REF, None),
        ("CREATE PUBLICATION other FOR TABLE orders (id)", BY_REF, "set message.key.columns"),
        ("", WITHOUT_ID, "public.orders.id"),
        ("", WITHOUT_ID | {"snapshot.mode": "no_data"}, None),
        ("", {"column.exclude.list": "public.orders.total"}, None),
        ("", ONLY_ORDERS, "public.items.id"),
        ("", ONLY_ORDERS | {"heartbeat.action.query": "UPDATE items SET id = 1"}, None),
        ("", {"column.include.list": "public.orders.(id|total),public.items.id"}, None),
        ("", {"column.include.list": "${env:COLUMNS}"}, None),
    ],
)
def test_connector_check_reports_a_key_column_only_if_debezium_would_omit_its_value(
    database: Database, statement: str, properties: dict[str, str], expected: str | None
) -> None:
    with database.connect() as conn:
        conn.execute((TABLES + statement).encode())
        source = database_checks.read(conn, CONFIG | properties, None)

    findings = connector_checks.run(CONFIG | properties, source, ConnectorState()).of_database
    texts = [f"{one.cause} {one.next_step}" for one in findings if one.code == record_keys.CODE]
    assert [(expected or "") in text for text in texts] == ([True] if expected else [])


def test_status_reports_wrong_keys_on_delete_records_only_after_rows_are_deleted(database: Database) -> None:
    def is_present() -> bool:
        source = database_checks.read(conn, CONFIG | BY_REF, None)
        problems = connector_checks.run(CONFIG | BY_REF, source, ConnectorState()).present_problems
        return record_keys.CODE in [problem.code for problem in problems]

    with database.connect() as conn:
        conn.execute(TABLES)
        conn.execute("INSERT INTO orders VALUES (1, 'a')")
        assert not is_present()
        conn.execute("DELETE FROM orders; SELECT pg_stat_force_next_flush()")
        assert is_present()
