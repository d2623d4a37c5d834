"""A reader without a consumer group, on a real broker."""

from __future__ import annotations

import re

import pytest
from confluent_kafka import Producer, TopicPartition

from fixtures.stack import Stack
from outbox_connectors.definition import Kafka, TopicSpec
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.servers.kafka.topic_reader import Reader, read_arrivals
from support.kafka_admin import administrator
from support.kafka_proxy import FORGETFUL_CLIENT, kafka_proxy
from support.waiting import PATIENCE_SECONDS


def test_kafka_topic_reader_does_not_count_deleted_records_as_unread(
    stack: Stack, pipeline_name: str
) -> None:
    client, spec = {"bootstrap.servers": stack.kafka}, TopicSpec(pipeline_name, 1, 1, {})
    kafka = Kafka(client, spec.name, spec, {})
    topics.create(kafka, [spec])
    producer, admin = Producer(dict(client)), administrator(client)
    producer.produce(pipeline_name, b"old")
    assert producer.flush(PATIENCE_SECONDS) == 0
    with Reader(kafka) as reader:
        reader.follow(re.compile(re.escape(pipeline_name)))
        assert reader.behind()
        [deleted] = admin.delete_records([TopicPartition(pipeline_name, 0, 1)]).values()
        deleted.result(PATIENCE_SECONDS)
        assert not reader.behind()


@pytest.mark.slow
def test_topic_reading_resumes_after_kafka_returns_an_empty_broker_list(
    stack: Stack, pipeline_name: str
) -> None:
    """A broker does that while it shuts down, and a client may then never reconnect (librdkafka#5301)."""
    spec, pattern = TopicSpec(pipeline_name, 1, 1, {}), re.compile(re.escape(pipeline_name))
    topics.create(Kafka({"bootstrap.servers": stack.kafka}, spec.name, spec, {}), [spec])
    producer = Producer({"bootstrap.servers": stack.kafka})

    def send_and_read(value: bytes) -> list[bytes | None]:
        producer.produce(pipeline_name, value)
        assert producer.flush(PATIENCE_SECONDS) == 0
        return [
            one.value for (one,) in read_arrivals(reader, pattern, limit=1, timeout_seconds=PATIENCE_SECONDS)
        ]

    with kafka_proxy(stack.kafka) as proxy:
        client = {"bootstrap.servers": proxy.address, **FORGETFUL_CLIENT}
        with Reader(Kafka(client, spec.name, spec, {})) as reader:
            reader.follow(pattern)
            assert send_and_read(b"before") == [b"before"]
            proxy.hide_broker(clients=1)
            assert send_and_read(b"after") == [b"after"]
