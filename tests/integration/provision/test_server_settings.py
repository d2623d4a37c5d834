"""Server settings that decoding needs, on a server that lacks them; and sessions that hold it up."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import LiteralString

import psycopg
import pytest
from psycopg import sql
from psycopg.conninfo import make_conninfo

from fixtures.provision import NewSite
from fixtures.stack import Stack, in_use, run
from local_stack.exports import variables
from local_stack.instance import load
from local_stack.layout import Layout
from outbox_connectors.errors import Failed
from outbox_pipeline import provision
from outbox_pipeline.database_checks import server
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.servers.plan import State
from outbox_pipeline.servers.postgres import open_writers
from support.harness import PASSWORD, Site


@pytest.fixture(scope="module")
def spare() -> Iterator[Stack]:
    """A PostgreSQL that tests may set up and restart as they like."""
    with in_use("test-spare"):
        run("test-spare", "up", "--postgres", "18", "postgres")  # 19 decodes with wal_level=replica
        yield Stack("test-spare", variables(load(Layout(), "test-spare")))


@contextmanager
def settings(server: Stack, values: Mapping[str, str]) -> Iterator[None]:
    """Restart a server with other settings, and again without them."""
    try:
        with psycopg.connect(server.conninfo(), autocommit=True) as conn:
            for name, value in values.items():
                conn.execute(sql.SQL("ALTER SYSTEM SET {} = {}").format(sql.Identifier(name), value))
        server.stop("postgres")
        server.start("postgres")
        yield
    finally:
        with psycopg.connect(server.conninfo(), autocommit=True) as conn:
            conn.execute("ALTER SYSTEM RESET ALL")
        server.stop("postgres")
        server.start("postgres")


@pytest.mark.postgres
@pytest.mark.parametrize(
    ("values", "problem", "remedy"),
    [
        ({"wal_level": "replica"}, "wal_level is replica but must be logical", "ALTER SYSTEM SET wal_level"),
        (
            {"max_replication_slots": "0"},
            "max_replication_slots is 0 (all in use)",
            "max_replication_slots = 4",
        ),
        ({"max_wal_senders": "0"}, "max_wal_senders is 0 (all in use)", "max_wal_senders = 4"),
        (
            {"output_plugin_libraries": "test_decoding"},
            "output_plugin_libraries (test_decoding) does not include pgoutput",
            "add pgoutput",
        ),
    ],
)
def test_apply_changes_nothing_on_a_server_not_configured_for_logical_decoding(
    spare: Stack, new_site: NewSite, values: dict[str, str], problem: str, remedy: str
) -> None:
    with settings(spare, values):
        site = new_site(spare)
        with site.admin() as conn, pytest.raises(Failed) as refused:
            provision.apply_postgres(Pipeline(conn, site.definition))
        assert problem in refused.value.problem
        assert remedy in refused.value.remedy
        with site.admin() as conn:
            assert conn.execute("SELECT to_regclass('public.outbox')").fetchone() == (None,)


@contextmanager
def roles_of_rds(server: Stack) -> Iterator[None]:
    """Make the roles that Amazon RDS has; a master user there is a member of both and no superuser."""
    with psycopg.connect(server.conninfo(), autocommit=True) as conn:
        conn.execute("CREATE ROLE rds_replication")
        conn.execute("CREATE ROLE rds_superuser CREATEROLE")
        try:
            yield
        finally:
            conn.execute("DROP OWNED BY rds_superuser, rds_replication")
            conn.execute("DROP ROLE rds_superuser, rds_replication")


def as_role(site: Site, role: str) -> Site:
    """The same site, provisioned by another role, which owns the database."""
    postgres = {
        **site.document["postgres"],
        "admin": make_conninfo(site.database.conninfo, user=role, password=PASSWORD),
    }
    return Site(site.database, {**site.document, "postgres": postgres})


def owner_of(site: Site, attributes: LiteralString) -> str:
    role = f"{site.definition.pipeline}_owner"
    with site.database.connect() as conn:
        name, database = sql.Identifier(role), sql.Identifier(site.database.name)
        conn.execute(
            sql.SQL("CREATE ROLE {} LOGIN PASSWORD {} {}").format(name, PASSWORD, sql.SQL(attributes))
        )
        conn.execute(sql.SQL("ALTER DATABASE {} OWNER TO {}").format(database, name))
    return role


def run_printed_sql(site: Site, role: str | None) -> None:
    """Run what `plan --sql` prints, in its order, as the role that asked for it; then the slot."""
    with site.admin() as conn:
        planned = [step.plan() for step in provision.postgres_steps(Pipeline(conn, site.definition))]
    assert [one.kind for one in planned if one.state is State.BLOCKED] == []
    slot = planned[-1]
    with site.database.connect() as conn:
        if role is not None:
            conn.execute(sql.SQL("SET SESSION AUTHORIZATION {}").format(sql.Identifier(role)))
        for one in planned[:-1]:
            conn.execute(one.statement.encode())
    with site.database.connect() as conn:  # stock PostgreSQL knows no rds_replication: its superuser makes it
        conn.execute(slot.statement.encode())
        user = sql.Identifier(site.definition.postgres.connector.user)
        conn.execute(sql.SQL("ALTER ROLE {} PASSWORD {}").format(user, PASSWORD))  # psql: \\password
    with site.connect(site.definition.postgres.connector.user) as conn:
        assert conn.execute("SELECT count(*) FROM outbox").fetchone() == (0,)
    with site.admin() as conn:
        states = {
            step.kind: step.plan().state for step in provision.postgres_steps(Pipeline(conn, site.definition))
        }
    assert set(states.values()) == {State.PRESENT}


def test_the_planned_sql_creates_all_objects_when_run_by_a_superuser(place: Site) -> None:
    run_printed_sql(place, None)


def test_the_planned_sql_creates_all_objects_when_run_by_the_database_owner(
    place: Site, own_roles: Callable[[Stack, str], None]
) -> None:
    own_roles(place.database.server, f"{place.definition.pipeline}_owner")
    role = owner_of(place, "CREATEROLE REPLICATION")
    run_printed_sql(as_role(place, role), role)


@pytest.mark.postgres
def test_the_planned_sql_creates_all_objects_when_run_by_an_rds_master_user(
    spare: Stack, new_site: NewSite, own_roles: Callable[[Stack, str], None]
) -> None:
    with roles_of_rds(spare):
        site = new_site(spare)
        own_roles(spare, f"{site.definition.pipeline}_owner")
        role = owner_of(site, "CREATEROLE IN ROLE rds_superuser")
        with site.database.connect() as conn:
            grant = sql.SQL("GRANT rds_replication TO {} WITH ADMIN OPTION")
            conn.execute(grant.format(sql.Identifier(role)))
        site = as_role(site, role)
        run_printed_sql(site, role)
        with site.admin() as conn:
            conn.execute("SET idle_in_transaction_session_timeout = 0")  # so that there is a finding
            remedies = " ".join(str(found.next_step.advice) for found in server.findings(server.read(conn)))
        assert "parameter group" in remedies
        assert "ALTER SYSTEM" not in remedies


@pytest.fixture
def place(new_site: NewSite, postgres: Stack) -> Site:
    return new_site(postgres)


def test_apply_reports_the_transaction_that_blocks_slot_creation(
    place: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_writers, "PATIENCE_SECONDS", 0.5)
    with place.database.connect() as other, other.transaction(force_rollback=True):
        other.execute("SET application_name = 'nightly report'")
        other.execute("CREATE TABLE unfinished (id int)")
        said: list[str] = []
        with place.admin() as conn, pytest.raises(Failed) as refused:
            provision.apply_postgres(Pipeline(conn, place.definition, said.append))
    assert any("open transactions, the oldest is pid" in text for text in said)
    assert "gave up waiting for pid" in refused.value.problem
    with place.admin() as conn:
        provision.apply_postgres(Pipeline(conn, place.definition))


def test_a_command_blocked_by_another_on_the_same_pipeline_names_it_and_times_out(
    place: Site,
) -> None:
    said: list[str] = []
    now = iter(range(0, 10_000, 50))
    shop, another = (replace(place.definition, pipeline=name) for name in ("shop", "another"))
    with place.admin() as first, place.admin() as second:
        first.execute("SET application_name = 'apply in the cellar'")
        with Pipeline(first, shop, said.append).hold_lock():
            with (
                pytest.raises(Failed, match="has been changing pipeline shop for more than 120 s"),
                Pipeline(second, shop, said.append).hold_lock(clock=lambda: next(now), sleep=lambda _: None),
            ):
                pass
            with Pipeline(second, another, said.append).hold_lock():
                pass
        with Pipeline(second, shop, said.append).hold_lock():
            pass
    assert len(said) == 1
    assert "apply in the cellar" in said[0]


@pytest.mark.slow
def test_the_lock_against_concurrent_pipeline_changes_is_released_when_its_session_closes(
    place: Site,
) -> None:
    with place.admin() as second:
        first = place.database.connect()
        held = Pipeline(first, place.definition).hold_lock()
        held.__enter__()
        first.close()
        with Pipeline(second, place.definition).hold_lock():
            pass


def test_apply_reports_the_prepared_transaction_that_blocks_slot_creation(
    new_site: NewSite, small_server: Callable[[int], Stack], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_writers, "PATIENCE_SECONDS", 0.5)
    place = new_site(small_server(18))
    with place.database.connect() as other, place.admin() as conn:
        other.execute("BEGIN; CREATE TABLE unfinished (id int); PREPARE TRANSACTION 'order 17'")
        try:
            with other.transaction(force_rollback=True):
                other.execute("CREATE TABLE innocent (id int)")
                with pytest.raises(Failed) as refused:
                    provision.apply_postgres(Pipeline(conn, place.definition))
        finally:
            other.execute("ROLLBACK PREPARED 'order 17'")
        assert "gave up waiting for prepared transaction 'order 17'" in refused.value.problem
        provision.apply_postgres(Pipeline(conn, place.definition))
