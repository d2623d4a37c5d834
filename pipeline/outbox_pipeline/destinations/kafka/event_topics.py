"""The topics of a pipeline: one for each aggregate type in the definition, and one for heartbeats.

Connect creates the topics of all other aggregate types (`topic.creation.default.*`).
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from decimal import Decimal
from typing import Final

from confluent_kafka import KafkaError, KafkaException
from psycopg import errors

from outbox_connectors.connector.ownership import heartbeat_topics
from outbox_connectors.connector.profile import HEARTBEAT_TOPIC_RETENTION_MS
from outbox_connectors.definition import Definition, Kafka, TopicSpec
from outbox_connectors.errors import AccessDenied, Failed
from outbox_connectors.record import DEFAULT_TOPIC_LIMIT_BYTES
from outbox_connectors.shared.text import shell
from outbox_connectors.shared.text.shell import Command, outboxctl
from outbox_pipeline.servers import postgres, time_limits
from outbox_pipeline.servers.kafka import open_administrator, topics
from outbox_pipeline.servers.kafka.topic_reader import Reader, topic_pattern
from outbox_pipeline.servers.kafka.topics import TopicState
from outbox_pipeline.servers.plan import ChangeKind, FieldChange, ObjectPlan, State, blocked
from outbox_pipeline.servers.postgres import outbox_shape
from outbox_pipeline.servers.state.relay_names import relay_names

KIND = "topic"
# Lowering one of these settings deletes stored events, or makes Kafka refuse events that it used to accept.
_NARROWED_BY_LESS = frozenset({"retention.ms", "retention.bytes", "local.retention.ms", "max.message.bytes"})
_NARROWED_BY_CHANGE = frozenset({"cleanup.policy", "delete.retention.ms"})
# Connect's REST API does not list its internal topics. This matches those in Kafka's sample configuration, in
# Debezium's and Confluent's images, in Strimzi and in MSK Connect.
_CONNECT_TOPIC: Final = re.compile(r"connect.*(config|offset|status)", re.IGNORECASE)
_KAFKA_TOPICS: Final = ("__consumer_offsets", "__transaction_state")
_SERVERS: Final = shell.ShellVariable("KAFKA_SERVERS", "set it to the address of a broker")
_NUMBER: Final = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)(e[+-]?[0-9]{1,3})?")
_SAMPLED_ROWS: Final = 100_000


def specs(definition: Definition) -> tuple[TopicSpec, ...]:
    """List every topic that the pipeline should have, in the order in which they are created."""
    replicas = definition.kafka.defaults.replication_factor
    own = {"retention.ms": str(HEARTBEAT_TOPIC_RETENTION_MS)}
    heartbeats = (TopicSpec(name, 1, replicas, own) for name in heartbeat_topics(definition))
    return (*definition.kafka.aggregates.values(), *heartbeats)


def plan(
    live: TopicState | None, spec: TopicSpec, *, add_partitions: bool = False, advise_apply: bool = True
) -> ObjectPlan:
    """Compare a topic with its specification and return the plan for it. Pure.

    The plan is blocked, so that `apply` refuses it, in two cases:

    - Partitions must be added and `add_partitions` is not set. Adding them moves keys to other partitions. If
      `advise_apply` is False, the remedy suggests kafka-topics.sh instead of `apply`.
    - Changing a setting could make Kafka delete or refuse events.

    Extra partitions and a different replication factor are left unchanged.
    """
    if live is None:
        return ObjectPlan(KIND, spec.name, State.MISSING, statement=_statement(spec, spec.config))
    config = list(_config(live, spec))
    narrowing = [change for change in config if _narrows(change, live)]
    changes = list(config)
    if live.partitions < spec.partitions:
        have, want = str(live.partitions), str(spec.partitions)
        changes.insert(0, FieldChange("partitions", have, want, ChangeKind.PARTITION_COUNT))
        if not add_partitions:
            add = outboxctl("apply --add-partitions") if advise_apply else _add_partitions_command(spec)
            return blocked(
                KIND,
                spec.name,
                f"has {live.partitions} partitions, but the definition specifies {spec.partitions}. Adding "
                "partitions moves keys to other partitions",
                f"stop the writers, wait until consumers have caught up and run {add}. Alternatively, "
                f"specify {live.partitions} in the definition",
                changes=changes,
            )
    if narrowing:
        first = narrowing[0]
        alter = shell.command(
            "kafka-configs.sh --bootstrap-server {} --alter --topic {} --add-config {}",
            _SERVERS,
            spec.name,
            f"{first.subject}=[{first.want}]" if "," in first.want else f"{first.subject}={first.want}",
        )
        return blocked(
            KIND,
            spec.name,
            f"{first.field} is {first.have}, and changing it to {first.want} could delete or reject events",
            f"{alter}, or specify {first.have} in the definition",
            changes=changes,
        )
    warnings = tuple(_warnings(live, spec))
    if not changes:
        return ObjectPlan(KIND, spec.name, State.PRESENT, warnings=warnings)
    return ObjectPlan(
        KIND,
        spec.name,
        State.DIFFERENT,
        changes=tuple(changes),
        statement=_statement(spec, {change.subject: change.want for change in config}),
        warnings=warnings,
    )


def _add_partitions_command(spec: TopicSpec) -> Command:
    return shell.command(
        "kafka-topics.sh --bootstrap-server {} --alter --topic {} --partitions {}",
        _SERVERS,
        spec.name,
        str(spec.partitions),
    )


def adds_partitions(objects: Iterable[ObjectPlan]) -> bool:
    """Return whether carrying out these plans would add partitions to an existing topic. Pure."""
    counts, _ = _requested_changes(
        planned for planned in objects if planned.kind == KIND and planned.state is State.DIFFERENT
    )
    return bool(counts)


def create_or_alter(kafka: Kafka, spec: TopicSpec, planned: ObjectPlan) -> None:
    """Create or change a topic as planned. Raises Failed or Unreachable on failure."""
    if planned.state is State.MISSING:
        topics.create(kafka, [spec])
        return
    counts, properties = _requested_changes([planned])
    topics.add_partitions(kafka, counts)
    topics.alter_config(kafka, properties)


def validate(definition: Definition, objects: Iterable[ObjectPlan]) -> None:
    """Check that Kafka would accept the planned topic changes in `objects`. Changes nothing.

    Raises the same errors as `create_or_alter`, such as AccessDenied for a missing ACL.
    """
    plans = [planned for planned in objects if planned.kind == KIND]
    missing = {planned.name for planned in plans if planned.state is State.MISSING}
    topics.validate_creation(definition.kafka, [spec for spec in specs(definition) if spec.name in missing])

    counts, properties = _requested_changes(planned for planned in plans if planned.state is State.DIFFERENT)
    topics.validate_changes(definition.kafka, counts, properties)


def _requested_changes(plans: Iterable[ObjectPlan]) -> tuple[dict[str, int], dict[str, dict[str, str]]]:
    counts: dict[str, int] = {}
    properties: dict[str, dict[str, str]] = {}
    for planned in plans:
        properties[planned.name] = {}
        for change in planned.changes:
            if change.kind is ChangeKind.PARTITION_COUNT:
                counts[planned.name] = int(change.want)
            else:
                properties[planned.name][change.subject] = change.want
    return counts, properties


def remove(definition: Definition, name: str) -> None:
    """Delete a topic and its events, and wait until it is gone. Raises Failed or Unreachable on failure."""
    admin = open_administrator(definition.kafka)
    for future in admin.client.delete_topics([name]).values():
        try:
            admin.wait(future, time_limits.KAFKA_ADMIN, "DELETE", f"topic {name}")
        except KafkaException as error:
            if error.args[0].code() != KafkaError.UNKNOWN_TOPIC_OR_PART:
                raise Failed(error.args[0].str(), where=f"topic {name}") from error


def _config(live: TopicState, spec: TopicSpec) -> Iterator[FieldChange]:
    for name, want in spec.config.items():
        have = live.config.get(name)
        if have is None or _parsed(have) != _parsed(want):
            yield FieldChange.of_property(name, "not set" if have is None else have, want)
    limit = live.config.get("max.message.bytes")
    if "max.message.bytes" not in spec.config and limit and int(limit) < DEFAULT_TOPIC_LIMIT_BYTES:
        yield FieldChange.of_property("max.message.bytes", limit, str(DEFAULT_TOPIC_LIMIT_BYTES))


def _parsed(value: str) -> frozenset[Decimal | str]:
    """Read a topic property as Kafka does, which reports numbers, booleans and lists in its own spelling."""
    entries = [entry.strip().lower() for entry in value.split(",")]
    return frozenset(Decimal(entry) if _NUMBER.fullmatch(entry) else entry for entry in entries)


def _narrows(change: FieldChange, live: TopicState) -> bool:
    if change.subject in _NARROWED_BY_CHANGE:
        return True
    if change.subject not in _NARROWED_BY_LESS or change.subject not in live.config:
        return False
    have, want = int(change.have), int(change.want)
    return want >= 0 and (have < 0 or want < have)  # -1 means unlimited


def _warnings(live: TopicState, spec: TopicSpec) -> Iterator[str]:
    if live.replication_factor < (spec.replication_factor or 0):
        yield (
            f"{spec.name} has {live.replication_factor} replicas, but the definition specifies "
            f"{spec.replication_factor}: add replicas with kafka-reassign-partitions.sh"
        )
    if live.leaderless:
        yield f"{live.leaderless} partitions of {spec.name} have no leader and accept no events"


def _statement(spec: TopicSpec, config: Mapping[str, str]) -> str:
    return json.dumps(
        {
            "topic": spec.name,
            "partitions": spec.partitions,
            "replication_factor": spec.replication_factor or "auto",
            "config": dict(config),
        }
    )


@dataclass(frozen=True, slots=True)
class ClusterTopics:
    """The number of running brokers, and the topics that a pipeline depends on."""

    brokers: int
    of_pipeline: tuple[TopicState, ...] = ()
    of_connect: tuple[TopicState, ...] = ()
    of_kafka: tuple[TopicState, ...] = ()


def read_cluster(definition: Definition) -> ClusterTopics:
    """Return the broker count and the state of the topics that the pipeline depends on.

    A list of topics in the result is empty if the Kafka user may not describe those topics. On a cluster with
    a single broker, no topics are returned, because replication is impossible. Raises Unreachable if Kafka is
    unavailable.
    """
    brokers = topics.count_brokers(definition.kafka)
    if brokers == 1:
        return ClusterTopics(brokers)
    with Reader(definition.kafka) as reader:
        names = reader.list_topics(re.compile(".+"))
    # Delivery does not depend on the relay's progress topic.
    names = [name for name in names if name != relay_names(definition).progress_topic]
    of_connect = _read_topic_states(definition, [name for name in names if _CONNECT_TOPIC.search(name)])
    return ClusterTopics(
        brokers,
        _read_topic_states(definition, _own_names(definition, names)),
        tuple(topic for topic in of_connect if topic.config.get("cleanup.policy") == "compact"),
        _read_topic_states(definition, [name for name in names if name in _KAFKA_TOPICS]),
    )


def read_retentions(definition: Definition) -> list[TopicSpec]:
    """Return the existing event topics, including undeclared ones, with their settings on the broker.

    A topic's `config` is empty if the Kafka user may not read it. Raises Unreachable if Kafka is unavailable.
    """
    names = _list_event_topics(definition)
    states = _read_topic_states(definition, names)
    if not states and len(names) > 1:  # one forbidden topic fails the whole request
        states = tuple(state for name in names for state in _read_topic_states(definition, [name]))

    configs = {state.name: state.config for state in states}
    return [replace(definition.kafka.defaults, name=name, config=configs.get(name, {})) for name in names]


def _list_event_topics(definition: Definition) -> list[str]:
    kafka = definition.kafka
    names = set(list_existing(definition))
    names -= {relay_names(definition).progress_topic, *heartbeat_topics(definition)}

    if kafka.topic == "{aggregate_type}" and not kafka.only_aggregates:  # every topic of the cluster matches
        names &= {*kafka.aggregates, *_sample_aggregate_types(definition)}
    return sorted(names)


def _sample_aggregate_types(definition: Definition) -> set[str]:
    names = relay_names(definition)
    types: set[str] = set()
    with postgres.connect_as_admin(definition, "outboxctl", only_look=True) as conn:
        shape = outbox_shape.read_planned(conn, definition.outbox)
        for table in (names.outbox, names.history):
            query = shape.statement("sample_aggregate_types", table=names.qualified(table))
            with suppress(errors.UndefinedTable, errors.UndefinedColumn, errors.InsufficientPrivilege):
                types.update(name for (name,) in conn.execute(query, {"rows": _SAMPLED_ROWS}))
    return types


def list_existing(definition: Definition) -> list[str]:
    """List the existing topics that are in the definition or match `kafka.topic`.

    Kafka omits topics that the user may not access. Raises Unreachable if Kafka is unavailable.
    """
    with Reader(definition.kafka) as reader:
        return _own_names(definition, reader.list_topics(re.compile(".+")))


def _own_names(definition: Definition, names: Sequence[str]) -> list[str]:
    kafka = definition.kafka
    named = {spec.name for spec in specs(definition)}
    named.add(relay_names(definition).progress_topic)
    pattern = topic_pattern(kafka.topic)
    return [
        name for name in names if name in named or (pattern.fullmatch(name) and not kafka.only_aggregates)
    ]


def _read_topic_states(definition: Definition, names: Sequence[str]) -> tuple[TopicState, ...]:
    if names:
        with suppress(AccessDenied):
            return tuple(filter(None, topics.inspect(definition.kafka, names).values()))
    return ()
