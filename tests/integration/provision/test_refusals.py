"""What provisioning leaves alone, and what it says then: one line, what to do, nothing changed behind it."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import Any, LiteralString

import psycopg
import pytest
from psycopg import sql
from psycopg.conninfo import make_conninfo
from psycopg.pq import ExecStatus

from fixtures.provision import NewSite
from fixtures.stack import Stack
from fixtures.tiers import on_each
from outbox_connectors.errors import Failed
from outbox_pipeline import provision
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.plan import ObjectPlan, State
from outbox_pipeline.servers.postgres import slots
from support.harness import PASSWORD, Site, overlaid


@pytest.fixture
def place(new_site: NewSite, postgres: Stack) -> Site:
    return new_site(postgres)


def with_postgres(site: Site, **changed: Any) -> Site:
    return replace(site, document=overlaid(site.document, {"postgres": changed}))


@contextmanager
def reading(site: Site, conninfo: str) -> Iterator[None]:
    """Stream from the slot, as a connector does, for the duration of a block."""
    command = (
        f"START_REPLICATION SLOT {site.definition.postgres.slot} LOGICAL 0/0 "
        f"(proto_version '1', publication_names '{site.definition.postgres.publication}')"
    )
    with closing(psycopg.connect(conninfo, autocommit=True, replication="database")) as conn:
        assert conn.pgconn.exec_(command.encode()).status == ExecStatus.COPY_BOTH
        yield


def planned(site: Site, kind: str, name: str = "") -> ObjectPlan:
    with site.admin() as conn:
        found = [step.plan() for step in provision.postgres_steps(Pipeline(conn, site.definition))]
    return next(one for one in found if one.kind == kind and name in ("", one.name))


def refusal(site: Site) -> Failed:
    with site.admin() as conn, pytest.raises(Failed) as refused:
        provision.apply_postgres(Pipeline(conn, site.definition))
    assert "\n" not in str(refused.value)
    assert refused.value.remedy
    return refused.value


def apply(site: Site) -> None:
    with site.admin() as conn:
        provision.apply_postgres(Pipeline(conn, site.definition))


def run(site: Site, *texts: LiteralString) -> None:
    """Run statements; `{slot}`, `{publication}`, `{user}`, `{writer}` are this site's, quoted."""
    definition = site.definition
    names = {
        "slot": sql.Literal(definition.postgres.slot),
        "publication": sql.Identifier(definition.postgres.publication),
        "user": sql.Identifier(definition.postgres.connector.user),
        "writer": sql.Identifier(site.writer),
        "database": sql.Identifier(site.database.name),
    }
    with site.database.connect() as conn:
        for text in texts:
            conn.execute(sql.SQL(text).format(**names))


# -- the table ---------------------------------------------------------------------------------------


def test_apply_rejects_an_existing_outbox_table_with_different_columns(place: Site) -> None:
    run(place, "CREATE TABLE outbox (id bigint PRIMARY KEY, body text)")
    error = refusal(place)
    assert error.where == "table public.outbox"
    assert "exists with a different structure: column id is bigint, expected uuid" in error.problem
    assert {change.field for change in planned(place, "table").changes} >= {"column id", "column payload"}
    assert planned(place, "publication").state is State.MISSING, "what comes after is not touched"


def test_apply_rejects_a_view_with_the_name_of_the_outbox_table(place: Site) -> None:
    run(place, "CREATE VIEW outbox AS SELECT 1 AS id")
    assert "kind is view, expected table" in refusal(place).problem


