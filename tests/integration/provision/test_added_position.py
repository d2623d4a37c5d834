"""`outbox.add_position` numbers the existing rows in the order in which they were written."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from datetime import date
from typing import LiteralString

import psycopg
import pytest
from psycopg import sql

from fixtures.stack import Stack
from outbox_connectors.definition import Definition, OutboxColumns, RowPolicy, TableName
from outbox_connectors.errors import Refused
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import tables
from outbox_pipeline.provision.pipeline import execute_sql, table_steps
from outbox_pipeline.reconciliation import Reconciler
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import ObjectPlan, State
from outbox_pipeline.servers.postgres import catalog, live_table, outbox_shape, position_column, server_major
from support.fewer_majors import by_default_on
from support.harness import PASSWORD, Site
from support.waiting import until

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
    planned = tables.plan(live_table.read(conn, TABLE), outbox, rights, date(2026, 12, 31))
    execute_sql(Pipeline(conn, replace(site.definition, captured=outbox)), planned)


def of_events(site: Site, *, add_position: bool) -> Definition:
    columns = OutboxColumns(occurred_at=TIME)
    outbox = replace(
        site.definition.outbox,
        table=TABLE,
        columns=columns,
        add_position=add_position,
        rows=RowPolicy.DELETED,
    )
    return replace(site.definition, captured=outbox)


def plan_table(conn: Connection, site: Site) -> ObjectPlan:
    return next(table_steps(Pipeline(conn, of_events(site, add_position=True)))).plan()


def assert_numbered_as_written(conn: Connection, rows: int) -> None:
    write(conn, rows + 1)
    numbers = conn.execute('SELECT written, position FROM "Events" ORDER BY written').fetchall()
    assert numbers == [(number, number) for number in range(1, rows + 2)]


@pytest.mark.parametrize(
    ("time_type", "time_column"),
    [("timestamptz", TIME), ("timestamp(0)", TIME), ("timestamp(3)", TIME), ("timestamptz", "")],
)
@by_default_on(14, 19)
def test_adding_a_position_column_numbers_rows_in_write_order_even_in_reused_pages(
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


def test_adding_a_position_column_keeps_write_order_despite_savepoints_and_updates(site: Site) -> None:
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


def test_a_row_order_column_added_to_an_empty_outbox_table_starts_at_one(site: Site) -> None:
    with site.admin() as conn:
        create(conn, "timestamptz")
        add_position(conn, site)
        assert_numbered_as_written(conn, 0)


def test_adding_a_position_column_to_a_partitioned_table_requires_postgres_17(site: Site) -> None:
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
            assert "PostgreSQL 17 or later" in plan_table(conn, site).why
            with pytest.raises(psycopg.Error, match="identity column"):
                add_position(conn, site)


@by_default_on(14, 19)
def test_the_lock_time_for_adding_a_position_column_is_estimated_even_without_statistics(site: Site) -> None:
    expected = "blocks its readers and writers for about 2 s (an estimated 100,000 rows)"
    definition = of_events(site, add_position=False)
    with site.admin() as conn:
        create(conn, "timestamptz", "WITH (autovacuum_enabled = false)")
        assert "for less than a second" in position_column.estimate_rewrite(conn, TABLE)
        with site.admin() as writer:  # a session reports its counts when it ends
            writer.execute('INSERT INTO public."Events" (written) SELECT generate_series(1, 100000)')
        until(lambda: expected in position_column.estimate_rewrite(conn, TABLE), "the count of the rows")

        conn.execute("SELECT pg_stat_reset()")
        until(lambda: expected not in position_column.estimate_rewrite(conn, TABLE), "the reset")
        assert re.search(r"estimated [23]\d,000 rows", position_column.estimate_rewrite(conn, TABLE))

        conn.execute('ANALYZE "Events"')
        assert expected in plan_table(conn, site).warnings[0]
        with pytest.raises(Refused) as refusal:
            position_column.require(conn, outbox_shape.read(conn, definition.outbox), "the relay")
        assert expected in refusal.value.remedy

        with Reconciler(definition, store=False) as reconciler:
            assert expected in reconciler.status().remedy

        with conn.transaction(), site.admin() as other:
            conn.execute('LOCK TABLE "Events"')  # as during the rewrite
            assert expected in position_column.estimate_rewrite(other, TABLE)


def test_plan_prints_a_fix_when_privileges_for_adding_a_position_column_are_missing(
    site: Site, server: Stack, own_roles: Callable[[Stack, str], None]
) -> None:
    owner = f"{site.database.name}_owner"
    own_roles(server, owner)
    with site.database.connect() as admin:
        create(admin, "timestamptz")
        write(admin, 1)
        for statement in (
            "CREATE USER {owner} PASSWORD {password}",
            "GRANT CREATE ON SCHEMA public TO {owner}",
            "REVOKE TEMPORARY ON DATABASE {database} FROM PUBLIC",
            'ALTER TABLE "Events" OWNER TO {owner}, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY',
        ):
            names = {"owner": sql.Identifier(owner), "database": sql.Identifier(site.database.name)}
            admin.execute(sql.SQL(statement).format(password=PASSWORD, **names))

        with site.connect(owner) as conn:
            for cause in ("needs a temporary table", "row-level security applies"):
                planned = plan_table(conn, site)
                assert (planned.state, cause in planned.why) == (State.BLOCKED, True)
                admin.execute(planned.remedy.rpartition("or run ")[2].encode())
            execute_sql(Pipeline(conn, of_events(site, add_position=True)), plan_table(conn, site))
            assert_numbered_as_written(conn, 1)
