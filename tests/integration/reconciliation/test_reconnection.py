"""The comparison continues after a broker that was shutting down has listed no brokers."""

from __future__ import annotations

import time

import pytest
from confluent_kafka import Producer

from fixtures.stack import Stack
from outbox_connectors.definition import Encoding, Kafka, TopicSpec
from outbox_pipeline.reconciliation.records import KafkaClients, RecordForm
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.servers.postgres.outbox_shape import HeaderNames
from support.kafka_proxy import FORGETFUL_CLIENT, kafka_proxy
from support.waiting import PATIENCE_SECONDS, until


@pytest.mark.slow
def test_reconciliation_reconnects_after_kafka_returns_an_empty_broker_list(
    stack: Stack, pipeline_name: str
) -> None:
    spec, partition = TopicSpec(pipeline_name, 1, 1, {}), (pipeline_name, 0)
    topics.create(Kafka({"bootstrap.servers": stack.kafka}, spec.name, spec, {}), [spec])
    producer = Producer({"bootstrap.servers": stack.kafka})
    producer.produce(pipeline_name, b"x")
    assert producer.flush(PATIENCE_SECONDS) == 0

    def reads_the_record() -> bool:
        form = RecordForm(HeaderNames(), Encoding.PLAIN)
        reading = clients.read({partition: range(1)}, form, time.monotonic() + 1, messages=False)
        return 1 in [batch.next_offset for batches in reading for batch in batches.values()]

    with kafka_proxy(stack.kafka) as proxy:
        client = {"bootstrap.servers": proxy.address, **FORGETFUL_CLIENT}
        clients = KafkaClients(Kafka(client, spec.name, spec, {}))
        until(reads_the_record, "the first reading")
        proxy.hide_broker(clients=3)  # for topics, offsets and records
        until(reads_the_record, "the second reading")