@pytest.mark.parametrize(
    ("change", "field", "remedy"),
    [
        ("ALTER COLUMN payload SET DEFAULT '{{}}'", "column payload", "DROP DEFAULT"),
        ("ALTER COLUMN aggregate_id DROP NOT NULL", "column aggregate_id", "SET NOT NULL"),
        ("ALTER COLUMN payload TYPE bytea USING NULL", "column payload", "TYPE jsonb"),
        ("ADD COLUMN tenant text NOT NULL", "column tenant", "DROP NOT NULL"),
        ("DROP CONSTRAINT payload_fits_a_record", "check payload_fits_a_record", "ADD CONSTRAINT"),
        ("DROP CONSTRAINT outbox_pkey", "primary key", "ADD PRIMARY KEY"),
        ("DROP CONSTRAINT outbox_pkey, ADD PRIMARY KEY (position)", "primary key", "replace the primary key"),
        ("ALTER COLUMN position DROP IDENTITY", "column position", "ADD GENERATED ALWAYS AS IDENTITY"),
        ("DROP COLUMN event_type", "column event_type", "ADD COLUMN event_type"),
    ],
)
def test_incompatible_table_drift_blocks_apply_and_a_manual_fix_is_suggested(
    place: Site, change: LiteralString, field: str, remedy: str
) -> None:
    apply(place)
    run(place, "ALTER TABLE outbox " + change)
    found = planned(place, "table")
    assert found.state is State.BLOCKED
    assert found.changes[0].field == field
    assert remedy in found.remedy
    refusal(place)


def test_plan_reports_a_check_constraint_with_a_changed_limit(place: Site) -> None:
    apply(place)
    run(
        place,
        "ALTER TABLE outbox DROP CONSTRAINT event_type_fits_a_header",
        "ALTER TABLE outbox ADD CONSTRAINT event_type_fits_a_header "
        "CHECK (event_type <> '' AND octet_length(event_type) <= 999)",
    )
    found = planned(place, "table")
    assert (found.state, found.changes[0].field) == (State.BLOCKED, "check event_type_fits_a_header")
    assert "999" in found.changes[0].have
    with place.database.connect() as conn:
        conn.execute(found.remedy.encode())
    assert planned(place, "table").state is State.PRESENT, "the remedy mends it"


@pytest.mark.parametrize(
    "damage",
    [
        "DROP TRIGGER keep_copy_rows_apart ON outbox",
        "ALTER TABLE outbox DISABLE TRIGGER keep_copy_rows_apart",
        "ALTER TABLE outbox DROP COLUMN correlation_id",
        "ALTER TABLE outbox RESET (autovacuum_vacuum_scale_factor)",
        "REVOKE INSERT ON outbox FROM {writer}",
        "REVOKE SELECT ON outbox FROM {user}",
        "ALTER ROLE {user} NOREPLICATION",
        "ALTER ROLE {user} NOLOGIN",
        "ALTER ROLE {user} PASSWORD 'another'",
        "ALTER ROLE {user} PASSWORD NULL",
        "DROP PUBLICATION {publication}",
        "ALTER PUBLICATION {publication} SET (publish = 'delete')",
        "ALTER PUBLICATION {publication} DROP TABLE outbox",
        "SELECT pg_drop_replication_slot({slot})",
    ],
)
def test_apply_repairs_drift_in_triggers_grants_roles_publications_and_slots(
    place: Site, damage: LiteralString
) -> None:
    apply(place)
    run(place, damage)
    with place.admin() as conn:
        before = [step.plan() for step in provision.postgres_steps(Pipeline(conn, place.definition))]
        provision.apply_postgres(Pipeline(conn, place.definition))
        after = [step.plan() for step in provision.postgres_steps(Pipeline(conn, place.definition))]
    assert [one for one in before if one.state in (State.MISSING, State.DIFFERENT)]
    assert {one.state for one in after} == {State.PRESENT}


def test_apply_preserves_custom_autovacuum_settings(place: Site) -> None:
    apply(place)
    run(place, "ALTER TABLE outbox SET (autovacuum_vacuum_scale_factor = 0.5)")
    assert planned(place, "table").state is State.PRESENT
    run(place, "ALTER TABLE outbox RESET (autovacuum_vacuum_cost_delay)")
    apply(place)
    with place.admin() as conn:
        options = conn.execute("SELECT unnest(reloptions) FROM pg_class WHERE relname = 'outbox'").fetchall()
    assert {("autovacuum_vacuum_scale_factor=0.5",), ("autovacuum_vacuum_cost_delay=0",)} <= set(options)


