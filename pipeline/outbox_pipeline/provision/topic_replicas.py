"""Find topics whose replication settings would let a single broker failure stop the pipeline."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from outbox_connectors.definition import Definition
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_pipeline.errors import AccessDenied
from outbox_pipeline.provision import event_topics
from outbox_pipeline.servers import time_limits, topics
from outbox_pipeline.servers.kafka import administrator
from outbox_pipeline.servers.relay_names import RelayNames
from outbox_pipeline.servers.topic_reader import Reader, topic_pattern
from outbox_pipeline.servers.topics import TopicState

# Connect's REST API does not list its internal topics. This matches those in Kafka's sample configuration, in
# Debezium's and Confluent's images, in Strimzi and in MSK Connect.
_CONNECT_TOPIC: Final = re.compile(r"connect.*(config|offset|status)", re.IGNORECASE)
_KAFKA_TOPICS: Final = ("__consumer_offsets", "__transaction_state")
_SOURCE: Final = "Kafka docs, replication"
_ADD_REPLICAS: Final = "add replicas with kafka-reassign-partitions.sh"
_NAMES_SHOWN: Final = 3


@dataclass(frozen=True, slots=True)
class ClusterTopics:
    """The number of running brokers, and the topics that a pipeline depends on."""

    brokers: int
    of_pipeline: tuple[TopicState, ...] = ()
    of_connect: tuple[TopicState, ...] = ()
    of_kafka: tuple[TopicState, ...] = ()


def read(definition: Definition) -> ClusterTopics:
    """Return the broker count and the state of the topics that the pipeline depends on.

    The topics come in three groups: the pipeline's own, Connect's internal topics and Kafka's internal
    topics. A group is empty if the Kafka user may not describe it. All groups are empty if there is only one
    broker, because nothing can be replicated then. Raises Unreachable.
    """
    admin = administrator(definition.kafka)
    brokers = len(admin.wait(admin.client.describe_cluster(), time_limits.KAFKA_ADMIN).nodes)
    if brokers == 1:
        return ClusterTopics(brokers)
    with Reader(definition.kafka) as reader:
        names = reader.topics(re.compile(".+"))
    of_connect = _described(definition, [name for name in names if _CONNECT_TOPIC.search(name)])
    return ClusterTopics(
        brokers,
        _described(definition, _own_names(definition, names)),
        tuple(topic for topic in of_connect if topic.config.get("cleanup.policy") == "compact"),
        _described(definition, [name for name in names if name in _KAFKA_TOPICS]),
    )


def _own_names(definition: Definition, names: Sequence[str]) -> list[str]:
    kafka, table = definition.kafka, definition.outbox.table
    named = {spec.name for spec in event_topics.specs(definition)}
    named.add(RelayNames(table.schema, table.name, definition.pipeline).progress_topic)
    pattern = topic_pattern(kafka.topic)
    return [
        name for name in names if name in named or (pattern.fullmatch(name) and not kafka.only_aggregates)
    ]


def _described(definition: Definition, names: Sequence[str]) -> tuple[TopicState, ...]:
    if names:
        with suppress(AccessDenied):
            return tuple(filter(None, topics.inspect(definition.kafka, names).values()))
    return ()


def findings(cluster: ClusterTopics) -> Iterator[Finding]:
    """Yield warnings about topics that cannot tolerate the failure of one broker.

    A topic is reported if it has only one replica, or if writes succeed only while all its replicas
    are in sync. Performs no I/O.
    """
    for code, states, content, setting in (
        ("topic-one-replica", cluster.of_pipeline, "events", "replication_factor in the definition"),
        (
            "connect-topic-one-replica",
            cluster.of_connect,
            "connectors and their offsets",
            "the workers' *.storage.replication.factor",
        ),
        (
            "kafka-topic-one-replica",
            cluster.of_kafka,
            "committed offsets and transactions",
            "the brokers' offsets.topic.replication.factor and transaction.state.log.replication.factor",
        ),
    ):
        if single := [topic for topic in states if topic.replication_factor == 1]:
            cause = (
                f"Kafka has {cluster.brokers} brokers, but only one replica of {_listed(single)}: "
                f"one failed broker stops the pipeline, and one failed disk loses {content}"
            )
            step = f"{_ADD_REPLICAS}, and set {setting} to {min(cluster.brokers, 3)}"
            yield Finding(code, Severity.WARNING, cause, NextStep(step), _SOURCE)
    yield from _insync_findings((*cluster.of_pipeline, *cluster.of_connect, *cluster.of_kafka))


def _insync_findings(states: Sequence[TopicState]) -> Iterator[Finding]:
    strict = [
        one for one in states if 1 < one.replication_factor <= int(one.config.get("min.insync.replicas", "1"))
    ]
    if not strict:
        return
    cause = f"min.insync.replicas requires every replica of {_listed(strict)}: one failed broker stops writes"
    step = "set min.insync.replicas to 2 in the definition and run apply, or use kafka-configs.sh"
    if any(topic.replication_factor == 2 for topic in strict):  # a lower value would risk acknowledged events
        step = f"{_ADD_REPLICAS} until there are three, with min.insync.replicas=2"
    yield Finding("min-insync-all-replicas", Severity.WARNING, cause, NextStep(step), _SOURCE)


def _listed(states: Sequence[TopicState]) -> str:
    more = len(states) - _NAMES_SHOWN
    return ", ".join(topic.name for topic in states[:_NAMES_SHOWN]) + (
        f" and {more} more" if more > 0 else ""
    )
