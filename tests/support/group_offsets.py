"""Move a group's offsets and the starts of partitions, as a consumer and Kafka's retention do."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing

from confluent_kafka import OFFSET_END, Consumer, KafkaException, TopicPartition

from outbox_connectors.definition import Kafka
from outbox_pipeline.servers.kafka.offset_reader import OffsetReader
from support.kafka_admin import administrator
from support.waiting import PATIENCE_SECONDS, until


def ends(kafka: Kafka, topic: str) -> dict[int, int]:
    """Return the end offset of each partition."""
    reader = OffsetReader(kafka, "tests")
    found = reader.read_offsets([(topic, number) for number in reader.read_partitions()[topic]], OFFSET_END)
    return {number: end for (_, number), end in found.items()}


def commit(kafka: Kafka, group: str, topic: str, offsets: Mapping[int, int]) -> None:
    """Commit offsets for a group without members; waits for a coordinator that is starting."""
    places = [TopicPartition(topic, *place) for place in offsets.items()]

    def committed() -> bool:
        try:
            client.commit(offsets=places, asynchronous=False)
        except KafkaException:
            return False
        return True

    with closing(Consumer({**kafka.client, "group.id": group, "log_level": 0})) as client:
        until(committed, "a commit")


def expire(kafka: Kafka, topic: str) -> None:
    """Delete all records of a topic."""
    admin = administrator(kafka.client)
    numbers = admin.list_topics(timeout=PATIENCE_SECONDS).topics[topic].partitions
    for deletion in admin.delete_records([TopicPartition(topic, n, OFFSET_END) for n in numbers]).values():
        deletion.result(PATIENCE_SECONDS)
