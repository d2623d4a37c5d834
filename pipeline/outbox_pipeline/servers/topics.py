"""Read, create and change Kafka topics. Topics are never deleted.

A record's partition is the murmur2 hash of its key, modulo the number of partitions. Adding partitions
therefore moves keys: the new events of an aggregate may go to a different partition than its old ones. A
consumer then sees them in order only if it has processed all old events first.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass

from confluent_kafka import KafkaError, KafkaException, TopicCollection
from confluent_kafka.admin import (
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    ConfigSource,
    NewPartitions,
    NewTopic,
    ResourceType,
    TopicDescription,
)

from outbox_connectors import record
from outbox_connectors.definition import Kafka, TopicSpec
from outbox_connectors.errors import Failed, UsageError
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.kafka import Administrator, administrator

POLL_SECONDS = 0.05
SECONDS = time_limits.KAFKA_ADMIN

_REMEDIES = {
    KafkaError.INVALID_REPLICATION_FACTOR: "lower replication_factor to the number of running brokers",
    KafkaError.INVALID_PARTITIONS: "a topic can only get more partitions, never fewer",
    KafkaError.INVALID_CONFIG: "correct the topic's config in the definition",
    KafkaError.POLICY_VIOLATION: "ask the cluster's operators what their policy for topics allows",
    KafkaError.TOPIC_EXCEPTION: "use letters, digits, '.', '_' and '-' only, at most 249 characters",
    KafkaError.UNKNOWN_TOPIC_OR_PART: "create the topic first",
}


@dataclass(frozen=True, slots=True)
class TopicState:
    """A topic as the broker describes it. `config` holds all effective properties, including defaults."""

    name: str
    partitions: int
    replication_factor: int  # the smallest number of replicas of any partition
    config: Mapping[str, str]
    overrides: Mapping[str, str]  # the part of `config` that was set on this topic
    leaderless: int  # partitions without a leader, which cannot be written at the moment


class TopicNames:
    """The names of a cluster's topics, read once, and of the topics that a command is about to add."""

    def __init__(self, admin: Administrator) -> None:
        """Read the names. Raises Unreachable."""
        seconds = time_limits.KAFKA_ADMIN
        admin.wait(admin.client.describe_cluster(request_timeout=seconds), seconds)  # says why, if it fails
        self._names = {record.collision_key(n): n for n in admin.client.list_topics(timeout=seconds).topics}

    def why_impossible(self, topic: str) -> str:
        """Return why no topic can have this name, or "". From then on a possible name counts as taken."""
        legal = re.fullmatch(record.AGGREGATE_TYPE_PATTERN, topic) and len(topic) <= record.MAX_TOPIC
        if not legal or topic in (".", ".."):
            return f"{topic[: record.MAX_TOPIC]!r} is not a legal name for a topic"
        taken = self._names.setdefault(record.collision_key(topic), topic)
        return "" if taken == topic else f"topic {topic} collides with topic {taken}: Kafka takes '.' for '_'"


def inspect(
    kafka: Kafka,
    names: Iterable[str],
    *,
    timeout_seconds: float = time_limits.KAFKA_ADMIN,
    clock: Callable[[], float] = time.monotonic,
) -> dict[str, TopicState | None]:
    """Return the state of each topic by name, or None for a topic that does not exist.

    Never triggers automatic topic creation. Raises Unreachable if the broker rejects the client or does not
    answer within `timeout_seconds`.
    """
    admin = administrator(kafka, clock=clock)
    descriptions = describe(admin, list(dict.fromkeys(names)), timeout_seconds)
    properties = configs(admin, [name for name, found in descriptions.items() if found], timeout_seconds)
    return {
        name: _state(found, properties[name]) if found and name in properties else None
        for name, found in descriptions.items()
    }


def create(kafka: Kafka, specs: Sequence[TopicSpec]) -> tuple[str, ...]:
    """Create topics, wait until they are writable, and return the names of the newly created ones.

    A topic that already exists, or that another client creates concurrently, is left unchanged. Raises Failed
    with the topic's name if the broker rejects a topic. Topics that were already created are kept.
    """
    if not specs:
        return ()
    admin = administrator(kafka)
    wanted = [
        NewTopic(s.name, s.partitions, replication_factor=s.replication_factor, config=dict(s.config))
        for s in specs
    ]
    created = []
    for name, future in admin.client.create_topics(wanted, request_timeout=SECONDS).items():
        try:
            admin.wait(future, SECONDS, "CREATE", f"topic {name}")
            created.append(name)
        except KafkaException as error:
            if error.args[0].code() != KafkaError.TOPIC_ALREADY_EXISTS:
                raise _failed(error, f"topic {name} cannot be created", admin.servers) from error
    _await(
        admin,
        [spec.name for spec in specs],
        lambda state: state is not None and all(p.leader is not None for p in state.partitions),
    )
    return tuple(created)


def add_partitions(kafka: Kafka, counts: Mapping[str, int]) -> None:
    """Grow each topic to the partition count in `counts`, and wait until the new partitions are visible.

    The caller must have warned the user that this can reorder an aggregate's events. Raises Failed if a topic
    does not exist or already has more partitions.
    """
    if not counts:
        return
    admin = administrator(kafka)
    wanted = [NewPartitions(name, total) for name, total in counts.items()]
    for name, future in admin.client.create_partitions(wanted, request_timeout=SECONDS).items():
        try:
            admin.wait(future, SECONDS, "ALTER", f"topic {name}")
        except KafkaException as error:
            raise _failed(
                error, f"topic {name} cannot be expanded to {counts[name]} partitions", admin.servers
            ) from error
    _await(
        admin,
        list(counts),
        lambda state: state is not None and len(state.partitions) >= counts[state.name],
    )


