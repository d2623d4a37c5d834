"""Which numbers of replicas `doctor` warns of."""

from __future__ import annotations

import pytest

from outbox_pipeline.destinations.kafka.event_topics import ClusterTopics
from outbox_pipeline.diagnostics.topic_replicas import replica_findings
from outbox_pipeline.servers.kafka.topics import TopicState


def topic(replicas: int, insync: int) -> TopicState:
    return TopicState("t", 1, replicas, {"min.insync.replicas": str(insync)}, 0)


def test_doctor_accepts_topics_with_three_replicas_and_min_insync_replicas_of_two() -> None:
    assert list(replica_findings(ClusterTopics(3, (topic(3, 2),), (topic(3, 2),), (topic(3, 2),)))) == []


@pytest.mark.parametrize(
    ("cluster", "code", "words"),
    [
        (ClusterTopics(3, (topic(1, 2),) * 5), "topic_one_replica", "t, t, t and 2 more"),
        (ClusterTopics(5, of_connect=(topic(1, 1),)), "connect_topic_one_replica", "factor to 3"),
        (ClusterTopics(2, of_kafka=(topic(1, 1),)), "kafka_topic_one_replica", "factor to 2"),
        (ClusterTopics(3, (topic(3, 3),)), "min_insync_all_replicas", "set min.insync.replicas to 2"),
        (ClusterTopics(3, of_connect=(topic(2, 2),)), "min_insync_all_replicas", "add replicas"),
    ],
)
def test_doctor_reports_each_kind_of_topic_replication_mistake_once(
    cluster: ClusterTopics, code: str, words: str
) -> None:
    [found] = replica_findings(cluster)
    assert found.code == code
    assert words in f"{found.cause} {found.next_step}"
