"""Printed DDL and Alembic make the tables that `apply` and `inbox init` make, whoever comes first."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.operations import Operations
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy.ext.asyncio import create_async_engine

from fixtures.provision import NewSite
from fixtures.stack import Database, Stack
from outbox_connectors.errors import UsageError
from outbox_consumers import inbox_script
from outbox_consumers.inbox import job_tables, schema
from outbox_consumers.webhooks import webhook_tables
from outbox_pipeline import provision
from outbox_pipeline.frameworks import alembic, ddl
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision.pipeline import upgrade_steps
from outbox_pipeline.servers.plan import State
from support.harness import Site, run_outboxctl
from support.table_structure import create_gap_table, structure

SHAPES: dict[str, dict[str, Any]] = {
    "default": {},
    "daily": {
        "outbox": {"table": "events.outbox", "partition": "daily", "payload": "bytea"},
        "kafka": {"aggregates": {"shop.order": {}}},
    },
}


def written(site: Site, folder: Path) -> Path:
    (file := folder / "outbox.yaml").write_text(json.dumps(site.document), "utf-8")
    return file


def set_up_by_commands(site: Site) -> None:
    with site.admin() as conn:
        provision.apply_postgres(Pipeline(conn, site.definition))
        create_gap_table(conn, site.definition)
        schema.apply(conn, [*schema.steps(), *job_tables.steps(), *webhook_tables.steps()])


def scripts(site: Site) -> bytes:
    return f"{ddl.outbox_script(site.definition)};\n{inbox_script(webhooks=True)}".encode()


def let_the_writer_create(site: Site) -> None:
    grant = sql.SQL("GRANT CREATE ON DATABASE {0} TO {1}; GRANT CREATE ON SCHEMA public TO {1}")
    with site.admin() as conn:
        conn.execute(grant.format(sql.Identifier(site.database.name), sql.Identifier(site.writer)))


@pytest.mark.matrix
@pytest.mark.parametrize("shape", SHAPES)
def test_migration_scripts_create_the_same_tables_as_the_cli_commands(
    new_site: NewSite, server: Stack, new_database: Callable[[Stack], Database], shape: str
) -> None:
    site, migrated = new_site(server, **SHAPES[shape]), new_database(server)
    set_up_by_commands(site)
    with migrated.connect() as conn:
        conn.execute(scripts(site))
    assert structure(migrated) == structure(site.database)


@pytest.mark.parametrize("shape", SHAPES)
def test_apply_creates_no_tables_after_application_migrations_have_created_them(
    new_site: NewSite, postgres: Stack, shape: str
) -> None:
    site = new_site(postgres, **SHAPES[shape])
    let_the_writer_create(site)
    with site.connect(site.writer) as conn:
        conn.execute(scripts(site))
    before = structure(site.database)
    with site.admin() as conn:
        if shape == "default":  # in the other, the application owns the schema
            (table,) = (
                s.plan()
                for s in provision.postgres_steps(Pipeline(conn, site.definition))
                if s.kind == "table"
            )
            assert table.state is State.BLOCKED
            assert f"migrations run as {site.writer}, set outbox.owner to that role" in table.remedy
            site = Site(site.database, {**site.document, "outbox": {"owner": site.writer}})
        done = provision.apply_postgres(Pipeline(conn, site.definition))
        create_gap_table(conn, site.definition)
    created = {one.kind for one in done.objects if one.state is State.MISSING}
    assert created <= {"role", "grants", "publication", "slot"}
    assert [one.state for one in done.objects if one.kind == "table"] == [State.PRESENT]
    assert structure(site.database) == before


def test_migration_scripts_do_not_touch_tables_owned_by_another_role(
    new_site: NewSite, postgres: Stack
) -> None:
    """A table of the application's among them would make `outboxctl watch` refuse them all."""
    site = new_site(postgres)
    set_up_by_commands(site)
    let_the_writer_create(site)
    with site.admin() as conn:
        conn.execute("DROP TABLE outbox_heartbeat, inbox_worker")
    before = structure(site.database)
    with site.connect(site.writer) as conn:
        conn.execute(scripts(site))
    assert structure(site.database) == before


