"""A consumer continues after a broker that was shutting down has listed no brokers."""

from __future__ import annotations

import time
from typing import Any

import psycopg
import pytest

from fixtures.consumer import Bench, running
from outbox_connectors.shared.kafka.connection_watch import CHECK_SECONDS, STUCK_SECONDS
from outbox_consumers import Event
from outbox_consumers.errors import NotDelivered
from outbox_consumers.failures.dead_letter import NO_FAILURES
from outbox_consumers.failures.dead_letter_topic import DeadLetterTopic
from support.kafka_proxy import FORGETFUL_CLIENT, kafka_proxy
from support.waiting import until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("instance_id", [None, "one"])
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_consumer_recreates_kafka_clients_that_have_lost_the_broker_list(
    bench: Bench, protocol: str, instance_id: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outbox_consumers.kafka.topic_listing.CONNECTION_TIME_LIMIT", FORGETFUL_CLIENT)
    bench.send_many(5)
    bench.flush()
    with kafka_proxy(bench.server.kafka) as proxy:
        kafka = {"bootstrap.servers": proxy.address, "group.protocol": protocol, **FORGETFUL_CLIENT}
        if instance_id:
            kafka["group.instance.id"] = instance_id
        with running(bench.applying(kafka=kafka)) as app:
            until(lambda: len(bench.effects()) == 5, "the first events")

            proxy.hide_broker(clients=2)  # the member of the group, and the client that checks the topics
            bench.send_many(5)
            bench.flush()

            until(lambda: len(bench.effects()) == 10, "every event")
            until(lambda: app.health().kafka, "that Kafka is reported as available")
    bench.applied_once()


def test_long_fetch_waits_do_not_make_an_idle_consumer_recreate_its_kafka_client(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    """Its other requests wait behind a fetch, which must not be mistaken for a missing connection."""
    bench.send_many(5)
    bench.flush()
    with running(bench.applying(kafka={"fetch.wait.max.ms": 10_000})):
        until(lambda: len(bench.effects()) == 5, "the events")
        time.sleep(STUCK_SECONDS + 3 * CHECK_SECONDS)
    assert "new client" not in caplog.text


def test_dead_letter_producer_recovers_after_losing_the_broker_list(bench: Bench) -> None:
    app = bench.app()
    events: list[Event] = []

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        events.append(event)
        app.stop()

    bench.send_many(1)
    bench.flush()
    app.run()

    def copy_is_delivered() -> bool:
        try:
            copies.send(events[0], NO_FAILURES, ValueError())
        except NotDelivered:
            return False
        return True

    with kafka_proxy(bench.server.kafka) as proxy:
        copies = DeadLetterTopic(
            {"bootstrap.servers": proxy.address, **FORGETFUL_CLIENT}, bench.topic, "billing"
        )
        until(copy_is_delivered, "the first copy")
        proxy.hide_broker(clients=1)
        until(copy_is_delivered, "the second copy")
