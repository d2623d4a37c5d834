"""A reader without a consumer group, on a real broker."""

from __future__ import annotations

import re

from confluent_kafka import Producer, TopicPartition

from fixtures.stack import Stack
from outbox_connectors.definition import Kafka, TopicSpec
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.servers.kafka.topic_reader import Reader
from support.kafka_admin import administrator
from support.waiting import PATIENCE_SECONDS


def test_deleted_records_do_not_count_as_unread(stack: Stack, pipeline_name: str) -> None:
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
