"""Describe the handlers of a consumer, and keep a list of the consumers that this process has defined."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from functools import partial
from itertools import product
from typing import Final, TypeAlias

from outbox_connectors.shared.text.escaping import excerpt
from outbox_connectors.shared.text.quantities import some_of
from outbox_consumers.handlers.routes import Route, Routes
from outbox_consumers.processes.skipped_types import MAX_NAME_BYTES
from outbox_consumers.records.subscription import includes_topic

ALL_TYPES: Final = "*"  # the event type under which the handler of Webhooks is registered and stored

TopicAndType: TypeAlias = tuple[str, str]

# By name and topics. The references are strong, so that the garbage collector cannot affect a start.
DEFINED_CONSUMERS: dict[tuple[str, frozenset[str]], HandledEvents] = {}
# Functions that import the consumers which a framework's settings list. The Django app adds one.
CONSUMER_IMPORTS: set[Callable[[], None]] = set()


@dataclass(frozen=True, slots=True)
class HandledEvents:
    """The topics and handlers in a consumer's code. A topic that starts with `^` is a regular expression."""

    topics: frozenset[str]
    routes: Routes

    @property
    def types(self) -> set[str]:
        return {route.event_type for route in self.routes.by_type.values()}

    def pairs(self, topics: Iterable[str]) -> set[TopicAndType]:
        """Combine each type with each subscribed topic, and with those of `topics` that match a pattern."""
        matching = (topic for topic in topics if includes_topic(self.topics, topic))
        return set(product(self.topics.union(matching), self.types))

    def find(self, topic: str, event_type: str) -> Route | None:
        is_read = topic in self.topics or includes_topic(self.topics, topic)
        return self.routes.by_type.get(event_type.encode()) if is_read else None


def find_defined(name: str) -> list[HandledEvents]:
    """Return the handlers of the consumers with this name that are defined in this process."""
    for import_consumers in CONSUMER_IMPORTS:
        import_consumers()
    return [handled for (defined, _), handled in list(DEFINED_CONSUMERS.items()) if defined == name]


def is_same_function(one: Callable[..., object], other: Callable[..., object]) -> bool:
    """Compare two handlers, looking through decorators. Closures and different arguments tell them apart."""
    one, other = (inspect.unwrap(function, stop=inspect.ismethod) for function in (one, other))
    if isinstance(one, partial) and isinstance(other, partial):
        return (one.func, one.args, one.keywords) == (other.func, other.args, other.keywords)
    return one == other


def describe_events(pairs: Collection[TopicAndType]) -> str:
    """Return a description such as `OrderPaid, OrderPlaced from shop.event.order`."""
    topics = {topic for topic, _ in pairs}
    names = {topic for topic in topics if not topic.startswith("^")} or topics
    types = {"all events" if name == ALL_TYPES else excerpt(name, MAX_NAME_BYTES) for _, name in pairs}
    return f"{some_of(sorted(types))} from {some_of(sorted(names))}"
