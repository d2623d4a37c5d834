"""Decide which Kafka records a consumer handles, and which ids represent them in its inbox."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from confluent_kafka import Message

from outbox_consumers.identity import USUAL, IdentityRules, unscoped_id
from outbox_consumers.records.mapped_event import read_event
from outbox_consumers.records.record_layout import RecordLayout


@dataclass(frozen=True, slots=True)
class Subscription:
    """The topics and event types that a consumer handles, and its rules for reading records.

    An empty `topics` or `types` matches everything but the types in `ignored`.

    Set `unscoped` for an application that calls `claim` without a scope.
    """

    topics: tuple[str, ...] = ()
    types: frozenset[object] = frozenset()  # as the bytes of a record
    id_rules: IdentityRules = USUAL
    layout: RecordLayout | None = None
    unscoped: bool = False
    ignored: frozenset[bytes] = frozenset()

    def inbox_ids(self, message: Message) -> tuple[bytes, ...]:
        """Return the ids under which the inbox may have stored this record.

        The consumer has handled the record if the inbox contains any of these ids. There is normally
        one id, even for a malformed record. There are two special cases:

        - The result is empty if the consumer does not subscribe to the record's topic or event type.
        - With `unscoped`, the hash of a non-UUID id alone is returned as a second id.

        If decoding fails for an external reason, such as an unreachable schema registry, that error is
        raised.
        """
        topic = message.topic() or ""
        if self.topics and not includes_topic(self.topics, topic):
            return ()
        event = read_event(message, self.id_rules, self.layout)
        if self.types and event.raw_type is not None and event.raw_type not in self.types:
            return ()
        if event.raw_type in self.ignored:
            return ()
        if self.unscoped and hasattr(event, "_id_text"):
            return event._packed_id, unscoped_id(event._id_text)
        return (event._packed_id,)


def includes_topic(names: Sequence[str], topic: str) -> bool:
    """Return whether a topic is among `names`; a name that begins with `^` is a regular expression."""
    return any(re.search(name, topic) if name.startswith("^") else name == topic for name in names)
