"""The heartbeat table: who gets its rows, who may write them, and how a running pipeline gets the table."""

from __future__ import annotations

from dataclasses import replace

import psycopg
import pytest

from fixtures.provision import NewSite
from fixtures.stack import Stack
from outbox_connectors.definition import Definition, TopicSpec
from outbox_connectors.errors import Refused
from outbox_pipeline import live_pipeline, outbox, provision
from outbox_pipeline.connect import canary, heartbeats, offsets
from outbox_pipeline.destinations.kafka import event_topics
from outbox_pipeline.provision import auxiliary
from outbox_pipeline.relay import relay_objects
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.servers.plan import ObjectPlan, State
from outbox_pipeline.servers.postgres import catalog, lsn, wide_publications
from support.fewer_majors import by_default_on
from support.harness import Pipeline, Site
from support.waiting import PATIENCE_SECONDS, until

CHANGES = """
    SELECT lsn::text, data FROM pg_logical_slot_peek_binary_changes(
        %s, NULL, NULL, 'proto_version', '1', 'publication_names', %s, 'messages', 'true'
    ) WHERE get_byte(data, 0) NOT IN (ascii('B'), ascii('C'), ascii('R'))
"""


@pytest.fixture
def place(new_site: NewSite, postgres: Stack) -> Site:
    return new_site(postgres)


def changes(conn: psycopg.Connection, shard: Definition) -> list[tuple[str, bytes]]:
    """Read the rows and logical messages that a shard's connector would receive."""
    return conn.execute(CHANGES, (shard.postgres.slot, shard.postgres.publication)).fetchall()


def planned(conn: psycopg.Connection, definition: Definition) -> ObjectPlan:
    steps = provision.postgres_steps(live_pipeline.Pipeline(conn, definition))
    return next(step.plan() for step in steps if step.kind == auxiliary.HEARTBEAT)


def write_events(conn: psycopg.Connection, count: int, payload: bytes | None = b"{}") -> None:
    for _ in range(count):
        with conn.transaction():
            outbox.add(conn, aggregate_type="order", aggregate_id="1", event_type="Placed", payload=payload)


@pytest.mark.matrix
@by_default_on(14, 19)
def test_a_writer_role_can_send_heartbeats_without_growing_the_heartbeat_table(site: Site) -> None:
    definition = site.definition
    with site.admin() as conn, site.connect(site.writer) as writer:
        provision.apply_postgres(live_pipeline.Pipeline(conn, definition))
        written = [heartbeats.write(writer, definition) for _ in range(3)]
        assert conn.execute("SELECT id FROM outbox_heartbeat").fetchall() == [(written[-1].id,)]
        found = changes(conn, definition)
        assert [data[:1] for _, data in found] == [b"I"] * 6
        for heartbeat, (before, _), (at, data) in zip(written, found[::2], found[1::2], strict=True):
            assert heartbeat.is_in(data)
            assert lsn.parse(before) < heartbeat.position <= lsn.parse(at)
        write_events(writer, 1, payload=None)
        held = offsets.peek(conn, definition.postgres.slot, definition.postgres.publication, 0)
        assert sum(transaction.rows for transaction in held) == 1, "a heartbeat is no event"


def test_the_slot_of_each_outbox_shard_receives_only_its_own_heartbeats(place: Site) -> None:
    definition = place.definition.with_shards(2)
    with place.admin() as conn:
        provision.apply_postgres(live_pipeline.Pipeline(conn, definition))
        written = [heartbeats.write(conn, shard) for shard in definition.shards]
        for shard, heartbeat in zip(definition.shards, written, strict=True):
            assert [heartbeat.is_in(data) for _, data in changes(conn, shard)] == [False, True]


@pytest.mark.parametrize(
    "damage",
    [
        "DROP TABLE outbox_heartbeat",
        "ALTER PUBLICATION {publication} DROP TABLE outbox_heartbeat",
        "REVOKE DELETE ON outbox_heartbeat FROM {writer}",
    ],
)
def test_apply_repairs_the_heartbeat_table_its_publication_and_its_grants(place: Site, damage: str) -> None:
    definition = place.definition
    with place.admin() as conn, place.connect(place.writer) as writer:
        provision.apply_postgres(live_pipeline.Pipeline(conn, definition))
        conn.execute(damage.format(publication=definition.postgres.publication, writer=place.writer).encode())
        done = provision.apply_postgres(live_pipeline.Pipeline(conn, definition))
        assert [one.kind for one in done.objects if one.state is not State.PRESENT] == [auxiliary.HEARTBEAT]
        assert heartbeats.write(writer, definition).is_in(changes(conn, definition)[-1][1])


def test_an_unrelated_table_with_the_heartbeat_table_name_blocks_the_plan(place: Site) -> None:
    with place.admin() as conn:
        conn.execute("CREATE TABLE outbox_heartbeat (id int)")
        assert planned(conn, place.definition).state is State.BLOCKED


def test_plan_rejects_a_heartbeat_table_name_that_postgres_would_truncate(place: Site) -> None:
    section = place.definition.outbox
    long = replace(place.definition, captured=replace(section, table=replace(section.table, name="o" * 54)))
    with place.admin() as conn:
        assert "longer than 63 bytes" in planned(conn, long).why


