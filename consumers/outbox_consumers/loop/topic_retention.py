"""Read the retention of Kafka topics, which determines how long the inbox must keep event ids."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any, Final

from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import ConfigResource, ResourceType

from outbox_connectors.shared.clients.kafka_refusals import missing_acl
from outbox_consumers.errors import Failed
from outbox_consumers.loop.topic_listing import TopicListing
from outbox_consumers.records.subscription import includes_topic

SECONDS: Final = 10.0
_CENTURY_MS: Final = 100 * 365 * 86_400_000


def retentions(kafka: Mapping[str, Any], topics: Sequence[str]) -> dict[str, timedelta | None]:
    """Return how long each topic may hold a record, or None if forever (retention.ms=-1 or compaction only).

    A name that begins with `^` is a pattern, as in a subscription. Raises Unreachable or Failed.
    """
    listing = TopicListing(kafka, SECONDS)
    names = [name for name in sorted(listing.names(topics)) if includes_topic(topics, name)]
    if not names:
        raise Failed(f"no such topic: {', '.join(topics)}")
    asked = [ConfigResource(ResourceType.TOPIC, name) for name in names]
    found = {}
    for resource, answer in listing.admin.describe_configs(asked, request_timeout=SECONDS).items():
        try:
            found[resource.name] = _retention(answer.result())
        except KafkaException as error:
            if error.args[0].code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
                raise missing_acl("DESCRIBE_CONFIGS", f"topic {resource.name}", listing.where) from None
            raise listing.unreachable(error.args[0]) from None
    return found


def _retention(config: Mapping[str, Any]) -> timedelta | None:
    # Kafka deletes a segment when its newest record has expired, which may be segment.ms after its oldest.
    retention = int(config["retention.ms"].value)
    kept = retention + int(config["segment.ms"].value)
    if retention < 0 or kept > _CENTURY_MS or "delete" not in config["cleanup.policy"].value:
        return None
    return timedelta(milliseconds=kept)
