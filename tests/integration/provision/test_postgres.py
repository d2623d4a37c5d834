"""The PostgreSQL side on every supported major: what is made, that it suffices, that nothing differs."""

from __future__ import annotations

import re
from datetime import UTC, date, datetime, timedelta
from typing import Any
from uuid import uuid4

import psycopg
import pytest
from psycopg import sql

from fixtures.provision import NewSite
from fixtures.stack import Stack
from outbox_connectors import record
from outbox_pipeline import provision
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.maintenance.routine import create_partitions
from outbox_pipeline.provision import tables
from outbox_pipeline.servers.plan import State, text_of
from outbox_pipeline.servers.postgres import catalog, live_table
from outbox_pipeline.watch.rules import next_steps
from support.erasing import on_purpose
from support.fewer_majors import by_default_on
from support.harness import PASSWORD, Site

pytestmark = pytest.mark.matrix

ROW: dict[str, Any] = {
    "id": None,
    "aggregate_type": "order",
    "aggregate_id": "42",
    "event_type": "OrderPlaced",
    "event_version": 1,
    "payload": '{"total": 1}',
    "occurred_at": "2026-11-29 12:00:00+00",
    "traceparent": None,
    "correlation_id": None,
    "causation_id": None,
    "headers": None,
}


def insert(conn: psycopg.Connection[Any], **changed: Any) -> None:
    row = {**ROW, "id": uuid4(), **changed}
    names = sql.SQL(", ").join(map(sql.Identifier, row))
    values = sql.SQL(", ").join(map(sql.Placeholder, row))
    conn.execute(sql.SQL("INSERT INTO outbox ({}) VALUES ({})").format(names, values), row)


def states(site: Site) -> dict[str, str]:
    """How every object of the PostgreSQL side stands."""
    with site.admin() as conn:
        found = [step.plan() for step in provision.postgres_steps(Pipeline(conn, site.definition))]
    return {f"{planned.kind} {planned.name}": planned.state.value for planned in found}


def peeked(site: Site) -> int:
    """Count the messages the slot would hand to the connector."""
    with site.admin() as conn:
        row = conn.execute(
            "SELECT count(*) FROM pg_logical_slot_peek_binary_changes("
            "%s, NULL, NULL, 'proto_version', '1', 'publication_names', %s)",
            (site.definition.postgres.slot, site.definition.postgres.publication),
        ).fetchone()
    assert row is not None
    return int(row[0])


@pytest.fixture
def applied(site: Site) -> Site:
    with site.admin() as conn:
        provision.apply_postgres(Pipeline(conn, site.definition))
    return site


def test_apply_creates_postgres_objects_in_order_and_is_idempotent(site: Site) -> None:
    with site.admin() as conn:
        done = provision.apply_postgres(Pipeline(conn, site.definition))
        again = provision.apply_postgres(Pipeline(conn, site.definition))
    assert [found.kind for found in done.objects] == [
        "server", "role", "table", "grants", "grants", "dedup", "index", "index", "checkpoint",
        "publication", "heartbeat", "slot",
    ]  # fmt: skip
    assert [found.state for found in done.objects[1:]] == [State.MISSING] * 11
    assert {found.state for found in again.objects} == {State.PRESENT}
    assert set(states(site).values()) == {"present"}


def test_the_connector_role_can_read_the_outbox_but_cannot_write_or_create_roles(applied: Site) -> None:
    login = applied.definition.postgres.connector
    with applied.connect(login.user) as conn:  # over TCP, with the password: the verifier is right
        assert conn.execute("SELECT count(*) FROM outbox").fetchone() == (0,)
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            insert(conn)
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            conn.execute("CREATE ROLE somebody")
        slot = catalog.read_slot(conn, applied.definition.postgres.slot)
        assert slot is not None
        assert (slot.plugin, slot.database) == ("pgoutput", applied.database.name)
    with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
        applied.connect(login.user, "wrong")


@by_default_on(18)
def test_apply_leaks_no_password_into_the_postgres_server_log(applied: Site) -> None:
    log = applied.database.server.log("postgres").read_text("utf-8", "replace")
    assert PASSWORD not in log


