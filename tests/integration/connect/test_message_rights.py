"""Logical messages: `apply` restricts them only if asked to, and `recover` gets past a large one."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import psycopg
import pytest
from psycopg import sql
from psycopg.conninfo import make_conninfo

from fixtures.stack import Database, Stack
from outbox_pipeline import live_pipeline, outbox, provision
from outbox_pipeline.provision import message_rights
from outbox_pipeline.servers.plan import ObjectPlan, State
from support.harness import PASSWORD, Pipeline, Site, next_step_of
from support.waiting import until

pytestmark = pytest.mark.matrix

EMITS = (
    "SELECT pg_logical_emit_message(false, 'any', 'x')",
    "SELECT pg_logical_emit_message(false, 'any', '\\x00'::bytea)",
)


def stranger(database: Database, name: str) -> psycopg.Connection:
    """Log in as a role that can connect and has no other right."""
    with database.connect() as conn:
        conn.execute(sql.SQL("CREATE ROLE {} LOGIN PASSWORD {}").format(sql.Identifier(name), PASSWORD))
    return psycopg.connect(make_conninfo(database.conninfo, user=name, password=PASSWORD), autocommit=True)


@pytest.fixture
def outsider(site: Site, own_roles: Callable[[Stack, str], None]) -> Iterator[psycopg.Connection]:
    name = f"{site.definition.pipeline}_stranger"
    own_roles(site.database.server, name)
    with stranger(site.database, name) as conn:
        yield conn


def planned(site: Site) -> ObjectPlan:
    with site.admin() as conn:
        objects = [
            step.plan() for step in provision.postgres_steps(live_pipeline.Pipeline(conn, site.definition))
        ]
    return next(found for found in objects if found.kind == message_rights.KIND)


def changed(site: Site, **sections: object) -> Site:
    document = {**site.document}
    for name, members in sections.items():
        assert isinstance(members, dict)
        document[name] = {**document.get(name, {}), **members}
    return Site(site.database, document)


def test_apply_leaves_logical_message_privileges_unchanged_by_default(
    site: Site, outsider: psycopg.Connection
) -> None:
    with site.admin() as conn:
        provision.apply_postgres(live_pipeline.Pipeline(conn, site.definition))
        rights = conn.execute(
            "SELECT DISTINCT proacl FROM pg_proc WHERE proname = %s", (message_rights.NAME,)
        )
        assert rights.fetchall() == [(None,)]
        assert [one.code for one in message_rights.findings(message_rights.read(conn))] == ["messages_public"]
    outsider.execute(EMITS[0].encode())


def test_apply_revokes_logical_message_privileges_from_public_when_configured(
    site: Site, outsider: psycopg.Connection
) -> None:
    site = changed(site, postgres={"restrict_messages": True})
    before = planned(site)
    assert before.state is State.DIFFERENT
    assert message_rights.REASON in before.statement
    assert message_rights.AFFECTED in before.statement
    with site.admin() as conn:
        provision.apply_postgres(live_pipeline.Pipeline(conn, site.definition))
        assert list(message_rights.findings(message_rights.read(conn))) == []
    for statement in EMITS:
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            outsider.execute(statement.encode())
    assert planned(site).state is State.PRESENT


def test_plan_only_warns_if_the_admin_cannot_revoke_logical_message_privileges(
    site: Site, outsider: psycopg.Connection
) -> None:
    admin = make_conninfo(site.database.conninfo, user=outsider.info.user, password=PASSWORD)
    found = planned(changed(site, postgres={"admin": admin, "restrict_messages": True}))
    assert (found.state, found.sql) == (State.PRESENT, ())
    assert "its owner can: REVOKE EXECUTE" in found.warnings[0]


# -- what a message does to a connector ----------------------------------------------------------------


def failed(pipeline: Pipeline) -> bool:
    with pipeline.client() as client:
        status = client.status(pipeline.site.definition.connect.connector)
    return status is not None and status.failed


def written(pipeline: Pipeline, count: int) -> None:
    with psycopg.connect(pipeline.site.database.conninfo) as conn:
        outbox.add_many(
            conn,
            [
                outbox.event(
                    aggregate_type="order", aggregate_id="42", event_type="OrderPlaced", payload=b"{}"
                )
                for _ in range(count)
            ],
        )


@pytest.mark.slow
def test_recover_skips_an_oversized_logical_message_that_fails_the_task(
    own_pipeline: Pipeline, own_roles: Callable[[Stack, str], None]
) -> None:
    """The connector is told to capture messages. With a bytea payload it writes their content as base64."""
    pipeline = own_pipeline.changed(
        connect={"config": {"message.prefix.exclude.list": "other"}}, outbox={"payload": "bytea"}
    )
    applied = pipeline.run("apply", "--no-wait")
    assert applied.code == 0, applied.err
    written(pipeline, 3)
    name = f"{pipeline.site.definition.pipeline}_stranger"
    own_roles(pipeline.site.database.server, name)
    with stranger(pipeline.site.database, name) as conn:
        prefix = "captured"
        attack = "SELECT pg_logical_emit_message(true, %s, decode(repeat('00', 1600000), 'hex'))"
        conn.execute(attack, (prefix,))
    written(pipeline, 2)
    until(lambda: failed(pipeline), "the task fails")
    assert pipeline.run("connectors", "restart", "--failed", "--force").code in (0, 1)
    until(lambda: failed(pipeline), "the task fails again")

    status = pipeline.run("--json", "status").document()
    assert status["verdict"] == "task_failed"
    assert "is too large" in status["cause"]
    assert "recover" in next_step_of(status).command_line
    dry = pipeline.run("--json", "recover", "--dry-run")
    assert dry.code == 0, dry.err
    assert (dry.document()["code"], dry.document()["broken"]) == ("task_failed", True)
    recovered = pipeline.run("recover", "--settle", "10")
    assert recovered.code == 0, recovered.err
    written(pipeline, 1)
    audited = pipeline.run("--json", "audit")
    assert (audited.code, audited.document()["written"], audited.document()["missing"]) == (0, 6, [])
