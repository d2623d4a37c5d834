"""The databases that tests get."""

from __future__ import annotations

from collections.abc import Callable

import psycopg
import pytest

from fixtures.stack import Database, Stack
from fixtures.tiers import on_each
from local_stack.programs import MAJORS


def test_a_test_gets_an_empty_database_of_its_own(postgres: Stack, database: Database) -> None:
    with database.connect() as conn:
        tables = conn.execute("SELECT count(*) FROM pg_tables WHERE schemaname = 'public'").fetchone()
        assert tables == (0,)
        assert conn.info.dbname == database.name


def test_test_databases_get_unique_names(postgres: Stack, new_database: Callable[[Stack], Database]) -> None:
    assert new_database(postgres).name != new_database(postgres).name


@pytest.mark.parametrize("major", on_each(MAJORS))
def test_every_supported_postgres_version_is_available_with_logical_decoding(
    postgres_server: Callable[[int], Stack], new_database: Callable[[Stack], Database], major: int
) -> None:
    database = new_database(postgres_server(major))
    with psycopg.connect(database.conninfo, autocommit=True) as conn:
        assert conn.info.server_version // 10000 == major
        assert conn.execute("SHOW wal_level").fetchone() == ("logical",)
        conn.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", (database.name,))


def test_example_application_roles_can_log_in_to_their_databases_on_the_local_stack(postgres: Stack) -> None:
    password = postgres.environ["OUTBOX_APP_PASSWORD"]
    for role, dbname in (("shop_app", "shop"), ("billing_app", "billing")):
        with psycopg.connect(postgres.conninfo(dbname, user=role, password=password)) as conn:
            assert conn.execute("SELECT current_user, current_database()").fetchone() == (role, dbname)
    with psycopg.connect(postgres.conninfo("billing", user="billing_app", password=password)) as conn:
        conn.execute("CREATE TABLE IF NOT EXISTS own (id int)")
        conn.rollback()
