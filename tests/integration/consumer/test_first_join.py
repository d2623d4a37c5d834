"""A consumer joins its group even if the broker fails right after the subscription."""

from __future__ import annotations

import time
from contextlib import closing

import pytest
from confluent_kafka import Consumer

from fixtures.consumer import Bench
from outbox_consumers.kafka.kafka_settings import defaults
from support.waiting import until


@pytest.mark.slow
def test_consumer_joins_its_group_after_the_broker_is_killed_during_subscription(bench: Bench) -> None:
    """With librdkafka's own refresh interval, the consumer waits five minutes and `until` gives up."""
    own = {"bootstrap.servers": bench.server.kafka, "group.id": bench.topic, "log_level": 0}
    with closing(Consumer(defaults(100) | own)) as consumer:
        consumer.poll(2)  # time to find the group's coordinator
        with bench.server.frozen("kafka", then_kill=True):
            consumer.subscribe([bench.topic])
            time.sleep(0.5)  # time to send the request for the topic's metadata

        def assigned() -> bool:
            consumer.poll(0.1)
            return bool(consumer.assignment())

        until(assigned, "an assignment")
