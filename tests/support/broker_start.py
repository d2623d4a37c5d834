"""Wait for the end of a broker's start."""

from __future__ import annotations

from contextlib import closing

from confluent_kafka import OFFSET_END, Consumer, KafkaException, TopicPartition

from local_stack.cluster import node_id
from local_stack.instance import Instance
from local_stack.kafka import admin_settings
from local_stack.service import CHECK_SECONDS
from support.waiting import until


def await_partitions(instance: Instance, broker: str) -> None:
    """Wait until a broker serves every partition that it leads.

    A restarted broker is listed as the leader of all its partitions at once, but takes them over one by one.
    Until then it answers UNKNOWN_LEADER_EPOCH, which lasts several seconds if it has thousands of them.
    """

    def is_served() -> bool:
        try:
            led = [
                TopicPartition(name, number, OFFSET_END)
                for name, topic in client.list_topics(timeout=CHECK_SECONDS).topics.items()
                for number, partition in topic.partitions.items()
                if partition.leader == node_id(broker)
            ]
            return not led or not any(one.error for one in client.offsets_for_times(led, CHECK_SECONDS))
        except KafkaException:
            return False

    with closing(Consumer({**admin_settings(instance), "group.id": "tests"})) as client:
        until(is_served, f"{broker} to serve its partitions")
