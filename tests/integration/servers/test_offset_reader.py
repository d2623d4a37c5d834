"""Reading offsets on a real broker while topics are made: a partition without a leader is asked again."""

from __future__ import annotations

import pytest
from confluent_kafka import OFFSET_BEGINNING, OFFSET_END

from fixtures.stack import Stack
from outbox_connectors.definition import Kafka, TopicSpec
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.servers.kafka.offset_reader import OffsetReader

pytestmark = pytest.mark.stack

TOPICS = 10
PARTITIONS = 4


def test_offsets_of_topics_that_were_made_a_moment_ago(stack: Stack, pipeline_name: str) -> None:
    template = TopicSpec(pipeline_name + ".{aggregate_type}", PARTITIONS, 1, {})
    kafka = Kafka({"bootstrap.servers": stack.kafka}, template.name, template, {})
    reader = OffsetReader(kafka, "outboxctl-test")
    for number in range(TOPICS):
        name = f"{pipeline_name}.{number}"
        topics.create(kafka, [TopicSpec(name, PARTITIONS, 1, {})])
        there = [(name, partition) for partition in range(PARTITIONS)]
        assert reader.read_offsets(there, OFFSET_END) == dict.fromkeys(there, 0)
        assert reader.read_offsets(there, OFFSET_BEGINNING) == dict.fromkeys(there, 0)
