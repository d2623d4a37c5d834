"""Reading offsets on a real broker while topics are made: a partition without a leader is asked again."""

from __future__ import annotations

import time
from contextlib import suppress

import pytest
from confluent_kafka import OFFSET_BEGINNING, OFFSET_END

from fixtures.stack import Stack
from outbox_connectors.definition import Kafka, TopicSpec
from outbox_connectors.errors import Unreachable
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.servers.kafka.offset_reader import OffsetReader
from support.network_proxy import network_proxy
from support.waiting import until

pytestmark = pytest.mark.stack

TOPICS = 10
PARTITIONS = 4


def test_offsets_can_be_read_right_after_a_topic_is_created(stack: Stack, pipeline_name: str) -> None:
    template = TopicSpec(pipeline_name + ".{aggregate_type}", PARTITIONS, 1, {})
    kafka = Kafka({"bootstrap.servers": stack.kafka}, template.name, template, {})
    reader = OffsetReader(kafka, "outboxctl-test")
    for number in range(TOPICS):
        name = f"{pipeline_name}.{number}"
        topics.create(kafka, [TopicSpec(name, PARTITIONS, 1, {})])
        there = [(name, partition) for partition in range(PARTITIONS)]
        assert reader.read_offsets(there, OFFSET_END) == dict.fromkeys(there, 0)
        assert reader.read_offsets(there, OFFSET_BEGINNING) == dict.fromkeys(there, 0)


@pytest.mark.slow
def test_kafka_offset_reader_reconnects_within_45_seconds_if_its_connection_goes_silent(stack: Stack) -> None:
    with network_proxy(int(stack.kafka.rpartition(":")[2])) as proxy:
        spec = TopicSpec("unused", 1, 1, {})
        reader = OffsetReader(Kafka({"bootstrap.servers": proxy.address}, spec.name, spec, {}), "unused")

        def responds() -> bool:
            with suppress(Unreachable):
                reader.read_partitions()
                return True
            return False

        until(responds, "the first response")
        proxy.silent_before = time.monotonic()
        until(responds, "a response on a new connection")
        assert time.monotonic() - proxy.silent_before < 45  # librdkafka's default would be 60 s