def test_rerunning_migration_scripts_neither_waits_for_writers_nor_loses_rows(
    new_site: NewSite, postgres: Stack
) -> None:
    site = new_site(postgres)
    set_up_by_commands(site)
    whole = structure(site.database)
    with site.database.connect() as conn, site.database.connect() as writer:
        conn.execute("SET lock_timeout = '1s'")
        with writer.transaction():
            names = sql.SQL(", ").join(ddl.table_names(site.definition, "inbox"))
            writer.execute(sql.SQL("LOCK {} IN ROW EXCLUSIVE MODE").format(names))
            conn.execute(scripts(site))
        conn.execute("INSERT INTO inbox VALUES (gen_random_uuid(), 'billing')")
        conn.execute("DROP TABLE outbox_heartbeat, inbox_group; DROP INDEX inbox_job_ready")
        conn.execute(scripts(site))
        assert conn.execute("SELECT count(*) FROM inbox").fetchone() == (1,)
    assert {line for line in structure(site.database) if "dropped" not in line} == {
        line for line in whole if "dropped" not in line
    }


def make_out_of_date(site: Site) -> set[str]:
    """Set a site up, drop columns that an upgrade adds, and return the structure that it had before."""
    set_up_by_commands(site)
    current = structure(site.database)
    with site.admin() as conn:
        conn.execute("ALTER TABLE outbox_gap DROP event_ids; ALTER TABLE inbox_group DROP former_names")
    return current


@pytest.mark.parametrize("way", ["migration", "printed SQL", "commands"])
@pytest.mark.core
def test_outbox_and_inbox_tables_of_an_earlier_release_are_upgraded_to_the_current_schema(
    new_site: NewSite, postgres: Stack, tmp_path: Path, way: str
) -> None:
    site = new_site(postgres)
    current, file = make_out_of_date(site), str(written(site, tmp_path))

    with site.admin() as conn:
        if way == "migration":
            conn.execute(scripts(site))
        elif way == "printed SQL":
            for arguments in (["-f", file, "ddl"], ["inbox", "init", "--sql"]):
                conn.execute(run_outboxctl(arguments, ()).out.encode())
        else:
            provision.apply_postgres(Pipeline(conn, site.definition))
            (dsn := tmp_path / "dsn").write_text(site.database.conninfo, "utf-8")
            assert run_outboxctl(["inbox", "init", "--dsn", f"@{dsn}"], ()).code == 0

    assert {line for line in structure(site.database) if "pg.dropped" not in line} == current


def test_plan_shows_the_upgrade_sql_when_the_role_does_not_own_the_table(
    new_site: NewSite, postgres: Stack
) -> None:
    site = new_site(postgres)
    make_out_of_date(site)
    with site.connect(site.writer) as conn:
        (step,) = upgrade_steps(Pipeline(conn, site.definition))
        planned = step.plan()
    assert (planned.name, planned.state) == ("public.outbox_gap", State.BLOCKED)

    with site.admin() as conn:
        conn.execute(planned.remedy.partition("run: ")[2].encode())
        assert list(upgrade_steps(Pipeline(conn, site.definition))) == []


def test_generated_ddl_needs_no_server_and_contains_no_hardcoded_dates(
    new_site: NewSite, postgres: Stack, tmp_path: Path
) -> None:
    site = new_site(postgres, postgres={"admin": "host=127.0.0.1 port=1"}, **SHAPES["daily"])
    file = str(written(site, tmp_path))
    printed = run_outboxctl(["-f", file, "ddl"], ()).out + run_outboxctl(["inbox", "init", "--sql"], ()).out
    assert re.findall(r"20\d\d-?\d\d-?\d\d", printed) == []
    assert len(run_outboxctl(["-f", file, "--json", "ddl"], ()).document()["statements"]) == 1
    with site.database.connect() as conn:
        conn.execute(printed.encode())
        conn.execute("INSERT INTO events.outbox VALUES (gen_random_uuid(), 'a', '1', 'A', 1, NULL, now())")
        assert conn.execute("SELECT count(*) FROM events.outbox_default").fetchone() == (0,)


