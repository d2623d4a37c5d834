"""The role of `watch.roles`: what `apply` gives it, what it cannot do, and what `destroy` leaves."""

from __future__ import annotations

from collections.abc import Callable

import psycopg
import pytest
from psycopg import sql

from fixtures.provision import NewSite
from fixtures.stack import Stack
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.diagnostics import doctor
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import destroy, monitoring, roles
from outbox_pipeline.provision.pipeline import apply_postgres, postgres_steps
from outbox_pipeline.servers.plan import ObjectPlan, State
from support.harness import PASSWORD, Site


@pytest.fixture
def site(
    new_site: NewSite, server: Stack, own_roles: Callable[[Stack, str], None], pipeline_name: str
) -> Site:
    own_roles(server, role := f"{pipeline_name}_Watch")
    watch = {"roles": [role], "role_password": PASSWORD, "groups": ["billing"]}
    return new_site(server, watch=watch, outbox={"table": "events.outbox"})


def destroyed(site: Site) -> bool:
    """Destroy the pipeline's objects in PostgreSQL, and return whether the monitoring role is gone."""
    with site.admin() as conn, ConnectClient(site.definition.connect) as client:
        destroy.destroy(
            Pipeline(conn, site.definition, print, lambda: client), data=False, skip=("connect", "kafka")
        )
        return roles.read_role(conn, site.definition.watch.roles[0]) is None


def test_the_planned_sql_creates_a_monitoring_role_that_cannot_modify_events(site: Site) -> None:
    with site.admin() as conn:
        planned = [step.plan() for step in postgres_steps(Pipeline(conn, site.definition))]
        for statement in (statement for one in planned for statement in one.sql):
            conn.execute(statement)
        assert {step.plan().state for step in postgres_steps(Pipeline(conn, site.definition))} == {
            State.PRESENT
        }
    assert not any("SCRAM-SHA-256$" in one.statement for one in planned)
    with site.connect(site.definition.watch.roles[0]) as conn:
        conn.execute("SELECT FROM events.outbox, events.outbox_position_seq, pg_ls_waldir()")
        conn.execute("SELECT FROM events.outbox_write_off")
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            conn.execute("INSERT INTO events.outbox_write_off VALUES ('1', now(), 'forged')")
        conn.execute("DELETE FROM events.outbox_heartbeat")
        for forbidden in (
            "INSERT INTO events.outbox DEFAULT VALUES",
            "UPDATE events.outbox SET payload = NULL",
            "DELETE FROM events.outbox",
            "SELECT nextval('events.outbox_position_seq')",
            "SELECT pg_drop_replication_slot('any')",
        ):
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                conn.execute(forbidden)
    assert destroyed(site)


def test_apply_grants_access_to_an_existing_monitoring_role_and_keeps_its_password(site: Site) -> None:
    name = site.definition.watch.roles[0]
    with site.admin() as conn:
        conn.execute(sql.SQL("CREATE ROLE {} LOGIN PASSWORD 'its own'").format(sql.Identifier(name)))
        apply_postgres(Pipeline(conn, site.definition))
    with site.connect(name, "its own") as conn:
        conn.execute("SELECT FROM events.outbox")
    assert not destroyed(site)


def test_plan_prints_the_sql_for_a_monitoring_role_that_the_admin_cannot_create(site: Site) -> None:
    name = site.definition.watch.roles[0]
    with site.admin() as superuser, site.admin() as conn:
        conn.execute("SET ROLE pg_read_all_data")

        role = monitoring.plan_role(name, conn, site.definition)
        assert role.state is State.BLOCKED
        superuser.execute(role.remedy.partition(", or ")[0].encode())

        (warning,) = monitoring.plan_grants(name, conn, site.definition).warnings
        superuser.execute(warning.rpartition(": ")[2].encode())
        assert monitoring.read(conn, site.definition, name).monitors


@pytest.mark.parametrize("applied", [False, True], ids=["nothing exists", "objects were changed"])
def test_the_monitoring_role_gets_the_same_findings_as_the_owner_without_more_grants(
    site: Site, applied: bool
) -> None:
    name = site.definition.watch.roles[0]
    with site.admin() as conn:
        if applied:
            apply_postgres(Pipeline(conn, site.definition))
            conn.execute("DROP TRIGGER keep_copy_rows_apart ON events.outbox")
            conn.execute("DROP TABLE events.outbox_dedup")
            conn.execute(sql.SQL("REVOKE ALL ON events.outbox FROM {}").format(sql.Identifier(site.writer)))
        else:
            conn.execute(sql.SQL("CREATE ROLE {} IN ROLE pg_monitor").format(sql.Identifier(name)))

        steps = list(postgres_steps(Pipeline(conn, site.definition)))
        of_owner = [step.plan() for step in steps]
        conn.execute(sql.SQL("SET ROLE {}").format(sql.Identifier(name)))
        of_monitor = [step.plan() for step in steps]

    def faults(plans: list[ObjectPlan]) -> list[tuple[str, str]]:
        findings = (finding for planned in plans for finding in doctor._plan_findings(planned))
        return [(finding.code, finding.severity) for finding in findings]

    assert any(planned.state is State.BLOCKED for planned in of_monitor)
    assert faults(of_monitor) == faults(of_owner)
    assert not [planned.remedy for planned in of_monitor if f'"{name}"' in planned.remedy]
