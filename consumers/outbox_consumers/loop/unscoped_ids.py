"""Recognise events handled by earlier versions of this package, which stored non-UUID ids without a topic.

Such an id in the inbox is ambiguous: it may belong to this event, or to an event of another topic with the
same id. The application must therefore list the topics that it consumed with such a version in
`unscoped_ids`. Until it does, the consumer stops at such an id.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import psycopg

from outbox_consumers import sql
from outbox_consumers.errors import UndeclaredIds, UsageError
from outbox_consumers.event import Event
from outbox_consumers.identity import unscoped_id
from outbox_consumers.inbox.claims import Claims, PackedIds
from outbox_consumers.loop.event_reader import RecordsSeen
from outbox_consumers.records.subscription import includes_topic


def checked_topics(topics: Sequence[str] | None) -> tuple[str, ...] | None:
    """Return the `unscoped_ids` setting as a tuple. Raises UsageError if it is not a list of topic names."""
    if topics is None:
        return None
    if isinstance(topics, str) or not all(isinstance(topic, str) and topic for topic in topics):
        raise UsageError(f"unscoped_ids={topics!r}: must be a list of topics", remedy="write [...], or ()")
    return tuple(topics)


class ScopedClaims:
    """Claims events and filters out duplicates that an earlier package version stored under unscoped ids.

    `topics` lists the topics consumed with that version, as names or as patterns that begin with `^`. It is
    None if they are unknown. The check costs one extra statement for each batch with non-UUID ids.
    """

    def __init__(
        self, claims: Claims, consumer: str, table: str, topics: tuple[str, ...] | None, seen: RecordsSeen
    ) -> None:
        self._claims = claims
        self._consumer = consumer
        self._topics = topics
        self._seen = seen
        self._seen_events = sql.compose("seen_events", inbox=sql.table(table))

    @property
    def careful(self) -> bool:
        """Whether the next claim expects duplicates."""
        return self._claims.careful

    @careful.setter
    def careful(self, value: bool) -> None:
        self._claims.careful = value

    def claim(self, cursor: psycopg.Cursor[Any], events: Sequence[Event]) -> Sequence[Event]:
        """Claim a batch of events and return the ones that are not duplicates.

        Raises UndeclaredIds if an event may have been handled already and `topics` is None.
        """
        fresh = self._claims.claim(cursor, events)
        if not self._seen.derived or self._topics == ():
            return fresh
        suspects = {unscoped_id(event.id_text): event for event in fresh if self._may_be_old(event)}
        if not suspects:
            return fresh
        values = {"consumer": self._consumer, "ids": PackedIds.of(list(suspects))}
        found = {row[0] for row in cursor.execute(self._seen_events, values, binary=True)}
        if not found:
            return fresh
        if self._topics is None:
            raise _undeclared(suspects[min(found)])
        return [
            event for event in fresh if not (self._may_be_old(event) and unscoped_id(event.id_text) in found)
        ]

    def give_back(self, cursor: psycopg.Cursor[Any], events: Sequence[Event]) -> None:
        """Undo the claim of events that were not handled."""
        self._claims.give_back(cursor, events)

    def _may_be_old(self, event: Event) -> bool:
        """Return whether an earlier version of this package may have stored this event's id unscoped."""
        if not getattr(event, "id_text", b""):
            return False
        return self._topics is None or includes_topic(self._topics, event.position[0])


def _undeclared(event: Event) -> UndeclaredIds:
    topic, partition, offset = event.position
    text = ascii(event.id_text.decode("utf-8", "backslashreplace"))
    return UndeclaredIds(
        f"the inbox contains the id {text} of record {topic}/{partition}/{offset}, but an earlier version "
        "stored it without its topic: it may belong to this event or to an event from another topic",
        remedy="list the topics that this consumer read with the earlier version: "
        f'Consumer(..., unscoped_ids=["{topic}"]), or () for none',
    )
