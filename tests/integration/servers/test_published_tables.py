"""The tables that count as published are those whose rows a slot sends, also while they are locked."""

from __future__ import annotations

from collections.abc import Callable

import psycopg
import pytest
from psycopg.sql import SQL

from fixtures.stack import Database, Stack
from outbox_connectors.definition import TableName
from outbox_pipeline.servers.postgres import captured_tables, catalog, server_major

pytestmark = pytest.mark.matrix

SCHEMA = """
    CREATE SCHEMA other;
    CREATE TABLE plain (origin text);
    CREATE TABLE other.plain (origin text);
    CREATE TABLE parent (origin text);
    CREATE TABLE child () INHERITS (parent);
    CREATE TABLE root (origin text) PARTITION BY LIST (origin);
    CREATE TABLE near PARTITION OF root FOR VALUES IN ('<public.near>');
    CREATE TABLE other.middle PARTITION OF root DEFAULT PARTITION BY LIST (origin);
    CREATE TABLE far PARTITION OF other.middle DEFAULT;
"""
WITH_ROWS = ("public.plain", "other.plain", "public.parent", "public.child", "public.near", "public.far")
FIRST_MAJOR_BY_CLAUSE = {
    "": 14,
    "FOR TABLE plain, parent": 14,
    "FOR TABLE ONLY parent, near": 14,
    "FOR TABLE root": 14,
    "FOR TABLE other.middle": 14,
    "FOR ALL TABLES": 14,
    "FOR TABLES IN SCHEMA other": 15,
    "FOR ALL SEQUENCES": 19,
    "FOR ALL TABLES EXCEPT (TABLE plain, TABLE parent)": 19,
    "FOR ALL TABLES EXCEPT (TABLE root, TABLE ONLY parent), ALL SEQUENCES": 19,
}


def tables_sent(conn: psycopg.Connection, slot: str, publication: str) -> set[str]:
    peek = (
        "SELECT data FROM "
        "pg_logical_slot_peek_binary_changes(%s, NULL, NULL, 'proto_version', '1', 'publication_names', %s)"
    )
    stream = b"".join(data for (data,) in conn.execute(peek, (slot, publication)))
    return {table for table in WITH_ROWS if f"<{table}>".encode() in stream}


def tables_reported(conn: psycopg.Connection, publication: str) -> set[str]:
    live = captured_tables.read(conn, {"plugin.name": "pgoutput", "publication.name": publication})
    reported = {table.name for table in live.captured}

    for table in WITH_ROWS:
        as_outbox = catalog.read_publication(conn, publication, TableName(*table.split(".")))
        assert as_outbox is not None
        assert as_outbox.covers_table == (table in reported), table
    return reported


def test_the_tables_reported_as_published_match_what_the_slot_sends(
    server: Stack, new_database: Callable[[Stack], Database], pipeline_name: str
) -> None:
    database = new_database(server)
    with database.connect() as conn, database.connect() as migration:
        conn.execute(SCHEMA)
        clauses = {
            f"p{number}_{via_root}": f"{clause} WITH (publish_via_partition_root = {via_root})"
            for number, (clause, major) in enumerate(FIRST_MAJOR_BY_CLAUSE.items())
            for via_root in ("true", "false")
            if major <= server_major(conn)
        }
        for name, clause in clauses.items():
            conn.execute(f"CREATE PUBLICATION {name} {clause}")

        conn.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", (pipeline_name,))
        conn.execute("SET synchronous_commit = on; SET lock_timeout = '5s'")
        for table in WITH_ROWS:
            conn.execute(SQL("INSERT INTO {} VALUES ({})").format(SQL(table), f"<{table}>"))

        for name, clause in clauses.items():
            sent = tables_sent(conn, pipeline_name, name)
            assert tables_reported(conn, name) == sent, clause
            with migration.transaction():
                migration.execute("LOCK TABLE plain, other.plain, parent, root")
                assert tables_reported(conn, name) == sent, f"{clause}, locked"