# -- roles -------------------------------------------------------------------------------------------


def test_apply_fails_when_the_connector_role_password_is_empty(place: Site) -> None:
    site = with_postgres(place, connector={"role_password": ""})
    assert "role_password is empty" in refusal(site).problem


def test_apply_fails_when_a_writer_role_does_not_exist(new_site: NewSite, postgres: Stack) -> None:
    site = new_site(postgres, outbox={"writers": ["nobody_knows_me"]})
    error = refusal(site)
    assert error.where == "grants nobody_knows_me"
    assert 'CREATE ROLE "nobody_knows_me" LOGIN' in error.remedy


def test_plan_warns_when_the_connector_role_is_a_superuser(place: Site) -> None:
    apply(place)
    run(place, "ALTER ROLE {user} SUPERUSER")
    found = planned(place, "role")
    assert found.state is State.PRESENT
    assert "has SUPERUSER, which the connector does not need" in found.warnings[0]


# -- the publication ---------------------------------------------------------------------------------


def test_apply_adds_the_outbox_to_a_publication_and_keeps_its_other_tables(place: Site) -> None:
    run(
        place,
        "CREATE TABLE customers (id int PRIMARY KEY)",
        "CREATE PUBLICATION {publication} FOR TABLE customers",
    )
    before = planned(place, "publication")
    assert before.changes[0].have == "public.customers"
    apply(place)
    after = planned(place, "publication")
    assert after.state is State.PRESENT
    assert any("publishes more than public.outbox: public.customers" in text for text in after.warnings)
    assert any("only insert is needed" in text for text in after.warnings)


def test_apply_accepts_a_publication_for_all_tables_with_a_warning(place: Site) -> None:
    run(place, "CREATE PUBLICATION {publication} FOR ALL TABLES")
    apply(place)
    assert "all tables" in planned(place, "publication").warnings[0]


def test_apply_refuses_to_add_the_outbox_to_a_publication_that_would_break_its_deletes(place: Site) -> None:
    apply(place)
    run(place, "ALTER PUBLICATION {publication} DROP TABLE outbox")
    run(place, "ALTER PUBLICATION {publication} SET (publish = 'insert, delete')")
    run(place, "ALTER TABLE outbox REPLICA IDENTITY NOTHING")
    assert "does not have a replica identity" in refusal(place).problem
    assert planned(place, "publication").state is State.DIFFERENT

    run(place, "ALTER TABLE outbox REPLICA IDENTITY DEFAULT")
    apply(place)
    assert planned(place, "publication").state is State.PRESENT


def test_apply_rejects_a_publication_with_a_row_filter(place: Site) -> None:
    apply(place)
    run(place, "ALTER PUBLICATION {publication} SET TABLE outbox WHERE (event_version > 1)")
    error = refusal(place)
    assert "publishes only part of the outbox" in error.problem


def test_a_publication_with_a_column_list_blocks_the_plan(place: Site) -> None:
    apply(place)
    run(place, "ALTER PUBLICATION {publication} SET TABLE outbox (id, payload)")
    assert planned(place, "publication").state is State.BLOCKED


# -- the slot ----------------------------------------------------------------------------------------


def test_apply_rejects_a_slot_with_a_different_output_plugin(place: Site) -> None:
    run(place, "SELECT pg_create_logical_replication_slot({slot}, 'test_decoding')")
    assert planned(place, "publication").warnings == (), "it reads nothing through the publication"
    error = refusal(place)
    assert "is not this pipeline's: plugin is test_decoding, expected pgoutput" in error.problem
    assert "whether it may be dropped" in error.remedy


def test_apply_rejects_a_slot_that_belongs_to_another_database(place: Site, postgres: Stack) -> None:
    slot = place.definition.postgres.slot
    with psycopg.connect(postgres.conninfo(), autocommit=True) as conn:
        conn.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", (slot,))
        try:
            assert "database is postgres, expected" in refusal(place).problem
        finally:
            conn.execute("SELECT pg_drop_replication_slot(%s)", (slot,))


