"""A batch that Kafka does not confirm holds up neither other topics nor other relays."""

from __future__ import annotations

import json
import socket
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from confluent_kafka.admin import AclOperation, ResourceType

from fixtures.relay import NewRelayed, Relayed
from fixtures.stack import Stack
from outbox_connectors.errors import ExitCode
from outbox_pipeline import outbox
from outbox_pipeline.destinations.kafka.outages import FIRST_LIMIT_SECONDS
from outbox_pipeline.servers.kafka.topic_reader import arrival
from support.denied_acls import denied
from support.harness import overlaid
from support.kafka_admin import administrator
from support.kept_sessions import query
from support.network_proxy import HOST, NetworkProxy, network_proxy
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.slow

OWNERS = """
SELECT count(DISTINCT pid) FROM pg_locks JOIN pg_database ON oid = database
WHERE locktype = 'advisory' AND objid > 0 AND datname = current_database()
    AND classid = hashtext('outbox-relay public.outbox')::oid
"""


@pytest.fixture
def relayed(new_relayed: NewRelayed) -> Relayed:
    client = {"allow.auto.create.topics": "false"}
    return new_relayed(2, kafka={"client": client, "aggregates": {"order": {}, "payment": {}}})


@pytest.fixture
def proxy(relay_servers: Stack) -> Iterator[NetworkProxy]:
    with network_proxy(int(relay_servers.kafka.rpartition(":")[2])) as proxy:
        yield proxy


def behind(proxy: NetworkProxy, relayed: Relayed) -> Relayed:
    path = relayed.path.with_suffix(".proxy.yaml")
    path.write_text(relayed.path.read_text().replace(relayed.site.database.server.kafka, proxy.address))
    return replace(relayed, path=path)


def deliver(relayed: Relayed, aggregate_type: str = "order") -> None:
    relayed.write(20, aggregate_type=aggregate_type)
    relayed.await_left(0)


def await_owners(relayed: Relayed, count: int) -> None:
    until(lambda: query(relayed.site.database.conninfo, OWNERS) == [(count,)], f"{count} owners of stripes")


def test_a_relay_cut_off_from_kafka_hands_over_its_work_and_rejoins_later(
    relayed: Relayed, proxy: NetworkProxy
) -> None:
    relayed.start()
    behind(proxy, relayed).start()
    await_owners(relayed, 2)
    deliver(relayed)

    proxy.is_cut = True
    deliver(relayed)
    await_owners(relayed, 1)

    proxy.is_cut = False
    await_owners(relayed, 2)
    deliver(relayed)
    assert relayed.ledger().at_least_once


def test_the_relay_fails_when_the_advertised_broker_address_is_unreachable(
    relayed: Relayed, proxy: NetworkProxy
) -> None:
    proxy.advertised = 1
    done = behind(proxy, relayed).run("relay", "--until-empty")
    assert (done.code, "at 127.0.0.1:1, the address that" in done.err) == (ExitCode.UNREACHABLE, True), (
        done.err
    )


def test_the_relay_publishes_no_duplicates_when_the_kafka_broker_is_slow(
    relayed: Relayed, proxy: NetworkProxy
) -> None:
    behind(proxy, relayed).start()
    deliver(relayed)
    for proxy.delay_seconds in (2, FIRST_LIMIT_SECONDS + 2):
        deliver(relayed)
    assert relayed.ledger().clean


def test_a_slow_kafka_ack_does_not_delay_later_relay_recovery_from_a_dead_connection(
    new_relayed: NewRelayed, proxy: NetworkProxy
) -> None:
    relayed = new_relayed(1)
    topic, delay = relayed.definition.kafka.topic_of("order").encode(), 0.0

    def delay_confirmations(server: socket.socket) -> bytes:
        data = server.recv(65536)
        if topic in data and HOST.encode() not in data:  # metadata also lists the broker
            time.sleep(delay)
        return data

    proxy.receive_response = delay_confirmations
    behind(proxy, relayed).start()
    deliver(relayed)
    delay = 1.6 * FIRST_LIMIT_SECONDS
    deliver(relayed)

    delay = 0.0
    proxy.silent_before = began = time.monotonic()
    deliver(relayed)
    assert time.monotonic() - began < 2.5 * FIRST_LIMIT_SECONDS
    assert relayed.ledger().at_least_once