@by_default_on(14)
def test_the_writer_role_can_insert_outbox_rows_but_not_read_update_or_delete_them(applied: Site) -> None:
    with applied.connect(applied.writer) as conn:
        insert(conn)
        for refused in ("SELECT * FROM outbox", "UPDATE outbox SET event_version = 2", "DELETE FROM outbox"):
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                conn.execute(refused)


def test_a_committed_outbox_row_appears_in_the_replication_slot_created_by_apply(applied: Site) -> None:
    before = peeked(applied)
    with applied.connect(applied.writer) as conn:
        insert(conn)
    assert peeked(applied) >= before + 4  # begin, relation, insert, commit


@by_default_on(18)
def test_deleting_outbox_rows_sends_no_changes_to_the_replication_slot(applied: Site) -> None:
    with applied.connect(applied.writer) as conn:
        insert(conn)
    before = peeked(applied)
    with applied.admin() as conn:
        conn.execute(on_purpose("DELETE FROM outbox"))
    # PostgreSQL 14 sends the empty transaction.
    assert peeked(applied) <= before + 2


def test_rows_inserted_by_one_copy_statement_get_distinct_lsns(applied: Site) -> None:
    """Without the trigger all rows of a page share one LSN, and a restart loses them (Debezium dbz#1554)."""
    name = f"{applied.definition.pipeline}_copy"
    with applied.admin() as conn:
        conn.execute("SELECT pg_create_logical_replication_slot(%s, 'test_decoding')", (name,))
        with (
            conn.cursor() as cursor,
            cursor.copy(
                "COPY outbox (id, aggregate_type, aggregate_id, event_type, event_version, occurred_at) "
                "FROM STDIN"
            ) as copy,
        ):
            for _ in range(5):
                copy.write_row((uuid4(), "order", "1", "Copied", 1, "2026-11-29 12:00:00+00"))
        row = conn.execute(
            "SELECT count(DISTINCT lsn::text), count(*) FROM pg_logical_slot_peek_changes(%s, NULL, NULL) "
            "WHERE data LIKE 'table%%'",
            (name,),
        ).fetchone()
        conn.execute("SELECT pg_drop_replication_slot(%s)", (name,))
    assert row == (5, 5)


@by_default_on(18)
def test_apply_creates_a_bytea_outbox_that_enforces_the_payload_size_limit(
    server: Stack, new_site: NewSite
) -> None:
    site = new_site(server, outbox={"payload": "bytea"})
    with site.admin() as conn:
        provision.apply_postgres(Pipeline(conn, site.definition))
        insert(conn, payload=b"\x00" * record.MAX_PAYLOAD_BYTES)
        with pytest.raises(psycopg.errors.CheckViolation):
            insert(conn, payload=b"\x00" * (record.MAX_PAYLOAD_BYTES + 1))
    assert set(states(site).values()) == {"present"}


def test_apply_creates_a_daily_partitioned_outbox_published_via_its_root(
    server: Stack, new_site: NewSite
) -> None:
    site = new_site(server, outbox={"partition": "daily"})
    with site.admin() as conn:
        provision.apply_postgres(Pipeline(conn, site.definition))
        for moment in ("2001-02-03 00:00:00+00", "2026-11-29 12:00:00+00", "infinity"):
            insert(conn, occurred_at=moment)
        publication = catalog.read_publication(conn, site.definition.postgres.publication)
        live = live_table.read(conn, site.definition.outbox.table)
    assert publication is not None
    assert publication.via_root
    assert live is not None
    assert len(live.partitions) == tables.DAYS_AHEAD + 2
    assert set(states(site).values()) == {"present"}
    assert peeked(site) >= 3


