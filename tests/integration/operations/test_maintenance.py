"""The outbox is maintained: partitions ahead of their day, and the watch that sees to it."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from psycopg import sql
from psycopg.conninfo import make_conninfo

from fixtures.provision import NewSite
from fixtures.stack import Stack
from outbox_connectors.errors import ExitCode, Refused
from outbox_connectors.shared.text.masking import Secret
from outbox_pipeline import outbox as events
from outbox_pipeline.maintenance import routine
from outbox_pipeline.provision import tables
from outbox_pipeline.servers.postgres import live_table
from support.harness import PASSWORD, Pipeline, overlaid
from support.waiting import until

NOW = datetime.now(UTC)


@pytest.mark.slow
def test_outbox_maintenance_creates_daily_table_partitions_as_time_advances(
    server: Stack, new_site: NewSite
) -> None:
    site = new_site(server, outbox={"partition": "daily"})
    outbox = site.definition.outbox
    with site.admin() as conn:
        for statement in tables.ddl(outbox, NOW.date()):
            conn.execute(statement)
        assert routine.create_partitions(conn, site.definition, NOW) == ()
        later = NOW + timedelta(days=2)
        made = routine.create_partitions(conn, site.definition, later)
        assert made == tables.expected_partitions(outbox, later.date())[-2:]
        assert routine.create_partitions(conn, site.definition, later) == ()
        conn.execute("ALTER TABLE outbox DROP COLUMN payload")
        with pytest.raises(Refused):
            routine.create_partitions(conn, site.definition, later + timedelta(days=1))


def test_creating_partitions_does_not_reenable_a_disabled_trigger(postgres: Stack, new_site: NewSite) -> None:
    """What else differs is the operator's, who may want it so."""
    site = new_site(postgres, outbox={"partition": "daily"})
    with site.admin() as conn:
        for statement in tables.ddl(site.definition.outbox, NOW.date()):
            conn.execute(statement)
        trigger = sql.Identifier(tables.TRIGGER)
        conn.execute(sql.SQL("ALTER TABLE outbox DISABLE TRIGGER {}").format(trigger))
        routine.create_partitions(conn, site.definition, NOW + timedelta(days=1))
        live = live_table.read(conn, site.definition.outbox.table)
        assert live is not None
        assert live.row_triggers[tables.TRIGGER] is False


def test_daily_outbox_partitions_are_created_even_if_a_configured_column_is_not_added_yet(
    postgres: Stack, new_site: NewSite
) -> None:
    site = new_site(postgres, outbox={"partition": "daily"})
    edited = replace(site, document=overlaid(site.document, {"outbox": {"header_columns": ["tenant"]}}))
    tomorrow = NOW + timedelta(days=1)
    with site.admin() as conn:
        for statement in tables.ddl(site.definition.outbox, NOW.date()):
            conn.execute(statement)
        (made,) = routine.create_partitions(conn, edited.definition, tomorrow)
        live = live_table.read(conn, site.definition.outbox.table)

    assert live is not None
    assert made in live.partitions
    assert "tenant" not in [column["name"] for column in live.columns]


def test_outbox_maintenance_reports_the_table_partitions_that_it_created(
    postgres: Stack, new_site: NewSite
) -> None:
    site = new_site(postgres, outbox={"partition": "daily"})
    with site.admin() as conn:
        yesterday = datetime.now(UTC).date() - timedelta(days=1)
        for statement in tables.ddl(site.definition.outbox, yesterday):
            conn.execute(statement)
        on_another_day = "Etc/GMT-14" if datetime.now(UTC).hour >= 11 else "Etc/GMT+12"
        set_zone = sql.SQL("ALTER DATABASE {} SET TimeZone = {}")
        conn.execute(set_zone.format(sql.Identifier(conn.info.dbname), on_another_day))
    done = routine.maintain(site.definition, lambda line: None)
    assert len(done.created) == 1
    assert str(done) == f"partition {done.created[0]} created"
    assert str(routine.maintain(site.definition, lambda line: None)) == ""


def test_maintenance_run_as_a_writer_role_reports_the_missing_privileges(
    postgres: Stack, new_site: NewSite
) -> None:
    site = new_site(postgres)
    writer = site.definition.outbox.writers[0]
    with site.admin() as conn:
        for statement in tables.ddl(site.definition.outbox, NOW.date()):
            conn.execute(statement)
    as_writer = Secret(make_conninfo(site.database.conninfo, user=writer, password=PASSWORD))
    definition = replace(site.definition, postgres=replace(site.definition.postgres, admin=as_writer))
    with pytest.raises(Refused, match=f"role {writer} cannot run the maintenance: {writer} lacks ") as raised:
        routine.maintain(definition, lambda line: None)
    assert "--no-maintenance" in raised.value.remedy


@pytest.mark.slow
def test_status_reports_missing_partitions_until_prune_creates_them(own_pipeline: Pipeline) -> None:
    """Nothing has maintained this table for eleven days."""
    pipeline = own_pipeline.changed(outbox={"partition": "daily"})
    assert pipeline.run("apply", "--no-wait").code == ExitCode.OK

    def overdue() -> str:
        status = pipeline.run("--json", "status", "--no-history", "--interval", "0.2").document()
        causes = {status["verdict"]: status["cause"]} | {
            one["code"]: one["cause"] for one in status["findings"]
        }
        return str(causes.get("maintenance_overdue", ""))

    def drop(partitions: tuple[str, ...]) -> None:
        with pipeline.site.admin() as conn:
            conn.execute(sql.SQL("DROP TABLE {}").format(sql.SQL(", ").join(map(sql.Identifier, partitions))))

    _, *days = tables.expected_partitions(pipeline.site.definition.outbox, datetime.now(UTC).date())
    drop(tuple(days[-2:]))
    assert not overdue()
    drop(tuple(days[4:-2]))
    assert "run out in" in until(overdue)
    drop(tuple(days[:4]))
    with pipeline.site.admin() as conn, conn.transaction():
        events.add(conn, aggregate_type="order", aggregate_id="1", event_type="Placed", payload={})
    assert "go to its default partition" in until(overdue)

    assert "8 daily partitions would be created" in pipeline.run("prune", "--dry-run").out
    assert overdue()
    pruned = pipeline.run("--json", "prune")
    assert pruned.document()["created_partitions"] == days[1:]
    assert "are in outbox_default" in pruned.err
    assert not overdue()


def test_maintenance_still_prunes_when_partition_creation_fails(postgres: Stack, new_site: NewSite) -> None:
    site = new_site(postgres, outbox={"partition": "daily"})
    with site.admin() as conn:
        for statement in tables.ddl(site.definition.outbox, NOW.date()):
            conn.execute(statement)
        conn.execute("ALTER TABLE outbox DROP CONSTRAINT payload_fits_a_record")
    said: list[str] = []
    with pytest.raises(Refused, match="different structure"):
        routine.maintain(site.definition, said.append)
    assert said[-1] == "0 old rows removed"
