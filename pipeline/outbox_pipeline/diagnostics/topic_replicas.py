"""Report topics that cannot tolerate the failure of one broker. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from outbox_connectors.definition import USUAL_REPLICAS
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.destinations.kafka.event_topics import ClusterTopics
from outbox_pipeline.servers.kafka.topics import TopicState

_ADD_REPLICAS: Final = "add replicas with kafka-reassign-partitions.sh"
_SOURCE: Final = "Kafka docs, replication"


def replica_findings(cluster: ClusterTopics) -> Iterator[Finding]:
    """Yield warnings about topics that cannot tolerate the failure of one broker."""
    for code, states, content, setting in (
        (
            "topic_one_replica",
            cluster.of_pipeline,
            "events",
            "the replication factor for new topics",
        ),
        (
            "connect_topic_one_replica",
            cluster.of_connect,
            "connectors and their offsets",
            "the workers' *.storage.replication.factor",
        ),
        (
            "kafka_topic_one_replica",
            cluster.of_kafka,
            "committed offsets and transactions",
            "the brokers' offsets.topic.replication.factor and transaction.state.log.replication.factor",
        ),
    ):
        if single := [topic for topic in states if topic.replication_factor == 1]:
            cause = f"Kafka has {cluster.brokers} brokers, but only one replica of {_listed(single)}"
            reason = f"a broker failure would stop the pipeline, and a disk failure would destroy {content}"
            step = f"{_ADD_REPLICAS}, and set {setting} to {min(cluster.brokers, USUAL_REPLICAS)}"
            yield Finding(
                cause,
                NextStep(step),
                reason=reason,
                code=code,
                severity=Severity.WARNING,
                source=_SOURCE,
            )
    yield from _insync_findings((*cluster.of_pipeline, *cluster.of_connect, *cluster.of_kafka))


def _insync_findings(states: Sequence[TopicState]) -> Iterator[Finding]:
    strict = [
        one for one in states if 1 < one.replication_factor <= int(one.config.get("min.insync.replicas", "1"))
    ]
    if not strict:
        return
    cause = f"min.insync.replicas requires every replica of {_listed(strict)}: a broker failure stops writes"
    step = (
        f"set min.insync.replicas to 2 in the definition and run {outboxctl('apply')}. For a topic that is "
        "not in the definition, use kafka-configs.sh"
    )
    if any(topic.replication_factor == 2 for topic in strict):  # a lower value would risk acknowledged events
        step = f"{_ADD_REPLICAS} until there are three, and set min.insync.replicas=2"
    yield Finding(
        cause, NextStep(step), code="min_insync_all_replicas", severity=Severity.WARNING, source=_SOURCE
    )


def _listed(states: Sequence[TopicState]) -> str:
    return some_of([topic.name for topic in states])
