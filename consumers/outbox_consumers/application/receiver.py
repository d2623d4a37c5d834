"""Find the consumer that receives an application's events, and read records as it would."""

from __future__ import annotations

from contextlib import AbstractContextManager

from outbox_connectors.errors import Failed
from outbox_connectors.shared.text.escaping import excerpt
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_consumers.application import Application
from outbox_consumers.application.consumer_topics import ConsumerTopics, open_consumer_topics
from outbox_consumers.consumer import Consumer
from outbox_consumers.event import Event
from outbox_consumers.failures.dead_letter import describe
from outbox_consumers.loop.event_reader import EventReader
from outbox_consumers.processes.counters import ConsumerCounters
from outbox_consumers.processes.skipped_types import MAX_NAME_BYTES


def open_topics(
    consumer: Consumer, on_progress: OnProgress | None = None
) -> AbstractContextManager[ConsumerTopics]:
    """Connect with the consumer's Kafka settings. May raise Unreachable, AccessDenied or MissingTopic."""
    return open_consumer_topics(consumer._settings, consumer.topics, on_progress)


def receiver_of(app: Application) -> Consumer | None:
    """Return the application's Kafka consumer, or None if the application has no topics."""
    return app if isinstance(app, Consumer) else app._receiver


def group_of(consumer: Consumer) -> str:
    """Return the id of a consumer's group."""
    return str(consumer._settings["group.id"])


def event_reader(consumer: Consumer, topics: ConsumerTopics) -> EventReader:
    """Return a reader that assigns the same ids and routes to records as the running consumer."""
    consumer._id_rules.topic_ids.update(topics.topic_ids)
    return EventReader(consumer._routes, consumer._id_rules, ConsumerCounters(), consumer._layout)


def undecodable(event: Event, error: Exception) -> Failed:
    """Return the error for a record that cannot be decoded for an external reason."""
    return Failed(
        f"the application cannot decode {event!r}: {describe(error)}",
        remedy="run this command in an environment where the application's decoder works",
    )


def type_text(raw_type: bytes | None) -> str:
    """Return an event type as text that is safe to print."""
    return excerpt((raw_type or b"").decode(errors="backslashreplace"), MAX_NAME_BYTES)
