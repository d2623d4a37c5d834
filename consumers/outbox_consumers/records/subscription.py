"""Which records a consumer handles, and under which ids its inbox stores them."""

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

    An empty `topics` or `types` matches everything. `unscoped` lists the topics that may have been consumed
    with an earlier version of this package, which stored non-UUID ids without their scope.
    """

    topics: tuple[str, ...] = ()
    types: frozenset[object] = frozenset()  # as the bytes of a record
    naming: IdentityRules = USUAL
    layout: RecordLayout | None = None
    unscoped: tuple[str, ...] = ()

    def inbox_ids(self, message: Message) -> tuple[bytes, ...]:
        """Return the ids to look for in the inbox to find out whether the consumer has handled this record.

        - No id, if the consumer does not subscribe to the record's topic or event type.
        - Two ids, if the record's id is not a UUID and its topic is in `unscoped`. The second is the form
          that earlier versions of this package stored. Finding either one is enough.
        - One id in all other cases, even if the record is malformed or has no type.

        If decoding fails for a reason outside the record, such as an unreachable schema registry, that error
        is raised.
        """
        topic = message.topic() or ""
        if self.topics and not includes_topic(self.topics, topic):
            return ()
        event = read_event(message, self.naming, self.layout)
        if self.types and event.raw_type is not None and event.raw_type not in self.types:
            return ()
        if hasattr(event, "id_text") and includes_topic(self.unscoped, topic):
            return event.packed_id, unscoped_id(event.id_text)
        return (event.packed_id,)


def includes_topic(names: Sequence[str], topic: str) -> bool:
    """Return whether a topic is among `names`; a name that begins with `^` is a regular expression."""
    return any(re.search(name, topic) if name.startswith("^") else name == topic for name in names)