@by_default_on(19)
def test_apply_adds_the_missing_daily_partitions_to_an_old_outbox_table(
    server: Stack, new_site: NewSite
) -> None:
    site = new_site(server, outbox={"partition": "daily"})
    with site.admin() as conn:
        for statement in tables.ddl(site.definition.outbox, date(2020, 1, 1)):
            conn.execute(statement)
        before = states(site)
        provision.apply_postgres(Pipeline(conn, site.definition))
    assert before["table public.outbox"] == "different"
    assert set(states(site).values()) == {"present"}


def test_plan_tolerates_one_missing_future_partition_and_maintenance_adds_it(
    postgres: Stack, new_site: NewSite
) -> None:
    site, now = new_site(postgres, outbox={"partition": "daily"}), datetime.now(UTC)
    outbox = site.definition.outbox
    with site.admin() as conn:
        for statement in tables.ddl(outbox, now.date()):
            conn.execute(statement)
        live, rights = live_table.read(conn, outbox.table), catalog.read_rights(conn, outbox.table.schema)
        found = [
            tables.plan(live, outbox, rights, now.date() + timedelta(days)).state.value for days in (1, 2)
        ]
        assert found == ["present", "different"]
        assert len(create_partitions(conn, site.definition, now + timedelta(1))) == 1


def test_rows_in_the_default_partition_do_not_block_partitions_for_other_days(
    postgres: Stack, new_site: NewSite
) -> None:
    site = new_site(postgres, outbox={"partition": "daily"})
    with site.admin() as conn:
        for statement in tables.ddl(site.definition.outbox, date(2020, 1, 1)):
            conn.execute(statement)
        insert(conn, occurred_at=datetime.now(UTC))
        insert(conn, occurred_at="infinity")
        done = provision.apply_postgres(Pipeline(conn, site.definition))
        live = live_table.read(conn, site.definition.outbox.table)
    [table] = [found for found in done.objects if found.kind == "table"]
    assert "no partition can be created for that day" in table.warnings[0]
    assert live is not None
    assert len(live.partitions) == 2 * tables.DAYS_AHEAD + 2
    assert set(states(site).values()) == {"present"}


@by_default_on(14)
def test_apply_creates_the_outbox_in_a_custom_schema(server: Stack, new_site: NewSite) -> None:
    site = new_site(server, outbox={"table": "events.Outbox"})
    with site.admin() as conn:
        provision.apply_postgres(Pipeline(conn, site.definition))
    assert set(states(site).values()) == {"present"}
    with site.connect(site.writer) as conn, pytest.raises(psycopg.errors.NotNullViolation):
        conn.execute('INSERT INTO events."Outbox" DEFAULT VALUES')


@by_default_on(14, 19)
def test_running_the_planned_sql_creates_the_same_objects_as_apply(site: Site) -> None:
    """`plan --sql` on an empty system, run by hand, leaves only what a person must do: the password."""
    with site.admin() as conn:
        script = "\n".join(
            text_of(planned.sql)
            for planned in (step.plan() for step in provision.postgres_steps(Pipeline(conn, site.definition)))
        )
    assert PASSWORD not in script
    with site.admin() as conn:
        for statement in re.split(r";\n(?=--)|;\n*$", script):
            if statement.strip():
                conn.execute(statement.encode())
    assert set(states(site).values()) == {"present"}


@by_default_on(18)
def test_apply_keeps_the_comment_on_an_existing_postgres_publication(
    new_site: NewSite, server: Stack
) -> None:
    site = new_site(server, postgres={"publication": "events"})
    with site.admin() as conn:
        conn.execute("CREATE PUBLICATION events; COMMENT ON PUBLICATION events IS 'ask Kim'")
        provision.apply_postgres(Pipeline(conn, site.definition))
        comments = conn.execute("SELECT obj_description(oid, 'pg_publication') FROM pg_publication")
        assert comments.fetchall() == [("ask Kim",)]


def test_printed_sql_quotes_every_reserved_word(server: Stack) -> None:
    with psycopg.connect(server.conninfo()) as conn:
        words = conn.execute("SELECT word FROM pg_get_keywords() WHERE catcode IN ('R', 'T')").fetchall()
    assert [word for (word,) in words if next_steps.identifier(word) != f'"{word}"'] == []
