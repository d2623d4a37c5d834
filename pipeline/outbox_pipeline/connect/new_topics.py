"""Choose the number of replicas for the topics that a connector creates."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from outbox_connectors.connector import profile
from outbox_connectors.definition import USUAL_REPLICAS, Definition, ManagedBy
from outbox_connectors.errors import Unreachable
from outbox_pipeline.servers.kafka import topics


def with_replicas(definition: Definition, live: Mapping[str, str] | None) -> Definition:
    """Return the definition to render, with `replication_factor: auto` decided by the running brokers.

    The number is never lower than the live connector's, because a broker may merely be down. A connector that
    somebody else manages keeps its number. If Kafka is unavailable, the decision is left to the next run.
    """
    if not profile.has_automatic_replicas(definition):
        return definition

    brokers = profile.brokers_assumed_by(definition, live or {})
    if definition.connect.managed_by is ManagedBy.OUTBOXCTL and brokers < USUAL_REPLICAS:
        with suppress(Unreachable):
            brokers = max(brokers, topics.count_brokers(definition.kafka))
    return profile.on_brokers(definition, brokers)
