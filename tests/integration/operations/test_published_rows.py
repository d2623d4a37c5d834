"""Rows that have been published are not published again by a relay, whatever became of the slot."""

from __future__ import annotations

import uuid
from threading import Event

import pytest
from confluent_kafka import Producer
from psycopg import sql

from fixtures.relay import NewRelayed, Relayed
from outbox_connectors.errors import ExitCode, Refused
from outbox_pipeline import provision, relay
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.destinations import destination_of
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.recovery import recover
from outbox_pipeline.relay import admission
from outbox_pipeline.servers.state import publisher
from outbox_pipeline.servers.state.publisher import Publisher
from support.erasing import on_purpose
from support.waiting import PATIENCE_SECONDS

SETTINGS = relay.RelaySettings(until_empty=True)


def start(relayed: Relayed) -> int:
    """Relay until the outbox is empty; return how many events were published."""
    return relay.run(relayed.definition, SETTINGS, on_progress=print, stop=Event()).published


def stored_publisher(relayed: Relayed) -> Publisher | None:
    with relayed.connect() as conn:
        return publisher.read_current(conn, relayed.definition)


def with_slot(relayed: Relayed) -> None:
    with relayed.connect() as conn:
        conn.execute(
            "SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", (relayed.definition.postgres.slot,)
        )


def without_slot(relayed: Relayed) -> None:
    with relayed.connect() as conn:
        conn.execute("SELECT pg_drop_replication_slot(%s)", (relayed.definition.postgres.slot,))


@pytest.mark.slow
def test_the_relay_does_not_start_if_outbox_rows_are_already_in_kafka(relayed: Relayed) -> None:
    """Nothing is written down: the relay was set up after the slot had been dropped by hand."""
    relayed.write(30)
    relayed.copied()
    start(relayed)
    relayed.put_back()
    with relayed.connect() as conn:
        conn.execute("DROP TABLE outbox_publisher")
    relayed.write(5)
    with pytest.raises(Refused, match="30 rows are in the topics already") as refused:
        start(relayed)
    assert "switch --to relay" in refused.value.remedy
    assert relayed.left() == 35
    assert relayed.ledger().duplicated == 0


@pytest.mark.slow
def test_the_relay_refuses_to_replace_a_connector_whose_slot_was_just_dropped_by_hand(
    relayed: Relayed,
) -> None:
    start(relayed)
    with_slot(relayed)
    relayed.write(5)
    with pytest.raises(Refused, match="has a slot"):
        start(relayed)
    without_slot(relayed)
    for _ in range(2):
        with pytest.raises(Refused, match="the connector published this outbox last") as refused:
            start(relayed)
        assert "switch --to relay" in refused.value.remedy
    with relayed.connect() as conn:
        conn.execute(on_purpose("DELETE FROM outbox"))  # nothing is left that could be published again
    assert start(relayed) == 0
    assert stored_publisher(relayed) is Publisher.RELAY


def test_the_relay_may_no_longer_publish_after_a_switch_to_the_connector(relayed: Relayed) -> None:
    start(relayed)
    with relayed.connect() as conn:
        publisher.check_still_relay(conn, relayed.definition)
        publisher.write(conn, relayed.definition, Publisher.CDC, publisher.Why.OTHER)
        with pytest.raises(Refused, match="switched to the connector"):
            publisher.check_still_relay(conn, relayed.definition)


@pytest.mark.slow
def test_a_running_relay_exits_when_a_connector_slot_appears(relayed: Relayed) -> None:
    relayed.write(10)
    process = relayed.start("--workers", "2")
    relayed.await_left(0)
    with_slot(relayed)
    out, _ = process.communicate(timeout=PATIENCE_SECONDS)
    assert process.returncode == ExitCode.REFUSED, out
    assert "switch --to relay" in out
    with relayed.connect() as conn:
        assert publisher.read_stored(conn, relayed.definition) is Publisher.CDC


def test_the_relay_is_not_recorded_as_publisher_while_a_slot_exists(relayed: Relayed) -> None:
    with_slot(relayed)
    with relayed.connect() as conn:
        publisher.write(conn, relayed.definition, Publisher.CDC, publisher.Why.OTHER)
        publisher.write(conn, relayed.definition, Publisher.RELAY, publisher.Why.OTHER)
        assert publisher.read_stored(conn, relayed.definition) is Publisher.CDC


def test_apply_rejects_a_connector_while_the_relay_has_rows_left_to_publish(relayed: Relayed) -> None:
    start(relayed)
    relayed.write(3)
    with relayed.site.admin() as conn, pytest.raises(Refused, match="has rows left to publish") as refused:
        publisher.refuse_connector_while_relayed(conn, relayed.definition)
    assert "switch --to cdc" in refused.value.remedy
    with_slot(relayed)  # by hand, or by a connector that was registered by hand
    with relayed.site.admin() as conn:
        publisher.refuse_connector_while_relayed(conn, relayed.definition)
        assert publisher.read_stored(conn, relayed.definition) is Publisher.CDC
        provision.apply_postgres(Pipeline(conn, relayed.definition))


@pytest.mark.usefixtures("stack")  # `recover` asks Kafka Connect for its version
def test_recover_of_a_connector_is_rejected_if_the_relay_publishes_or_is_half_switched(
    new_relayed: NewRelayed,
) -> None:
    relayed = new_relayed(outbox={"rows": "deleted"})
    definition = relayed.definition
    start(relayed)
    with relayed.site.admin() as conn, ConnectClient(definition.connect) as client:
        with pytest.raises(Refused, match="a relay publishes this outbox"):
            recover.plan(Pipeline(conn, definition, get_client=lambda: client))
        publisher.write(conn, definition, Publisher.CDC, publisher.Why.OTHER)
        conn.execute("UPDATE outbox_relay SET until_position = 7")
        with pytest.raises(Refused, match="a switch to the connector was interrupted"):
            recover.plan(Pipeline(conn, definition, get_client=lambda: client))


@pytest.mark.slow
def test_unrelated_records_in_the_topics_do_not_block_the_first_relay_start(relayed: Relayed) -> None:
    producer = Producer(dict(relayed.definition.kafka.client))
    topic = relayed.definition.kafka.topic_of("order")
    odd: list[list[tuple[str, str | bytes | None]]] = [
        [],
        [("id", b"none")],
        [("id", None)],
        [("other", str(uuid.uuid4()).encode())],
    ]
    for headers in odd:
        producer.produce(topic, b"{}", b"k", headers=headers)
    producer.produce(topic, b"{}", b"k")
    assert producer.flush(30) == 0
    relayed.write(7)
    with relayed.site.admin() as conn:
        assert destination_of(relayed.definition).count_published(conn) == 0
    assert stored_publisher(relayed) is None
    assert start(relayed) == 7
    assert stored_publisher(relayed) is Publisher.RELAY
    with relayed.site.admin() as conn:
        assert destination_of(relayed.definition).count_published(conn) == 0


def test_relay_startup_reports_its_missing_bookkeeping_table_before_any_other_error(relayed: Relayed) -> None:
    with relayed.connect() as conn:
        conn.execute(sql.SQL("DROP TABLE outbox_relay_batch"))
        with pytest.raises(Exception, match="table of batches is missing"):
            admission.check_start(conn, relayed.definition)
