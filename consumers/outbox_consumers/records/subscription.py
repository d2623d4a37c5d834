"""Decide which Kafka records a consumer handles, and which ids represent them in its inbox."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto

from confluent_kafka import Message

from outbox_consumers.event_ids import USUAL, IdentityRules, packed_uuid, scoped_id, unscoped_id
from outbox_consumers.records.mapped_event import read_event
from outbox_consumers.records.record_layout import RecordLayout


class Interest(Enum):
    """How a consumer treats the events of a given topic and type."""

    HANDLED = auto()
    NONE = auto()  # it ignores them, or they are meant for others
    UNKNOWN = auto()  # it reads the topic, and neither handles nor ignores the type
    WRONG_TOPIC = auto()  # it has a handler for the type, but does not read the topic


@dataclass(frozen=True, slots=True)
class Subscription:
    """The topics and event types that a consumer handles, and its rules for reading records.

    An empty `topics` matches every topic. Types are given as undecoded bytes. `other_types` applies to types
    that are not in `types`, `ignored` or `unknown`. `untyped` applies to records without a type.

    Set `unscoped` for an application that calls `claim` without a scope. Set `has_all_topics` if `topics` and
    `types` are complete, rather than a subset selected for an audit.
    """

    topics: tuple[str, ...] = ()
    types: frozenset[object] = frozenset()
    id_rules: IdentityRules = USUAL
    layout: RecordLayout | None = None
    unscoped: bool = False
    ignored: frozenset[bytes] = frozenset()
    unknown: frozenset[bytes] = frozenset()
    other_types: Interest = Interest.HANDLED
    untyped: Interest = Interest.HANDLED
    has_all_topics: bool = False

    def read(self, message: Message) -> tuple[tuple[bytes, ...], Interest, bytes | None]:
        """Return a record's possible inbox ids, the consumer's `Interest` in it, and its event type.

        There is normally one id, even for a malformed record. With `unscoped`, a non-UUID id also has a
        second inbox id, which is hashed without a scope. A record that the consumer would not decode has no
        id.

        If decoding fails for an external reason, such as an unreachable schema registry, that error is
        raised.
        """
        topic = message.topic() or ""
        if not self._reads(topic):
            event_type = self.read_foreign_type(message) if self.has_all_topics else None
            return (), self.interest_in(topic, event_type), event_type
        if self.layout and self.layout.holds_no_event(message.value()):
            return (), Interest.NONE, None

        event = read_event(message, self.id_rules, self.layout)
        ids: tuple[bytes, ...] = (event._packed_id,)
        if self.unscoped and hasattr(event, "_id_text"):
            ids += (unscoped_id(event._id_text),)

        if getattr(event, "error", None) is not None:  # it becomes a dead letter, whatever its type is
            return ids, Interest.HANDLED, event.raw_type
        return ids, self.interest_in(topic, event.raw_type), event.raw_type

    def read_foreign_type(self, message: Message) -> bytes | None:
        """Return the type of a record from an unsubscribed topic, or None if the type has no handler."""
        with suppress(Exception):  # the consumer's decoder need not work for such a topic
            event_type = read_event(message, self.id_rules, self.layout).raw_type
            if event_type in self.types:
                return event_type
        return None

    def inbox_ids_of(self, id_text: bytes, topic: str) -> tuple[bytes, ...]:
        """Return the possible inbox ids of an event whose Kafka record no longer exists. See `read`."""
        scoped = packed_uuid(id_text) or scoped_id(self.id_rules.scope_of(topic), id_text)
        return (scoped, unscoped_id(id_text)) if self.unscoped else (scoped,)

    def interest_in(self, topic: str, event_type: bytes | None) -> Interest:
        if not self._reads(topic):
            return Interest.WRONG_TOPIC if self.has_all_topics and event_type in self.types else Interest.NONE
        if event_type in self.ignored:
            return Interest.NONE
        if event_type is None:
            return self.untyped
        if event_type in self.types:
            return Interest.HANDLED
        return Interest.UNKNOWN if event_type in self.unknown else self.other_types

    def _reads(self, topic: str) -> bool:
        return not self.topics or topic in self.topics or includes_topic(self.topics, topic)


def includes_topic(names: Iterable[str], topic: str) -> bool:
    """Return whether a topic is among `names`; a name that begins with `^` is a regular expression."""
    return any(re.search(name, topic) if name.startswith("^") else name == topic for name in names)
