"""`outbox.add_position` numbers the existing rows in the order in which they were written."""

from __future__ import annotations

from dataclasses import replace
from datetime import date
from typing import LiteralString

import psycopg
import pytest

from fixtures.provision import Site
from outbox_connectors.definition import OutboxColumns, TableName
from outbox_pipeline.handle import Pipeline
from outbox_pipeline.provision import tables
from outbox_pipeline.provision.pipeline import execute_sql
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import catalog, server_major

pytestmark = pytest.mark.matrix

TABLE = TableName("public", "Events")
TIME = "100% $position$ 'at'"


def create(conn: Connection, time_type: LiteralString, partitioning: LiteralString = "") -> None:
    conn.execute(f"""
        CREATE TABLE "Events" (
            id uuid DEFAULT gen_random_uuid(), written int, payload text,
            "{TIME}" {time_type} DEFAULT now()
        ) {partitioning}
    """)


def write(conn: Connection, number: int) -> None:
    conn.execute('INSERT INTO "Events" (written, payload) VALUES (%s, %s)', (number, "x" * 1500))


def free_the_first_pages(conn: Connection) -> None:
    """Leave only row 1, in a page behind the free ones, as a clean-up job does."""
    for number in range(-20, 2):
        write(conn, number)
    conn.execute('DELETE FROM "Events" WHERE written < 1')
    conn.execute('VACUUM "Events"')


def add_position(conn: Connection, site: Site, time_column: str = TIME) -> None:
    columns = OutboxColumns(occurred_at=time_column)
    outbox = replace(site.definition.outbox, table=TABLE, columns=columns, add_position=True)
    rights = catalog.read_rights(conn, TABLE.schema)
    planned = tables.plan(tables.read(conn, TABLE), outbox, rights, date(2026, 12, 31))
    execute_sql(Pipeline(conn, replace(site.definition, captured=outbox)), planned)


def assert_numbered_as_written(conn: Connection, rows: int) -> None:
    write(conn, rows + 1)
    numbers = conn.execute('SELECT written, position FROM "Events" ORDER BY written').fetchall()
    assert numbers == [(number, number) for number in range(1, rows + 2)]


@pytest.mark.parametrize(
    ("time_type", "time_column"),
    [("timestamptz", TIME), ("timestamp(0)", TIME), ("timestamp(3)", TIME), ("timestamptz", "")],
)
def test_rows_in_reused_space_keep_their_order(
    site: Site, time_type: LiteralString, time_column: str
) -> None:
    with site.admin() as conn:
        create(conn, time_type)
        free_the_first_pages(conn)
        for number in range(2, 32, 2):
            with conn.transaction():
                write(conn, number)
                write(conn, number + 1)

        add_position(conn, site, time_column)
        assert_numbered_as_written(conn, 31)


def test_a_savepoint_and_an_update_do_not_change_the_order_of_rows_with_times(site: Site) -> None:
    with site.admin() as conn:
        conn.execute("CREATE DOMAIN moment AS timestamptz")
        create(conn, "moment")
        write(conn, 1)
        # This stands in for now(), which falls on a whole millisecond once in a thousand runs.
        conn.execute(f"""ALTER TABLE "Events" ALTER "{TIME}" SET DEFAULT '2999-01-01 00:00:00.000001'""")
        with conn.transaction():
            with conn.transaction():
                write(conn, 2)
            write(conn, 3)
        conn.execute('UPDATE "Events" SET payload = NULL WHERE written = 1')

        add_position(conn, site)
        assert_numbered_as_written(conn, 3)


def test_an_empty_table_begins_at_one(site: Site) -> None:
    with site.admin() as conn:
        create(conn, "timestamptz")
        add_position(conn, site)
        assert_numbered_as_written(conn, 0)


def test_partitions_are_numbered_together_where_they_can_share_an_identity(site: Site) -> None:
    with site.admin() as conn:
        create(conn, "timestamptz", "PARTITION BY LIST (mod(written, 2))")
        conn.execute('CREATE TABLE even PARTITION OF "Events" FOR VALUES IN (0)')
        conn.execute('CREATE TABLE odd PARTITION OF "Events" FOR VALUES IN (1)')
        for number in range(1, 7):
            write(conn, number)

        if server_major(conn) >= 17:
            add_position(conn, site)
            assert_numbered_as_written(conn, 6)
        else:
            with pytest.raises(psycopg.Error, match="identity column"):
                add_position(conn, site)
