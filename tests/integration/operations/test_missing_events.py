"""`audit`, `recover`, `prune` and `write-off` agree on what is missing; a ledger of ids judges them."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from threading import Event
from typing import Any

import pytest
from confluent_kafka import OFFSET_END, TopicPartition
from psycopg import sql

from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.errors import ExitCode
from outbox_pipeline import live_pipeline, outbox
from outbox_pipeline.auditing import audit
from outbox_pipeline.maintenance import prune
from outbox_pipeline.reconciliation.checkpoint import OutcomeGroup
from outbox_pipeline.recovery import missing_rows
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.servers.kafka.topic_reader import arrival
from support import past_retention
from support.erasing import on_purpose
from support.harness import Pipeline
from support.kafka_admin import administrator
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.past_retention

LONG_WAIT = ("--settle", "100000")  # a command that sat this out would end the test


def run(relayed: Relayed, *arguments: str, exits: int = ExitCode.OK) -> dict[str, Any]:
    done = Pipeline(relayed.site, relayed.path.parent).run("--json", *arguments)
    assert done.code == exits, done.out + done.err
    return done.document()


@pytest.fixture
def connected(own_pipeline: Pipeline) -> Relayed:
    """A pipeline with a connector and a compacted topic `price`, and a ledger."""
    compacted = {"price": {"config": {"cleanup.policy": "compact"}}}
    pipeline = own_pipeline.changed(kafka={"aggregates": compacted})
    found = Relayed(pipeline.site, pipeline.folder / "none.yaml")
    run(found, "apply", "--no-wait")
    past_retention.age(found.definition, found.site.database.conninfo)
    return found


def skip(connected: Relayed, *keys: str, aggregate_type: str = "order") -> list[str]:
    """Write events that the connector never sees, and leave no trace of the cause."""
    events, name = (
        connected.events(keys, aggregate_type=aggregate_type),
        connected.definition.postgres.publication,
    )
    with connected.connect() as conn:
        conn.execute(f"ALTER PUBLICATION {name} DROP TABLE outbox".encode())
        with conn.transaction():
            outbox.add_many(conn, events)
        conn.execute(f"ALTER PUBLICATION {name} ADD TABLE outbox".encode())
    return [str(event.id) for event in events]


def expire(relayed: Relayed, aggregate_type: str) -> None:
    admin, topic = (
        administrator(relayed.definition.kafka.client),
        relayed.definition.kafka.topic_of(aggregate_type),
    )
    partitions = admin.list_topics(timeout=PATIENCE_SECONDS).topics[topic].partitions
    for deletion in admin.delete_records([TopicPartition(topic, n, OFFSET_END) for n in partitions]).values():
        deletion.result(PATIENCE_SECONDS)


def recreate(relayed: Relayed, aggregate_type: str, config: dict[str, str] | None = None) -> None:
    admin, topic = (
        administrator(relayed.definition.kafka.client),
        relayed.definition.kafka.topic_of(aggregate_type),
    )
    admin.delete_topics([topic])[topic].result(PATIENCE_SECONDS)
    until(lambda: topic not in admin.list_topics(timeout=PATIENCE_SECONDS).topics, "the topic is gone")
    kafka = relayed.definition.kafka
    topics.create(kafka, [replace(kafka.defaults, name=topic, config=config or {})])


def age_history(relayed: Relayed) -> None:
    with relayed.connect() as conn:
        conn.execute("UPDATE outbox_history SET relayed_at = relayed_at - interval '8 days'")


def ids_in(relayed: Relayed, table: str) -> set[str]:
    with relayed.connect() as conn:
        return {one for (one,) in conn.execute(sql.SQL("SELECT id::text FROM {}").format(sql.SQL(table)))}


@pytest.mark.slow
def test_a_row_skipped_by_a_running_connector_is_reported_and_republished(connected: Relayed) -> None:
    """Its topic does not exist yet. Superseded rows, which are not on Kafka either, stay unpublished."""
    connected.write(50)
    lost = skip(connected, "other", aggregate_type="invoice")
    superseded = skip(connected, "k0", "k1", aggregate_type="price")
    connected.write(2, aggregate_type="price")
    found = run(connected, "audit", *LONG_WAIT, exits=ExitCode.CRITICAL)
    assert (found["missing"], found["in_flight"], found["superseded"]) == (lost, 0, 2)
    doctor = run(connected, "doctor", exits=ExitCode.CRITICAL)
    assert "events_missing" in {finding["code"] for finding in doctor["findings"]}
    assert "1 event is not in any topic" in str(run(connected, "plan"))
    assert "must be repaired first" in str(run(connected, "reshard", "2", exits=ExitCode.REFUSED))
    planned = run(connected, "recover", "--dry-run")
    assert (planned["broken"], planned["missing"]) == (False, lost)
    assert connected.ledger().missing == 3

    assert run(connected, "recover", *LONG_WAIT)["published"] == 1
    on_kafka = [arrival(message).header("id") for message in connected.read()]
    assert sorted(filter(None, on_kafka)) == sorted(connected.written.keys() - superseded)
    assert "not in any topic" not in str(run(connected, "plan"))
    assert run(connected, "recover", *LONG_WAIT)["published"] == 0


@pytest.mark.slow
def test_recover_does_not_overwrite_a_compacted_key_written_during_the_recovery(
    connected: Relayed, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, other = skip(connected, "k0", "other", aggregate_type="price")
    prevent_overtaking = missing_rows.prevent_overtaking

    def write_first(*arguments: Any, **options: Any) -> Any:
        connected.write(1, aggregate_type="price")
        newest = list(connected.written)[-1]
        until(lambda: newest in {arrival(one).header("id") for one in connected.read()}, "the newer record")
        return prevent_overtaking(*arguments, **options)

    monkeypatch.setattr(missing_rows, "prevent_overtaking", write_first)
    done = run(connected, "recover", *LONG_WAIT)
    assert (done["published"], done["audit"]["superseded"]) == (1, 1)
    on_kafka = {arrival(message).header("id") for message in connected.read()}
    assert (old in on_kafka, other in on_kafka) == (False, True)
    connected.write(1)
    run(connected, "audit", *LONG_WAIT)


@pytest.mark.slow
def test_recover_does_not_overwrite_a_newer_compacted_record_that_has_no_outbox_row(
    connected: Relayed,
) -> None:
    """An older record whose row is gone holds nothing back."""
    connected.write(1, keys=1, aggregate_type="price")
    connected.write(2, keys=2, aggregate_type="price")
    first, *_ = connected.written
    overtaken, last = skip(connected, "other", "k0", aggregate_type="price")
    [newer] = connected.events(["other"], aggregate_type="price")
    with connected.connect() as conn:
        with conn.transaction():
            conn.execute("SET LOCAL outbox.allow_delete = on")
            outbox.add_many(conn, [newer], keep=False)
        conn.execute(on_purpose("DELETE FROM outbox WHERE id = %s"), (first,))
    done = run(connected, "recover", *LONG_WAIT, exits=ExitCode.CRITICAL)
    assert (done["published"], done["audit"]["missing"]) == (1, [overtaken])
    on_kafka = {arrival(message).header("id") for message in connected.read()}
    assert (overtaken in on_kafka, last in on_kafka) == (False, True)


@pytest.mark.slow
def test_prune_keeps_undelivered_rows_while_the_connector_is_stopped(connected: Relayed) -> None:
    connected.write(20)
    run(connected, "audit", *LONG_WAIT)
    delivered = set(connected.written)
    run(connected, "connectors", "stop")
    connected.write(5)
    pipeline = Pipeline(connected.site, connected.path.parent).changed(outbox={"retention": "1s"})
    until(lambda: pipeline.sql("SELECT max(occurred_at) < now() - interval '1s' FROM outbox") == [(True,)])
    done = pipeline.run("prune")
    assert done.code == ExitCode.OK, done.err
    assert "waiting for" in done.err
    assert ids_in(connected, "outbox") == connected.written.keys() - delivered


@pytest.mark.slow
def test_recover_refills_a_recreated_topic_but_does_not_republish_expired_records(
    new_relayed: NewRelayed,
) -> None:
    """What retention took from one topic is not published again, and excuses nothing in another."""
    relayed = new_relayed(kafka={"aggregates": {"payment": {}}})
    relayed.write(5, aggregate_type="payment")
    payments = set(relayed.written)
    with relayed.connect() as conn:
        conn.execute("UPDATE outbox SET occurred_at = occurred_at - interval '30 days'")
    relayed.write(30)
    relayed.carry()
    expire(relayed, "payment")
    recreate(relayed, "order")
    age_history(relayed)
    run(relayed, "prune", exits=ExitCode.REFUSED)

    done = run(relayed, "recover", *LONG_WAIT, exits=ExitCode.WARNING)
    assert (done["published"], set(done["audit"]["unknown"])) == (30, payments)
    ledger = relayed.ledger()
    assert (ledger.delivered, ledger.missing, ledger.duplicated, ledger.out_of_order) == (30, 5, 0, 0)
    assert run(relayed, "prune")["unverified"] == 5
    assert ids_in(relayed, "outbox_history") == payments
    assert run(relayed, "write-off", "--only-unknown", "--reason", "they have them", "--yes")["events"] == 5
    assert run(relayed, "prune")["rows"] == 5


@pytest.mark.slow
def test_write_off_command_accepts_the_loss_of_missing_events_by_id_or_all_at_once(relayed: Relayed) -> None:
    relayed.write(4)
    relayed.carry()
    first, *others = relayed.written
    recreate(relayed, "order")
    relayed.write(1)
    relayed.carry()
    *_, delivered = relayed.written
    run(relayed, "write-off", "--reason", "nobody was asked", exits=ExitCode.USAGE)
    write_off = ("write-off", "--reason", "test orders", "--yes")
    assert run(relayed, *write_off, "--dry-run")["ids"] == [first, *others]
    run(relayed, "write-off", "--reason", " ", exits=ExitCode.USAGE)
    run(relayed, *write_off, "--id", "17", exits=ExitCode.USAGE)
    run(relayed, *write_off, "--id", first, "--id", delivered, exits=ExitCode.REFUSED)
    assert run(relayed, *write_off, "--only-unknown")["events"] == 0
    assert run(relayed, "audit", exits=ExitCode.CRITICAL)["missing"] == [first, *others]

    assert run(relayed, *write_off, "--id", first)["events"] == 1
    assert run(relayed, "audit", exits=ExitCode.CRITICAL)["missing"] == others
    with relayed.connect() as conn:
        conn.execute("DELETE FROM outbox_history WHERE id = ANY (%s::uuid[])", (others,))
    assert "rows have been deleted" in str(run(relayed, "recover", exits=ExitCode.CRITICAL))
    assert run(relayed, *write_off)["events"] == 3
    assert run(relayed, *write_off)["events"] == 0
    done = run(relayed, "recover")
    assert (done["published"], done["audit"]["written_off"], relayed.ledger().delivered) == (0, 1, 1)


@pytest.mark.slow
def test_recover_pauses_the_relay_while_it_refills_a_compacted_topic(relayed: Relayed) -> None:
    relayed.write(6, keys=3)
    relayed.carry()
    recreate(relayed, "order", {"cleanup.policy": "compact"})
    done = Pipeline(relayed.site, relayed.path.parent).run("recover")
    assert (done.code, "pausing the publisher" in done.err) == (ExitCode.OK, True), done.err
    relayed.write(3, keys=3)
    relayed.carry()
    assert relayed.ledger().clean


def test_audit_finds_events_in_a_topic_created_while_it_is_waiting(new_relayed: NewRelayed) -> None:
    relayed, waits = new_relayed(), Event()
    relayed.write(1)
    relayed.carry()
    relayed.write(3, aggregate_type="invoice")
    with relayed.site.admin() as conn, ThreadPoolExecutor(1) as pool:
        audited = pool.submit(
            audit.audit,
            live_pipeline.Pipeline(conn, relayed.definition, lambda _: waits.set()),
            settle_seconds=PATIENCE_SECONDS,
        )
        assert waits.wait(PATIENCE_SECONDS)
        relayed.carry()
        report = audited.result()
    assert (report.written, report.delivered, report.missing) == (4, 4, 0)


@pytest.mark.slow
def test_a_recovered_event_is_not_missing_if_the_database_clock_is_ahead(
    new_relayed: NewRelayed, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every time that the database has stored or tells is a day ahead of those of the records."""
    relayed = new_relayed()
    relayed.write(3)
    relayed.carry()
    recreate(relayed, "order")
    with relayed.connect() as conn:
        conn.execute("UPDATE outbox_history SET occurred_at = occurred_at + interval '1 day'")
    relayed.write(1)
    relayed.carry()
    assert run(relayed, "audit", exits=ExitCode.CRITICAL)["missing_count"] == 3
    monkeypatch.setattr(OutcomeGroup, "judged_at", time.time() + 86_400)
    monkeypatch.setattr(prune, "read_clock", lambda conn: datetime.now(UTC) + timedelta(days=1))
    done = Pipeline(relayed.site, relayed.path.parent).run("--json", "recover")
    assert (done.code, done.document()["published"]) == (ExitCode.OK, 3), done.out