def test_apply_rejects_a_physical_slot_with_the_configured_name(place: Site) -> None:
    run(place, "SELECT pg_create_physical_replication_slot({slot})")
    try:
        assert "type is physical, expected logical" in refusal(place).problem
    finally:
        run(place, "SELECT pg_drop_replication_slot({slot})")


def test_apply_rejects_a_slot_that_another_client_is_using(place: Site) -> None:
    apply(place)
    with reading(place, place.database.server.conninfo(place.database.name, application_name="rival")):
        error = refusal(place)
    assert "is in use by postgres (rival), pid" in error.problem


def test_plan_accepts_a_slot_that_the_connector_is_using(place: Site) -> None:
    apply(place)
    user = place.definition.postgres.connector.user
    with reading(place, make_conninfo(place.database.conninfo, user=user, password=PASSWORD)):
        assert planned(place, "slot").state is State.PRESENT


def test_apply_enables_failover_on_an_existing_slot(place: Site) -> None:
    run(place, "SELECT pg_create_logical_replication_slot({slot}, 'pgoutput')")
    assert planned(place, "slot").changes[0].field == "failover"
    apply(place)
    assert planned(place, "slot").state is State.PRESENT


def test_apply_only_warns_when_it_cannot_enable_failover_on_an_active_slot(
    place: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply(place)
    run(place, "SELECT pg_drop_replication_slot({slot})")
    run(place, "SELECT pg_create_logical_replication_slot({slot}, 'pgoutput')")
    user = place.definition.postgres.connector.user
    monkeypatch.setattr(time_limits, "SLOT_RELEASE", 0.5)
    with reading(place, make_conninfo(place.database.conninfo, user=user, password=PASSWORD)):
        apply(place)
        assert "not a failover slot" in planned(place, "slot").warnings[0]
        with pytest.raises(Failed, match="cannot become a failover slot"):
            slots.set_failover(place.definition)  # as if the reader had come after the plan


@pytest.mark.slow
def test_apply_reports_a_slot_older_than_its_publication_on_postgres_17(
    postgres_server: Callable[[int], Stack], new_site: NewSite
) -> None:
    """PostgreSQL up to 17 cannot decode WAL that is older than the publication."""
    site = new_site(postgres_server(17))
    run(
        site,
        "SELECT pg_create_logical_replication_slot({slot}, 'pgoutput')",
        "CREATE TABLE customers (id int PRIMARY KEY)",
        "INSERT INTO customers VALUES (1)",
    )
    warned: list[str] = []
    with site.admin() as conn, pytest.raises(Failed, match="older than the publication") as refused:
        provision.apply_postgres(Pipeline(conn, site.definition, warned.append))
    assert any("cannot decode rows of public.outbox" in text for text in warned)
    assert "pg_replication_slot_advance" in refused.value.remedy
    with site.database.connect() as conn:
        advance = shlex.split(refused.value.remedy.split(" && ")[1])[-1].encode()
        assert [len(conn.execute(advance).fetchall()) for _ in range(2)] == [1, 0]  # then the slot has moved
    apply(site)
    assert planned(site, "slot").state is State.PRESENT


def test_plan_warns_that_postgres_18_skips_rows_while_the_publication_is_missing(place: Site) -> None:
    """PostgreSQL 18 skips such rows without an error."""
    apply(place)
    run(place, "DROP PUBLICATION {publication}")
    found = planned(place, "publication")
    assert found.state is State.MISSING
    assert "skips, without any error, rows of public.outbox" in found.warnings[0]


# -- who provisions ----------------------------------------------------------------------------------


@pytest.fixture
def limited(place: Site, own_roles: Callable[[Stack, str], None]) -> Callable[..., Site]:
    """The same place, provisioned by a role with these attributes and nothing else."""

    def create(attributes: LiteralString = "", *, owns: bool = False, place: Site = place) -> Site:
        name = f"{place.definition.pipeline}_admin"
        own_roles(place.database.server, name)
        text: LiteralString = "CREATE ROLE {} LOGIN PASSWORD {} " + attributes
        with place.database.connect() as conn:
            conn.execute(sql.SQL(text).format(sql.Identifier(name), PASSWORD))
            if owns:
                owner = sql.SQL("ALTER DATABASE {} OWNER TO {}")
                conn.execute(owner.format(sql.Identifier(place.database.name), sql.Identifier(name)))
        conninfo = make_conninfo(place.database.conninfo, user=name, password=PASSWORD)
        return with_postgres(place, admin=conninfo)

    return create


@pytest.mark.parametrize("major", on_each([16, 17, 18]))
def test_a_database_owner_with_createrole_and_replication_can_run_apply_without_superuser(
    limited: Callable[..., Site],
    new_site: NewSite,
    postgres_server: Callable[[int], Stack],
    major: int,
) -> None:
    site = limited("CREATEROLE REPLICATION", owns=True, place=new_site(postgres_server(major)))
    apply(site)
    with site.admin() as conn:
        found = [step.plan() for step in provision.postgres_steps(Pipeline(conn, site.definition))]
    assert {one.state for one in found} == {State.PRESENT}


def test_apply_by_a_database_owner_grants_writers_usage_on_a_new_schema(
    place: Site, limited: Callable[..., Site]
) -> None:
    in_new_schema = replace(place, document=overlaid(place.document, {"outbox": {"table": "events.outbox"}}))
    site = limited("CREATEROLE REPLICATION", owns=True, place=in_new_schema)
    (writer,) = site.definition.outbox.writers
    with site.admin() as conn:
        plans = [step.plan() for step in provision.postgres_steps(Pipeline(conn, site.definition))]
    assert [plan.why for plan in plans if plan.state is State.BLOCKED] == []

    apply(site)
    with site.admin() as conn:
        may_use = conn.execute("SELECT has_schema_privilege(%s, 'events', 'USAGE')", [writer])
        assert may_use.fetchone() == (True,)


def test_plan_prints_the_sql_statement_for_each_missing_privilege(limited: Callable[..., Site]) -> None:
    site = limited()
    with site.admin() as conn:
        found = {
            one.kind: one
            for one in (step.plan() for step in provision.postgres_steps(Pipeline(conn, site.definition)))
        }
    admin = f'"{site.definition.pipeline}_admin"'
    assert f"ALTER ROLE {admin} CREATEROLE REPLICATION" in found["role"].remedy
    assert f'GRANT CREATE ON SCHEMA "public" TO {admin}' in found["table"].remedy
    assert f"TO {admin}" in found["publication"].remedy
    assert "GRANT CREATE ON DATABASE" in found["publication"].remedy
    assert found["slot"].remedy == f"ALTER ROLE {admin} REPLICATION"


def test_plan_reports_an_outbox_table_owned_by_another_role(
    place: Site, limited: Callable[..., Site]
) -> None:
    apply(place)
    run(place, "DROP PUBLICATION {publication}", "DROP TRIGGER keep_copy_rows_apart ON outbox")
    site = limited("CREATEROLE REPLICATION", owns=True)
    assert "belongs to postgres" in planned(site, "table").why
    assert "only the owner of public.outbox may publish it" in planned(site, "publication").why


@pytest.mark.parametrize("major", [14, 15])
@pytest.mark.slow
def test_creating_the_replication_role_needs_a_superuser_before_postgres_16(
    postgres_server: Callable[[int], Stack],
    new_site: NewSite,
    own_roles: Callable[[Stack, str], None],
    major: int,
) -> None:
    site = new_site(postgres_server(major))
    name = f"{site.definition.pipeline}_admin"
    own_roles(site.database.server, name)
    with site.database.connect() as conn:
        text = "CREATE ROLE {} LOGIN CREATEROLE REPLICATION PASSWORD {}"
        conn.execute(sql.SQL(text).format(sql.Identifier(name), PASSWORD))
    conninfo = make_conninfo(site.database.conninfo, user=name, password=PASSWORD)
    found = planned(with_postgres(site, admin=conninfo), "role")
    assert found.state is State.BLOCKED
    assert "as a superuser" in found.remedy or "run as a superuser" in found.remedy