def alter_config(kafka: Kafka, changes: Mapping[str, Mapping[str, str | None]]) -> None:
    """Set the given topic properties, and wait until the broker reports the new values.

    A value of None resets a property to the broker's default. Other properties are left unchanged. Raises
    Failed if the broker rejects a property or value.
    """
    if not any(changes.values()):
        return
    admin = administrator(kafka)
    resources = [_altered(name, properties) for name, properties in changes.items() if properties]
    answers = admin.client.incremental_alter_configs(resources, request_timeout=SECONDS)
    for resource, future in answers.items():
        try:
            admin.wait(future, SECONDS, "ALTER_CONFIGS", f"topic {resource.name}")
        except KafkaException as error:
            raise _failed(error, f"topic {resource.name} cannot be changed", admin.servers) from error
    deadline = admin.clock() + SECONDS
    while not _shows(configs(admin, list(changes), SECONDS), changes):
        if admin.clock() > deadline:
            raise Failed(
                "the broker accepted the new topic properties but does not report them", where=admin.servers
            )
        time.sleep(POLL_SECONDS)


def _altered(name: str, properties: Mapping[str, str | None]) -> ConfigResource:
    entries = [
        ConfigEntry(
            key,
            value,
            incremental_operation=AlterConfigOpType.DELETE if value is None else AlterConfigOpType.SET,
        )
        for key, value in properties.items()
    ]
    return ConfigResource(ResourceType.TOPIC, name, incremental_configs=entries)


def _shows(
    configs: Mapping[str, Mapping[str, ConfigEntry]], changes: Mapping[str, Mapping[str, str | None]]
) -> bool:
    return all(
        name in configs and _has(configs[name].get(key), value)
        for name, properties in changes.items()
        for key, value in properties.items()
    )


def _has(entry: ConfigEntry | None, value: str | None) -> bool:
    """Return whether the topic setting `entry` equals `value`.

    If `value` is None, return whether the topic uses the broker's default for that setting.
    """
    if entry is None:
        return value is None
    return not _is_override(entry) if value is None else bool(entry.value == value)


def _is_override(entry: ConfigEntry) -> bool:
    return ConfigSource(entry.source) is ConfigSource.DYNAMIC_TOPIC_CONFIG


def _state(found: TopicDescription, config: Mapping[str, ConfigEntry]) -> TopicState:
    values = {key: entry.value for key, entry in config.items() if entry.value is not None}
    return TopicState(
        name=found.name,
        partitions=len(found.partitions),
        replication_factor=min((len(p.replicas) for p in found.partitions), default=0),
        config=values,
        overrides={key: value for key, value in values.items() if _is_override(config[key])},
        leaderless=sum(1 for p in found.partitions if p.leader is None),
    )


def describe(
    admin: Administrator, names: Sequence[str], timeout_seconds: float
) -> dict[str, TopicDescription | None]:
    """Return the id and the partitions of each topic, or None for a topic that does not exist."""
    if not names:
        return {}
    if "" in names:
        raise UsageError("a topic needs a name")
    answers = admin.client.describe_topics(TopicCollection(list(names)), request_timeout=timeout_seconds)
    return {name: _described(admin, name, future, timeout_seconds) for name, future in answers.items()}


def _described(
    admin: Administrator, name: str, future: Future[TopicDescription], timeout_seconds: float
) -> TopicDescription | None:
    try:
        return admin.wait(future, timeout_seconds, "DESCRIBE", f"topic {name}")
    except KafkaException as error:
        if error.args[0].code() == KafkaError.UNKNOWN_TOPIC_OR_PART:
            return None
        raise _failed(error, f"topic {name} cannot be described", admin.servers) from error


def configs(
    admin: Administrator, names: Sequence[str], timeout_seconds: float
) -> dict[str, Mapping[str, ConfigEntry]]:
    """Return the properties of each topic, leaving out topics that have been deleted in the meantime."""
    if not names:
        return {}
    resources = [ConfigResource(ResourceType.TOPIC, name) for name in names]
    answers = admin.client.describe_configs(resources, request_timeout=timeout_seconds)
    found: dict[str, Mapping[str, ConfigEntry]] = {}
    for resource, future in answers.items():
        try:
            found[resource.name] = admin.wait(
                future, timeout_seconds, "DESCRIBE_CONFIGS", f"topic {resource.name}"
            )
        except KafkaException as error:
            if error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                raise _failed(error, f"topic {resource.name} cannot be described", admin.servers) from error
    return found


def _await(
    admin: Administrator,
    names: Sequence[str],
    ready: Callable[[TopicDescription | None], bool],
) -> None:
    """Poll until `ready` returns True for every topic, or raise Failed on time-out.

    Polling is needed because the controller acknowledges a change before it has reached all brokers.
    """
    deadline = admin.clock() + SECONDS
    while True:
        pending = [n for n, state in describe(admin, names, SECONDS).items() if not ready(state)]
        if not pending:
            return
        if admin.clock() > deadline:
            raise Failed(
                f"topic {pending[0]} was accepted by the controller but is not ready after {SECONDS:.0f} s",
                where=admin.servers,
                remedy="check that every broker is running",
            )
        time.sleep(POLL_SECONDS)


def _failed(error: KafkaException, what: str, where: str) -> Failed:
    reason = error.args[0]
    return Failed(f"{what}: {reason.str().rstrip('.')}", where=where, remedy=_REMEDIES.get(reason.code(), ""))
