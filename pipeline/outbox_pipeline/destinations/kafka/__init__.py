"""The relay's Kafka destination, which writes the same records as Debezium, byte for byte.

Most commands import this module, so rarely needed modules are imported lazily.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from typing import ClassVar

from outbox_connectors.definition import USUAL_REPLICAS, Definition, TopicSpec
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.record import OutboxEvent
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import Sentence
from outbox_pipeline.destinations.kafka import event_topics, progress
from outbox_pipeline.destinations.kafka.outages import OutageMonitor, reach_brokers
from outbox_pipeline.destinations.kafka.producers import KafkaProducer, TopicLimits
from outbox_pipeline.destinations.protocol import Destination, DestinationNames, Producers, ProgressRecord
from outbox_pipeline.servers import Connection, time_limits
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.servers.plan import (
    HOLDS_EVENTS,
    ObjectPlan,
    ProvisioningStep,
    Removal,
    RemovalStep,
    State,
    removal_of,
)
from outbox_pipeline.servers.postgres import snapshots
from outbox_pipeline.servers.state.relay_names import relay_names

# The progress topic is compacted, because only the newest records are needed.
_PROGRESS_CONFIG = {"cleanup.policy": "compact", "segment.bytes": "16777216"}
_UNDECLARED = "kafka.aggregates does not list it, so it may belong to another pipeline"


class KafkaDestination(Destination):
    """Publishes to Kafka, and manages the event topics and the progress topic."""

    unsupported: ClassVar[Mapping[str, str | Sentence]] = {}

    def steps(self, stripes: int, *, add_partitions: bool, has_publisher: bool) -> Iterator[ProvisioningStep]:
        kafka, name = self.definition.kafka, relay_names(self.definition).progress_topic

        def plan(spec: TopicSpec) -> ObjectPlan:
            live = topics.inspect(kafka, [spec.name])[spec.name]
            return event_topics.plan(live, spec, add_partitions=add_partitions, advise_apply=has_publisher)

        def read_progress_spec() -> TopicSpec:
            usual = min(topics.count_brokers(kafka), USUAL_REPLICAS)
            replicas = max(kafka.defaults.replication_factor or 0, usual)
            return TopicSpec(name, stripes, replicas, _PROGRESS_CONFIG)

        def plan_progress() -> ObjectPlan:
            live = topics.inspect(kafka, [name])[name]
            planned = event_topics.plan(live, read_progress_spec(), add_partitions=True)
            # The objections and warnings of that plan concern events, and this topic has none.
            state = State.DIFFERENT if planned.state is State.BLOCKED else planned.state
            return replace(planned, state=state, why="", remedy="", warnings=())

        def change_progress(planned: ObjectPlan) -> None:
            event_topics.create_or_alter(kafka, read_progress_spec(), planned)

        for spec in kafka.aggregates.values():
            change = partial(event_topics.create_or_alter, kafka, spec)
            yield ProvisioningStep(event_topics.KIND, spec.name, partial(plan, spec), change)
        yield ProvisioningStep(event_topics.KIND, name, plan_progress, change_progress)

    def removals(self, shards: Sequence[Definition], *, data: bool) -> Iterator[tuple[str, str, RemovalStep]]:
        for name in _declared_topics(shards):
            yield self._removal(name, keep="" if data else HOLDS_EVENTS)

    def find_further_removals(self, shards: Sequence[Definition]) -> Iterator[tuple[str, str, RemovalStep]]:
        """Yield a removal step for the progress topic, and report undeclared event topics as kept."""
        declared, progress_topic = _declared_topics(shards), relay_names(self.definition).progress_topic
        for name in event_topics.list_existing(self.definition):
            if name == progress_topic:
                yield self._removal(name, keep="")
            elif name not in declared:
                yield self._removal(name, keep=_UNDECLARED)

    def _removal(self, name: str, *, keep: str) -> tuple[str, str, RemovalStep]:
        def plan() -> Removal:
            live = topics.inspect(self.definition.kafka, [name])[name]
            return removal_of(event_topics.KIND, name, live is not None, keep)

        return event_topics.KIND, name, RemovalStep(plan, partial(event_topics.remove, self.definition, name))

    def check_definition(self) -> None:
        from outbox_pipeline.connect import registration

        registration.refuse_other_form(self.definition, None)

    def admit(self) -> None:
        reach_brokers(self.definition.kafka, time_limits.KAFKA_ADMIN)

    def read_progress(self) -> dict[int, list[ProgressRecord]]:
        return progress.read(self.definition)

    def read_risks(self) -> Iterator[Finding]:
        from outbox_connectors import checks

        kafka, live = self.definition.kafka, event_topics.read_retentions(self.definition)
        declared = checks.retention(self.definition, relayed=True)
        yield from dict.fromkeys([*declared, *checks.retention(self.definition, live, relayed=True)])

        specs = {
            spec.name: spec for spec in (kafka.defaults, *kafka.aggregates.values(), *live) if spec.config
        }
        compacted = [
            name for name, spec in specs.items() if "compact" in spec.config.get("cleanup.policy", "")
        ]
        if compacted:
            cause = f"compaction is enabled for {some_of(compacted)}"
            explanation = (
                "A frozen worker or broker can resend an older value after a newer one, and a compacted "
                "topic then keeps the older value",
            )
            advice = "compare a version number in the payload when reading, or use cleanup.policy=delete"
            yield Finding(
                cause,
                NextStep(advice),
                explanation=explanation,
                code="relay_compacted_topic",
                severity=Severity.WARNING,
            )

    @snapshots.repeated_after_rewrite
    def count_published(self, conn: Connection) -> int:
        """Count the outbox rows that are in Kafka or were superseded in a compacted topic."""
        from outbox_pipeline.reconciliation import Outcome, compare, find_in_outbox

        with compare(self.definition, final=True, lock_holder=conn.info.backend_pid) as comparison:
            published = comparison.rows(Outcome.DELIVERED, Outcome.SUPERSEDED)
            return sum(1 for _ in find_in_outbox(conn, self.definition, published))

    @contextmanager
    def open_producers(self, on_progress: OnProgress) -> Iterator[Producers]:
        limits = TopicLimits(self.definition.kafka)
        with (
            OutageMonitor(self.definition.kafka, on_progress) as outages,
            closing(progress.ProgressWriter(self.definition, on_progress)) as writer,
        ):
            yield Producers(
                lambda _, row_format: KafkaProducer(row_format, limits, outages),
                outages.is_cut_off,
                writer.write,
            )

    def route(self, event: OutboxEvent) -> dict[str, str]:
        return {"topic": self.definition.kafka.topic_of(event.aggregate_type)}

    def names(self) -> DestinationNames:
        return DestinationNames()


def _declared_topics(shards: Sequence[Definition]) -> list[str]:
    return list(dict.fromkeys(spec.name for shard in shards for spec in event_topics.specs(shard)))
