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
    NewPartitions,
    NewTopic,
    ResourceType,
    TopicDescription,
)

from outbox_connectors import record
from outbox_connectors.definition import Kafka, TopicSpec
from outbox_connectors.errors import Failed, Unreachable, UsageError
from outbox_connectors.shared.service import backoff
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.kafka import Administrator, Result, open_administrator

BROKER_DEFAULT = -1  # as the number of partitions or replicas of a new topic (KIP-464)
POLL_SECONDS = 0.05
SECONDS = time_limits.KAFKA_ADMIN
_UNKNOWN = KafkaError.UNKNOWN_TOPIC_OR_PART

_REMEDIES = {
    KafkaError.INVALID_REPLICATION_FACTOR: "lower replication_factor to the number of running brokers",
    KafkaError.INVALID_PARTITIONS: "the number of partitions of a topic can only be increased",
    KafkaError.INVALID_CONFIG: "correct the topic's config in the definition",
    KafkaError.POLICY_VIOLATION: "ask the cluster's operators about their topic policy",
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
    leaderless: int  # partitions without a leader, which cannot be written at the moment


class TopicNames:
    """The names of a cluster's existing topics, plus the names that a command is about to create."""

    def __init__(self, admin: Administrator) -> None:
        """Read the existing topic names. Raises Unreachable if Kafka is unavailable."""
        self._names = {record.collision_key(name): name for name in admin.read_metadata(SECONDS).topics}

    def why_impossible(self, topic: str) -> str | None:
        """Return why `topic` cannot be used as a topic name, or None if it can. Sends no request.

        A valid name is remembered, so that a later name that collides with it is rejected.
        """
        legal = re.fullmatch(record.AGGREGATE_TYPE_PATTERN, topic) and len(topic) <= record.MAX_TOPIC
        if not legal or topic in (".", ".."):
            return f"{topic[: record.MAX_TOPIC]!r} is not a legal name for a topic"
        taken = self._names.setdefault(record.collision_key(topic), topic)
        if taken != topic:
            return f"topic {topic} collides with topic {taken}: Kafka treats '.' and '_' as the same"
        return None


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
    admin = open_administrator(kafka, clock=clock)
    descriptions = describe(admin, list(dict.fromkeys(names)), timeout_seconds)
    properties = read_configs(
        admin, [name for name, description in descriptions.items() if description], timeout_seconds
    )
    return {
        name: _state(description, properties[name]) if description and name in properties else None
        for name, description in descriptions.items()
    }


def count_brokers(kafka: Kafka) -> int:
    """Return the number of running brokers. Raises Unreachable if Kafka is unavailable."""
    return len(open_administrator(kafka).read_metadata(SECONDS).brokers)


def validate_creation(kafka: Kafka, specs: Sequence[TopicSpec]) -> None:
    """Raise the error that `create` would raise, such as AccessDenied. Creates nothing."""
    if specs:
        _request_creation(open_administrator(kafka), specs, validate_only=True)


def create(kafka: Kafka, specs: Sequence[TopicSpec]) -> tuple[str, ...]:
    """Create topics, wait until they are writable, and return the names of the newly created ones.

    A topic that already exists, or that another client creates concurrently, is left unchanged. Raises Failed
    with the topic's name if the broker rejects a topic. Topics that were already created are kept.
    """
    if not specs:
        return ()

    admin = open_administrator(kafka)
    created = _request_creation(admin, specs, validate_only=False)
    _await_ready(
        admin,
        [spec.name for spec in specs],
        lambda state: (
            state is not None and all(partition.leader is not None for partition in state.partitions)
        ),
    )
    return created


def _request_creation(
    admin: Administrator, specs: Sequence[TopicSpec], *, validate_only: bool
) -> tuple[str, ...]:
    if any(spec.replication_factor is None for spec in specs):
        brokers = len(admin.read_metadata(SECONDS).brokers)
        specs = [spec.on_brokers(brokers) for spec in specs]

    wanted = [
        NewTopic(
            spec.name, spec.partitions, spec.replication_factor or BROKER_DEFAULT, config=dict(spec.config)
        )
        for spec in specs
    ]
    answers = admin.client.create_topics(wanted, request_timeout=SECONDS, validate_only=validate_only)
    return tuple(_await_results(admin, answers, "CREATE", "created", ignored=KafkaError.TOPIC_ALREADY_EXISTS))


def add_partitions(kafka: Kafka, counts: Mapping[str, int]) -> None:
    """Grow each topic to the partition count in `counts`, and wait until the new partitions are visible.

    The caller must have warned the user that this can reorder an aggregate's events. Raises Failed if a topic
    does not exist or already has more partitions.
    """
    if not counts:
        return
    admin = open_administrator(kafka)
    _request_partitions(admin, counts, validate_only=False)
    _await_ready(
        admin,
        list(counts),
        lambda state: state is not None and len(state.partitions) >= counts[state.name],
    )


def alter_config(kafka: Kafka, changes: Mapping[str, Mapping[str, str]]) -> None:
    """Set the given topic properties, and wait until the broker reports the new values.

    Other properties are left unchanged. Raises Failed if the broker rejects a property or value.
    """
    if not any(changes.values()):
        return

    admin = open_administrator(kafka)
    _request_config(admin, changes, validate_only=False)

    for _ in backoff.pace_attempts(SECONDS, POLL_SECONDS):
        if _has_changes(read_configs(admin, list(changes), SECONDS), changes):
            return
    raise Failed(
        "the broker accepted the new topic properties but does not report them", where=str(admin.servers)
    )


def validate_changes(
    kafka: Kafka, counts: Mapping[str, int], changes: Mapping[str, Mapping[str, str]]
) -> None:
    """Raise the error that `add_partitions` or `alter_config` would raise. Changes nothing."""
    if counts:
        _request_partitions(open_administrator(kafka), counts, validate_only=True)
    if any(changes.values()):
        _request_config(open_administrator(kafka), changes, validate_only=True)


def _request_partitions(admin: Administrator, counts: Mapping[str, int], *, validate_only: bool) -> None:
    wanted = [NewPartitions(name, total) for name, total in counts.items()]
    answers = admin.client.create_partitions(wanted, request_timeout=SECONDS, validate_only=validate_only)
    for name, future in answers.items():
        _await_results(admin, {name: future}, "ALTER", f"expanded to {counts[name]} partitions")


def _request_config(
    admin: Administrator, changes: Mapping[str, Mapping[str, str]], *, validate_only: bool
) -> None:
    resources = [_alter_request(name, properties) for name, properties in changes.items() if properties]
    answers = admin.client.incremental_alter_configs(
        resources, request_timeout=SECONDS, validate_only=validate_only
    )
    _await_results(
        admin, {resource.name: future for resource, future in answers.items()}, "ALTER_CONFIGS", "changed"
    )


def _alter_request(name: str, properties: Mapping[str, str]) -> ConfigResource:
    entries = [
        ConfigEntry(key, value, incremental_operation=AlterConfigOpType.SET)
        for key, value in properties.items()
    ]
    return ConfigResource(ResourceType.TOPIC, name, incremental_configs=entries)


def _has_changes(
    configs: Mapping[str, Mapping[str, ConfigEntry]], changes: Mapping[str, Mapping[str, str]]
) -> bool:
    return all(
        key in configs.get(name, {}) and configs[name][key].value == value
        for name, properties in changes.items()
        for key, value in properties.items()
    )


def _state(description: TopicDescription, config: Mapping[str, ConfigEntry]) -> TopicState:
    return TopicState(
        name=description.name,
        partitions=len(description.partitions),
        replication_factor=min((len(partition.replicas) for partition in description.partitions), default=0),
        config={key: entry.value for key, entry in config.items() if entry.value is not None},
        leaderless=sum(1 for partition in description.partitions if partition.leader is None),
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
    descriptions = _await_results(admin, answers, "DESCRIBE", "described", timeout_seconds, ignored=_UNKNOWN)
    return {name: descriptions.get(name) for name in answers}


def read_configs(
    admin: Administrator, names: Sequence[str], timeout_seconds: float
) -> dict[str, Mapping[str, ConfigEntry]]:
    """Return the properties of each topic, leaving out topics that have been deleted in the meantime."""
    if not names:
        return {}
    resources = [ConfigResource(ResourceType.TOPIC, name) for name in names]
    answers = admin.client.describe_configs(resources, request_timeout=timeout_seconds)
    by_name = {resource.name: future for resource, future in answers.items()}
    return _await_results(admin, by_name, "DESCRIBE_CONFIGS", "described", timeout_seconds, ignored=_UNKNOWN)


def _await_ready(
    admin: Administrator,
    names: Sequence[str],
    ready: Callable[[TopicDescription | None], bool],
) -> None:
    """Poll until `ready` returns True for every topic, or raise Failed on time-out.

    Polling is needed because the controller acknowledges a change before it has reached all brokers.
    """
    limit = time_limits.KAFKA_TOPIC_READY
    for _ in backoff.pace_attempts(limit, POLL_SECONDS):
        pending = [name for name, state in describe(admin, names, SECONDS).items() if not ready(state)]
        if not pending:
            return
    raise Failed(
        f"topic {pending[0]} was accepted by the controller but is not ready after {limit:.0f} s",
        where=str(admin.servers),
        remedy="check that every broker is running",
    )


def _await_results(
    admin: Administrator,
    answers: Mapping[str, Future[Result]],
    operation: str,
    done: str,
    timeout_seconds: float = SECONDS,
    *,
    ignored: int | None = None,
) -> dict[str, Result]:
    """Wait up to `timeout_seconds` for each topic's answer, and return the results by topic.

    A topic with the error code `ignored` is left out. Raises the same errors as `Administrator.wait`, and
    Failed for any other error. `operation` and `done` are used only in messages: `operation` is the ACL
    operation that the request needs, and `done` completes "topic X cannot be ...".
    """
    results = {}
    for name, future in answers.items():
        try:
            results[name] = admin.wait(future, timeout_seconds, operation, f"topic {name}")
        except KafkaException as error:
            reason = error.args[0]
            if reason.code() != ignored:
                problem = f"topic {name} cannot be {done}: {reason.str().rstrip('.')}"
                raise Failed(
                    problem, where=str(admin.servers), remedy=_REMEDIES.get(reason.code(), "")
                ) from error
    return results


def brokers_may_create_topics(admin: Administrator, timeout_seconds: float = SECONDS) -> bool:
    """Return True unless a broker reports that auto.create.topics.enable is off."""
    try:
        broker_id = min(admin.read_metadata(timeout_seconds).brokers)
        resource = ConfigResource(ResourceType.BROKER, str(broker_id))
        asked = admin.client.describe_configs([resource], request_timeout=timeout_seconds)[resource]
        entry = admin.wait(asked, timeout_seconds).get("auto.create.topics.enable")
    except (KafkaException, Unreachable):
        return True
    return entry is None or str(entry.value).lower() == "true"