def test_the_relay_replaces_an_unresponsive_kafka_connection(relayed: Relayed, proxy: NetworkProxy) -> None:
    """New connections work, as after the election that replaces a frozen broker."""
    behind(proxy, relayed).start()
    deliver(relayed)

    proxy.delay_seconds = 3600
    relayed.write(20)
    until(lambda: len(relayed.read()) >= 40, "the broker has stored the unconfirmed records")
    proxy.delay_seconds, began = 0, time.monotonic()
    deliver(relayed)

    assert time.monotonic() - began < 45  # librdkafka alone waits for 60 s
    assert relayed.ledger().at_least_once


def test_a_second_relay_taking_over_mid_batch_duplicates_at_most_one_kafka_request(
    new_relayed: NewRelayed, proxy: NetworkProxy
) -> None:
    relayed = new_relayed(2, kafka={"client": {"batch.size": "1"}})  # one record in each request
    proxy.delay_seconds = 0.1
    relayed.write(300)
    behind(proxy, relayed).start()
    until(relayed.read, "the first records")
    relayed.start()
    await_owners(relayed, 2)

    proxy.delay_seconds = 0
    relayed.await_left(0)
    ledger = relayed.ledger()
    assert (ledger.at_least_once, ledger.duplicated <= 1) == (True, True)


def test_the_relay_keeps_the_order_of_events_of_different_types_that_share_a_topic(
    new_relayed: NewRelayed, proxy: NetworkProxy
) -> None:
    """An adopted table may have one topic, and use the event's type as its aggregate type."""
    relayed = new_relayed(1)
    one_topic = {"topic": relayed.definition.kafka.topic_of("order")}
    adopted = {"outbox": {"columns": {"position": "position"}}, "kafka": one_topic}
    relayed.path.write_text(json.dumps(overlaid(relayed.site.document, adopted)))
    behind(proxy, relayed).until_empty()
    behind(proxy, relayed).start()
    relayed.write(1)
    relayed.await_left(0)

    proxy.silent_before = time.monotonic()
    relayed.write(1, aggregate_type="placed")
    time.sleep(2)
    relayed.write(1, aggregate_type="paid")
    relayed.write(1, aggregate_type="placed")
    relayed.await_left(0)

    arrived = dict.fromkeys(arrival(record).header("id") for record in relayed.read())
    assert list(arrived) == list(relayed.written)


def write_both_types(relayed: Relayed) -> None:
    """Commit payments and later orders together, so that they are in the same batches."""
    keys = [f"k{number}" for number in range(10)]
    with relayed.connect() as conn, conn.transaction():
        outbox.add_many(conn, relayed.events(keys, aggregate_type="payment") + relayed.events(keys))


def longest_delay_of_orders(relayed: Relayed) -> float:
    delay = "SELECT max(relayed_at - occurred_at) FROM outbox_history WHERE aggregate_type = 'order'"
    return float(query(relayed.site.database.conninfo, delay)[0][0].total_seconds())


def test_the_relay_recreates_a_deleted_topic_without_delaying_other_topics(relayed: Relayed) -> None:
    relayed.start()
    deliver(relayed, "payment")
    admin, topic = (
        administrator(relayed.definition.kafka.client),
        relayed.definition.kafka.topic_of("payment"),
    )
    admin.delete_topics([topic])[topic].result(PATIENCE_SECONDS)
    until(lambda: topic not in admin.list_topics(timeout=PATIENCE_SECONDS).topics, "the deletion")
    relayed.written.clear()

    for _ in range(5):
        write_both_types(relayed)
        time.sleep(0.5)
    relayed.await_left(0)

    assert longest_delay_of_orders(relayed) < FIRST_LIMIT_SECONDS
    assert relayed.ledger().at_least_once


def test_relay_retries_of_a_forbidden_topic_do_not_keep_duplicating_other_events(
    relayed: Relayed, tmp_path: Path
) -> None:
    log = tmp_path / "relay.log"
    with denied(
        relayed, ResourceType.TOPIC, relayed.definition.kafka.topic_of("payment"), AclOperation.WRITE
    ):
        relayed.start(log=log)
        for rounds in range(1, 11):
            write_both_types(relayed)
            relayed.await_left(10 * rounds)
            time.sleep(0.3)
    relayed.await_left(0)

    until(lambda: "payment: publishing has resumed" in log.read_text(), "the end of the problem")
    assert log.read_text().count("Topic authorization failed; its rows wait") == 1
    ledger = relayed.ledger()
    assert ledger.at_least_once
    assert ledger.duplicated <= 10  # the orders of the first batches