def test_setup_does_not_create_tables_that_would_break_a_subscriber_to_all_tables(place: Site) -> None:
    with place.admin() as conn:
        conn.execute("CREATE PUBLICATION everything FOR ALL TABLES")
        assert "publication everything will publish" in planned(conn, place.definition).warnings[0]
        slot = f"{place.definition.pipeline}_subscriber"
        conn.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", (slot,))
        with psycopg.connect(place.database.conninfo, replication="database", autocommit=True) as subscriber:
            options = """proto_version '1', publication_names '"other", "everything"'"""
            subscriber.pgconn.exec_(f"START_REPLICATION SLOT {slot} LOGICAL 0/0 ({options})".encode())
            found = planned(conn, place.definition)
            with pytest.raises(Refused, match="outbox_relay: would become part of publication everything"):
                relay_objects.init(conn, place.definition, relay_objects.SetUpOptions(1), on_progress=print)
            with place.connect(place.writer) as unprivileged:
                assert wide_publications.read(unprivileged, place.definition.outbox.table, "gap").harm
            conn.execute("DROP PUBLICATION everything; CREATE PUBLICATION other")
            shared = replace(
                place.definition, postgres=replace(place.definition.postgres, publication="other")
            )
            assert "would stop a subscriber" in planned(conn, shared).why
            subscriber.pgconn.finish()
        assert conn.execute("SELECT FROM pg_tables WHERE schemaname = 'public'").rowcount == 0
        assert found.state is State.BLOCKED
        assert "publication everything" in found.why


def await_confirmed(conn: psycopg.Connection, definition: Definition, position: int) -> None:
    def confirmed() -> int:
        slot = catalog.read_slot(conn, definition.postgres.slot)
        return (slot.confirmed_lsn or 0) if slot else 0

    until(lambda: confirmed() >= position)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_apply")
def test_the_connector_writes_heartbeats_itself_when_watch_heartbeats_are_off(own_pipeline: Pipeline) -> None:
    pipeline = own_pipeline.changed(
        watch={"heartbeat_interval": "off"}, connect={"config": {"heartbeat.interval.ms": 500}}
    )
    assert pipeline.run("apply").code == 0
    with pipeline.site.admin() as conn:
        conn.execute("CREATE TABLE unpublished AS SELECT generate_series(1, 1000) AS n")
        await_confirmed(conn, pipeline.site.definition, offsets.read_log_end(conn))
    assert pipeline.sql("SELECT count(*) <= 2 FROM outbox_heartbeat") == [(True,)]


@pytest.mark.slow
@pytest.mark.usefixtures("quick_apply")
def test_apply_repairs_a_connector_changed_to_use_wal_messages_instead_of_heartbeat_rows(
    own_pipeline: Pipeline,
) -> None:
    pipeline = own_pipeline.changed(outbox={"payload": "bytea"})
    definition, name = pipeline.site.definition, pipeline.site.definition.connect.connector
    message_topic = f"{definition.connect.topic_prefix}.message"
    assert pipeline.run("apply", "--no-wait").code == 0
    topics.create(definition.kafka, [TopicSpec(message_topic, 1, 1, {})])
    with pipeline.site.admin() as conn, pipeline.client() as client:
        config = client.config(name) or {}
        del config["message.prefix.exclude.list"]
        by_hand = {"table.include.list": r"public\.outbox", "message.prefix.include.list": "heartbeat"}
        client.put_config(name, config | by_hand | {"guardrail.collections.max": "1"})
        conn.execute("DROP TABLE outbox_heartbeat")

        def message_stored() -> bool:
            conn.execute("SELECT pg_logical_emit_message(false, 'heartbeat', '')")
            return (offset := client.offsets(name)) is not None and offset.message_type == "MESSAGE"

        write_events(conn, 3)
        until(message_stored)
        assert (
            "does not capture table"
            in pipeline.run("watch", "--heartbeat-only", "--once", "--no-observe").err
        )
        with pipeline.site.database.connect() as long, long.transaction():
            write_events(long, 3)
            repaired = pipeline.run("apply")
            assert repaired.code == 0, repaired.err
        # As a record, this message would be too large for Kafka.
        conn.execute(
            "SELECT pg_logical_emit_message(true, 'heartbeat', decode(repeat('00', 1600000), 'hex'))"
        )
        write_events(conn, 3)
        conn.execute("CREATE TABLE unpublished AS SELECT generate_series(1, 1000) AS n")
        end = offsets.read_log_end(conn)
        canary.send_and_wait(conn, definition, timeout_seconds=PATIENCE_SECONDS)
        await_confirmed(conn, definition, end)
    audited = pipeline.run("--json", "audit").document()
    assert (audited["written"], audited["delivered"], audited["missing"]) == (9, 9, [])
    assert pipeline.plan() == {}
    pipeline.sql("ALTER PUBLICATION {publication} DROP TABLE outbox_heartbeat")
    status = pipeline.run("--json", "status", "--interval", "0.2", "--no-history").document()
    assert status["verdict"] == "heartbeat_missing"
    assert status["next_step"]["commands"][0].endswith(" apply")
    event_topics.remove(definition, message_topic)