def test_the_outbox_and_inbox_tables_are_not_partitioned_by_default(
    new_site: NewSite, postgres: Stack
) -> None:
    """`pg_restore --clean` cannot drop a partition's primary key. tests/upgrades has the restore itself."""
    site = new_site(postgres)
    with site.database.connect() as conn:
        conn.execute(scripts(site))
        assert conn.execute("SELECT inhrelid::regclass::text FROM pg_inherits").fetchall() == []


def url(database: Database, driver: str) -> sqlalchemy.URL:
    given = {key: str(value) for key, value in conninfo_to_dict(database.conninfo).items()}
    login = given["user"], given["password"], given["host"], int(given["port"]), given["dbname"]
    return sqlalchemy.URL.create(f"postgresql+{driver}", *login)


@contextmanager
def connected(database: Database, driver: str = "psycopg") -> Iterator[sqlalchemy.Connection]:
    with sqlalchemy.create_engine(url(database, driver), poolclass=sqlalchemy.NullPool).begin() as conn:
        yield conn


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg", "offline"])
def test_alembic_creates_the_outbox_and_inbox_tables_with_every_driver(
    new_site: NewSite, postgres: Stack, new_database: Callable[[Stack], Database], tmp_path: Path, driver: str
) -> None:
    site, reference = new_site(postgres, **SHAPES["daily"]), new_database(postgres)

    def upgrade(conn: sqlalchemy.Connection | None, /, **options: Any) -> None:
        with Operations.context(MigrationContext.configure(conn, **options)):
            alembic.create_outbox(written(site, tmp_path))
            alembic.create_inbox(webhooks=True)

    async def upgrade_async() -> None:
        async with create_async_engine(
            url(site.database, driver), poolclass=sqlalchemy.NullPool
        ).begin() as conn:
            await conn.run_sync(upgrade)

    if driver == "asyncpg":
        asyncio.run(upgrade_async())
    elif driver == "offline":
        options = {"as_sql": True, "literal_binds": True, "output_buffer": (printed := StringIO())}
        upgrade(None, dialect_name="postgresql", dialect_opts={"paramstyle": "named"}, opts=options)
        with site.database.connect() as conn:
            conn.execute(printed.getvalue().encode())
    else:
        with connected(site.database, driver) as connection:
            upgrade(connection)
    with reference.connect() as conn:
        conn.execute(scripts(site))
    assert structure(site.database) == structure(reference)


@pytest.mark.parametrize("shape", SHAPES)
def test_alembic_autogenerate_ignores_the_outbox_and_inbox_tables(
    new_site: NewSite, postgres: Stack, shape: str
) -> None:
    site = new_site(postgres, **SHAPES[shape])
    set_up_by_commands(site)
    with connected(site.database) as conn:
        partitions = ("inbox_default", "inbox_p20260101", "outbox_history_20260101")
        for name in ("inbox_message", "outbox_relay_batch", "outbox_legacy", *partitions):
            conn.exec_driver_sql(f"CREATE TABLE {name} (id int)")
        include = alembic.name_filter("events.outbox") if shape == "daily" else alembic.include_name
        options = {"include_name": include, "include_schemas": True}
        changes = compare_metadata(MigrationContext.configure(conn, opts=options), sqlalchemy.MetaData())
    assert [(action, table.name) for action, table in changes] == [("remove_table", "inbox_message")]


def test_the_alembic_migration_helper_rejects_a_mysql_database() -> None:
    context = MigrationContext.configure(dialect_name="mysql", opts={"as_sql": True})
    with Operations.context(context), pytest.raises(UsageError, match="need PostgreSQL, not mysql"):
        alembic.create_inbox()


def test_the_alembic_migration_helper_creates_no_tables_on_sqlite() -> None:
    options = {"as_sql": True, "output_buffer": (printed := StringIO())}
    with Operations.context(MigrationContext.configure(dialect_name="sqlite", opts=options)):
        alembic.create_inbox()
    assert printed.getvalue() == ""
