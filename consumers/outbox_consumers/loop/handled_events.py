"""Describe the events that a consumer handles, and find those that two consumers have in common."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from itertools import product
from typing import Final, TypeAlias

from outbox_connectors.shared.text.escaping import excerpt
from outbox_connectors.shared.text.quantities import some_of
from outbox_consumers.processes.skipped_types import MAX_NAME_BYTES
from outbox_consumers.records.subscription import includes_topic

ALL_TYPES: Final = "*"  # the event type of a handler that receives every event, as that of Webhooks does

TopicAndType: TypeAlias = tuple[str, str]


@dataclass(frozen=True, slots=True)
class HandledEvents:
    """A set of event types and topics. A topic that starts with `^` is a regular expression."""

    topics: frozenset[str]
    types: frozenset[str]

    @classmethod
    def of(cls, pair: TopicAndType) -> HandledEvents:
        return cls(frozenset(pair[:1]), frozenset(pair[1:]))

    def includes(self, topic: str, event_type: str) -> bool:
        return self._has_type(event_type) and self.has_topic(topic)

    def has_topic(self, topic: str) -> bool:
        try:
            return topic in self.topics or includes_topic(tuple(self.topics), topic)
        except re.error:  # any role of the inbox may have stored the expression
            return False

    def shared_with(self, other: HandledEvents) -> set[TopicAndType]:
        """Return the topics and event types that are in both this set and `other`.

        Two different regular expressions are considered to overlap only in topics that one of the sets also
        lists by name.
        """
        topics = [
            name for name in self.topics | other.topics if self.has_topic(name) and other.has_topic(name)
        ]
        types = [name for name in self.types | other.types if self._has_type(name) and other._has_type(name)]
        return set(product(topics, types))

    def _has_type(self, event_type: str) -> bool:
        return event_type in self.types or ALL_TYPES in self.types


def pairs_include(pairs: Iterable[TopicAndType], topic: str, event_type: str) -> bool:
    """Return whether any pair matches the given topic and type, literally or as a regular expression."""
    return any(HandledEvents.of(pair).includes(topic, event_type) for pair in pairs)


def describe_events(pairs: Collection[TopicAndType]) -> str:
    """Return a description such as `OrderPaid, OrderPlaced from shop.event.order`."""
    topics = {topic for topic, _ in pairs}
    names = {topic for topic in topics if not topic.startswith("^")} or topics
    types = {"all events" if name == ALL_TYPES else excerpt(name, MAX_NAME_BYTES) for _, name in pairs}
    return f"{some_of(sorted(types))} from {some_of(sorted(names))}"
