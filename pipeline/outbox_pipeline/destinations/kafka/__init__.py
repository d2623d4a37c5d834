"""Kafka as the relay's destination: exactly once, in records that are byte-identical to Debezium's."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial

from confluent_kafka import TopicCollection
from confluent_kafka.admin import AclOperation

from outbox_connectors.definition import Definition, TopicSpec
from outbox_pipeline.connect import wire_guard
from outbox_pipeline.destination import Destination, NewProducer
from outbox_pipeline.destinations.kafka import progress
from outbox_pipeline.destinations.kafka.producers import PlainProducer, StripeProducer, TopicLimits
from outbox_pipeline.errors import AccessDenied, Failed
from outbox_pipeline.provision import event_topics
from outbox_pipeline.provision.pipeline import ProvisioningStep
from outbox_pipeline.relay import inherited_rows
from outbox_pipeline.servers import Connection, Say, time_limits, topics
from outbox_pipeline.servers.kafka import administrator
from outbox_pipeline.servers.plan import ObjectPlan, State
from outbox_pipeline.servers.relay_names import relay_names
from outbox_pipeline.servers.topics import TopicState

# The progress topic is compacted, because only the newest number is needed.
_PROGRESS_CONFIG = {"cleanup.policy": "compact", "segment.bytes": "16777216"}


class KafkaDestination(Destination):
    """The topics of the events, and the progress topic."""

    def steps(self, stripes: int) -> Iterator[ProvisioningStep]:
        kafka, name = self.definition.kafka, relay_names(self.definition).progress_topic
        own = TopicSpec(name, stripes, kafka.defaults.replication_factor, _PROGRESS_CONFIG)

        def plan(spec: TopicSpec) -> ObjectPlan:
            live = topics.inspect(kafka, [spec.name])[spec.name]
            return _plan_own_topic(live, spec) if spec is own else event_topics.plan(live, spec)

        for spec in [*kafka.aggregates.values(), own]:
            change = partial(event_topics.create_or_alter, kafka, spec)
            yield ProvisioningStep(event_topics.KIND, spec.name, partial(plan, spec), change)

    def check_definition(self) -> None:
        wire_guard.refuse_other_form(self.definition, None)

    def admit(self, stripes: int, *, transactions: bool) -> None:
        if not transactions:
            return
        name = relay_names(self.definition).progress_topic
        found = topics.inspect(self.definition.kafka, [name])[name]
        if found is None or found.partitions < stripes:
            have = f"has {found.partitions} partitions for {stripes} stripes" if found else "is missing"
            raise Failed(have, where=f"topic {name}", remedy="run outboxctl relay --init")
        _check_rights(self.definition, name)

    def last_published(self, stripes: int, seconds: float, *, transactions: bool) -> dict[int, int]:
        names = relay_names(self.definition)
        return progress.last_published(self.definition, names, stripes, seconds) if transactions else {}

    def count_published(self, conn: Connection) -> int:
        return inherited_rows.published(conn, self.definition)

    def producers(self, say: Say, *, transactions: bool) -> AbstractContextManager[NewProducer]:
        kind = StripeProducer if transactions else PlainProducer
        return nullcontext(partial(kind, limits=TopicLimits(self.definition.kafka)))


DESTINATION = KafkaDestination


def _plan_own_topic(live: TopicState | None, spec: TopicSpec) -> ObjectPlan:
    """Plan the changes to the progress topic.

    Every change is allowed, including more partitions, because none affects the batch numbers.
    """
    planned = event_topics.plan(live, spec, add_partitions=True)
    if planned.state is State.BLOCKED:
        return replace(planned, state=State.DIFFERENT, why="", remedy="")
    return planned


def _check_rights(definition: Definition, topic: str) -> None:
    # When Kafka refuses a transaction, it does not name the topic, so the rows would seem to be the cause.
    admin = administrator(definition.kafka)
    asked = admin.client.describe_topics(TopicCollection([topic]), include_authorized_operations=True)
    allowed = admin.wait(
        asked[topic], time_limits.KAFKA_ADMIN, "DESCRIBE", f"topic {topic}"
    ).authorized_operations
    missing = [one.name for one in (AclOperation.READ, AclOperation.WRITE) if one not in (allowed or (one,))]
    if missing:
        raise AccessDenied(
            f"Kafka refuses {' and '.join(missing)}",
            where=f"topic {topic}",
            remedy="grant these operations, or run with --transactions off",
        )
