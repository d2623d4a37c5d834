"""Each verdict that PostgreSQL alone can show, produced on real servers. A raw client plays the connector."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace

import pytest
from psycopg import sql

from fixtures.stack import Database, Stack
from fixtures.verdicts import Stage, on_one_major, renamed
from outbox_pipeline.watch.thresholds import Thresholds
from outbox_pipeline.watch.verdict import End
from support.replication_client import Manner

pytestmark = pytest.mark.matrix


@pytest.mark.slow
def test_a_pipeline_under_steady_load_is_reported_as_healthy(stage: Stage) -> None:
    with stage.consumer(Manner.CONFIRMS_COMMITS):
        stage.expect("healthy", stage.insert, steady=10)


@on_one_major
def test_a_pipeline_without_writes_is_reported_as_idle(stage: Stage) -> None:
    with stage.consumer():
        stage.expect("idle")


@on_one_major
def test_watch_supports_table_and_publication_names_that_need_quoting(stage: Stage) -> None:
    odd = 'Größe "x" 出'
    stage.admin.execute(sql.SQL("CREATE SCHEMA {}").format(sql.Identifier(odd)))
    stage.admin.execute(
        sql.SQL(
            "CREATE TABLE {} (id uuid DEFAULT gen_random_uuid(), occurred_at timestamptz DEFAULT now(),"
            " payload jsonb)"
        ).format(sql.Identifier(odd, odd))
    )
    stage.admin.execute(
        sql.SQL("CREATE PUBLICATION {} FOR TABLE {}").format(sql.Identifier(odd), sql.Identifier(odd, odd))
    )
    renamed(stage, table=f"{odd}.{odd}", publication=odd)
    with stage.consumer():
        stage.expect("healthy", stage.insert)


def test_status_detects_a_stopped_connector_even_with_an_unprivileged_postgres_role(stage: Stage) -> None:
    role = f"r_{stage.database.name}"
    stage.admin.execute(sql.SQL("CREATE ROLE {} LOGIN PASSWORD 'x'").format(sql.Identifier(role)))
    stage.login = {"user": role, "password": "x"}
    with stage.consumer():
        verdict = stage.expect("healthy", stage.insert)
    assert "GRANT pg_monitor" in verdict.notes[0]
    stage.expect("connector_down")
    assert stage.sampler is not None
    stage.sampler.close()
    stage.admin.execute(sql.SQL("DROP ROLE {}").format(sql.Identifier(role)))


@on_one_major
def test_the_connector_is_reported_as_down_when_nothing_reads_its_slot(stage: Stage) -> None:
    verdict = stage.expect("connector_down", stage.insert)
    assert stage.names.slot in verdict.cause


@on_one_major
def test_a_slot_used_by_another_client_is_reported_as_taken(stage: Stage) -> None:
    with stage.consumer(application="pg_recvlogical"):
        verdict = stage.expect("slot_taken", stage.insert)
    assert "pg_recvlogical" in verdict.cause


# --- the slot and its end ----------------------------------------------------------------------


def test_a_slot_over_the_wal_limit_can_be_saved_only_until_the_next_checkpoint(stage: Stage) -> None:
    """The window between passing the cap and the next checkpoint, how to get out of it, and its end."""
    stage.set(max_slot_wal_keep_size="4MB")
    stage.burn(60)
    verdict = stage.expect("slot_unreserved")
    assert "pg_reload_conf" in str(verdict.next_step)
    stage.set(max_slot_wal_keep_size="2GB")
    stage.expect("connector_down")
    stage.set(max_slot_wal_keep_size="4MB")
    stage.expect("slot_unreserved")
    verdict = stage.expect("slot_lost", stage.checkpoint)
    assert "wal_removed" in verdict.cause
    assert verdict.seconds_left is None
    stage.set(max_slot_wal_keep_size="2GB")
    stage.expect("slot_lost")  # raising the cap comes too late


def test_an_invalidated_slot_is_reported_even_without_an_earlier_warning(stage: Stage) -> None:
    stage.expect("connector_down")
    stage.set(max_slot_wal_keep_size="4MB")
    stage.burn(60)
    stage.expect("slot_lost", stage.checkpoint)


def test_a_slot_invalidated_while_in_use_is_reported_as_lost(stage: Stage) -> None:
    stage.set(max_slot_wal_keep_size="4MB")
    with stage.consumer(Manner.NEVER_CONFIRMS):
        stage.insert()
        stage.burn(60)
        stage.expect("slot_lost", stage.checkpoint)


def test_a_slot_invalidated_by_the_idle_timeout_is_reported_as_lost(stage: Stage) -> None:
    if stage.major < 18:
        pytest.skip("idle_replication_slot_timeout comes with PostgreSQL 18")
    stage.set(idle_replication_slot_timeout="1h")
    verdict = stage.expect("connector_down")
    assert verdict.seconds_left is not None
    assert verdict.seconds_left.end is End.INVALIDATION
    stage.set(idle_replication_slot_timeout="1s")
    verdict = stage.expect("slot_lost", stage.checkpoint)  # once a second has passed
    assert "idle_timeout" in verdict.cause


@on_one_major
def test_a_dropped_slot_is_reported_as_missing(stage: Stage) -> None:
    stage.expect("connector_down")
    stage.admin.execute("SELECT pg_drop_replication_slot(%s)", (stage.names.slot,))
    verdict = stage.expect("slot_missing")
    assert "a moment ago" in verdict.cause


@on_one_major
def test_a_slot_recreated_with_the_same_name_is_mentioned_in_the_status_notes(stage: Stage) -> None:
    with stage.consumer():
        stage.expect("healthy", stage.insert)
    stage.admin.execute("SELECT pg_drop_replication_slot(%s)", (stage.names.slot,))
    stage.expect("slot_missing")
    stage.slot()
    with stage.consumer():
        verdict = stage.expect("healthy", stage.insert)
    assert any("slot appeared" in note or "recreated" in note for note in verdict.notes)


@on_one_major
def test_unlimited_slot_wal_retention_is_reported(stage: Stage) -> None:
    stage.set(max_slot_wal_keep_size="-1")
    with stage.consumer():
        stage.expect("wal_unbounded", stage.insert)


@on_one_major
def test_nearly_exhausted_replication_slots_are_reported(stage: Stage) -> None:
    for number in range(8):
        stage.slot(f"{stage.names.slot}_{number}", "test_decoding" if number % 2 else "pgoutput")
    with stage.consumer():
        verdict = stage.expect("slots_nearly_full", stage.insert)
    assert "9 of 10" in verdict.cause


# --- what feeds the slot -----------------------------------------------------------------------


@on_one_major
def test_a_dropped_publication_is_reported_as_missing(stage: Stage) -> None:
    with stage.consumer():
        stage.expect("healthy", stage.insert)
        stage.admin.execute(sql.SQL("DROP PUBLICATION {}").format(sql.Identifier(stage.names.publication)))
        stage.expect("publication_missing", stage.insert)


def test_an_outbox_removed_from_the_publication_is_reported_as_not_published(stage: Stage) -> None:
    name = sql.Identifier(stage.names.publication)
    with stage.consumer():
        stage.admin.execute(sql.SQL("ALTER PUBLICATION {} DROP TABLE outbox").format(name))
        stage.expect("table_not_published", stage.insert)
        stage.admin.execute(sql.SQL("ALTER PUBLICATION {} ADD TABLE outbox").format(name))
        stage.expect("healthy", stage.insert)
        stage.admin.execute(sql.SQL("ALTER PUBLICATION {} SET (publish = 'update')").format(name))
        verdict = stage.expect("table_not_published", stage.insert)
    assert "inserts" in verdict.cause


@on_one_major
def test_a_renamed_outbox_table_is_reported_as_missing(stage: Stage) -> None:
    with stage.consumer():
        stage.execute("ALTER TABLE outbox RENAME TO outbox_old")
        stage.expect("table_missing")


# --- the consumer ------------------------------------------------------------------------------


@on_one_major
def test_a_connector_that_never_confirms_wal_is_reported_as_stalled(stage: Stage) -> None:
    with stage.consumer(Manner.NEVER_CONFIRMS):
        stage.expect("kafka_not_acking", stage.insert)


@on_one_major
def test_a_replication_client_that_stops_responding_is_reported_as_frozen(stage: Stage) -> None:
    stage.set(wal_sender_timeout="0")  # or the server ends the session, on a slow machine unreachable
    with stage.consumer() as client:
        stage.expect("healthy", stage.insert)
        client.manner = Manner.FROZEN
        verdict = stage.expect("connector_frozen", stage.insert, steady=0)
    assert "has not responded" in verdict.cause


@on_one_major
def test_wal_growth_from_another_database_is_reported_as_a_missing_heartbeat(
    stage: Stage, new_database: Callable[[Stack], Database]
) -> None:
    """Nothing is sent at all, on any version: no lag, no transaction counted."""
    with new_database(stage.server).connect() as elsewhere, stage.consumer(Manner.CONFIRMS_COMMITS):
        stage.expect("healthy", stage.insert)
        stage.expect("heartbeat_missing", lambda: stage.burn(1, elsewhere))
        stage.expect("healthy", stage.insert)  # the next event frees it


@pytest.mark.slow
def test_unrelated_table_writes_trigger_the_heartbeat_warning_on_postgres_15_and_later(stage: Stage) -> None:
    """Up to PostgreSQL 14 the consumer gets an empty transaction and goes on; from 15 it gets nothing."""

    def write() -> None:
        stage.execute(  # what does not compress
            "INSERT INTO other SELECT string_agg(md5(random()::text), '')"
            " FROM generate_series(1, 30000) n GROUP BY n % 300"
        )

    with stage.consumer(Manner.CONFIRMS_COMMITS):
        stage.expect("healthy", stage.insert)
        if stage.major >= 15:
            stage.expect("heartbeat_missing", write)
        else:
            stage.expect("healthy", write, steady=15)


@on_one_major
def test_a_shrinking_backlog_is_reported_as_catching_up(stage: Stage) -> None:
    stage.thresholds = replace(stage.thresholds, quiet_bytes=256 * 1024, stuck=1000.0)
    with stage.consumer(Manner.NEVER_CONFIRMS) as client:
        stage.expect("healthy", stage.insert, steady=1)
        stage.insert(20_000)
        verdict = stage.expect("catching_up", steady=0)
        client.manner = Manner.CONFIRMS
        stage.insert()
        stage.expect("healthy", stage.insert)
    assert "backlog" in verdict.cause


@on_one_major
def test_status_raises_no_false_alarm_for_a_large_batch_insert_into_the_outbox(stage: Stage) -> None:
    """With the product's own thresholds: a large transaction is at most a backlog."""
    stage.thresholds = Thresholds()
    said = set()
    with stage.consumer(Manner.CONFIRMS_COMMITS):
        for rows in (10, 30_000, 10, 10):
            stage.insert(rows)
            for _ in range(4):
                _, verdict = stage.look()
                said.add(verdict.key)
                time.sleep(0.2)
        stage.expect("healthy", stage.insert)
    assert said <= {"healthy", "catching_up"}


def test_status_reports_a_slot_whose_reader_keeps_decoding_the_same_wal(stage: Stage) -> None:
    """The session ends before the large transaction is through, and the next one begins again."""
    stage.insert(5_000)

    def session() -> None:
        with stage.database.connect() as conn:
            conn.execute(
                "SELECT count(*) FROM pg_logical_slot_peek_binary_changes(%s, NULL, NULL,"
                " 'proto_version', '1', 'publication_names', %s)",
                (stage.names.slot, stage.names.publication),
            )

    verdict = stage.expect("decode_loop", session)
    assert "the same WAL repeatedly" in verdict.cause
