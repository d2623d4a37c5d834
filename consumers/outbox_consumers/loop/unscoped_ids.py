"""Recognise events handled by earlier versions of this package, which stored non-UUID ids without a topic.

Suppose the inbox has such an old entry for the id 42, and an event with the id 42 arrives. It may be a
duplicate, or the entry may come from another topic. To decide, the consumer needs `unscoped_ids`: the list of
topics that it consumed with the earlier version. If that setting is missing, it stops at such an event.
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
    """Claims events, and also detects duplicates that were handled by an earlier version of this package.

    Earlier versions stored non-UUID ids without their topic, so a normal claim does not find them. Looking
    for them costs one extra statement for each batch with non-UUID ids.

    `topics` lists the topics that were consumed with such a version, as names or as patterns that begin with
    `^`. It is None if the application has not said which they are.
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

        Raises UndeclaredIds if an event matches an inbox entry of an earlier package version, and the
        application has not set `unscoped_ids` to say which topics that version consumed.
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
        """Return whether the inbox may hold this event's id in the old format, without its topic."""
        if not getattr(event, "id_text", b""):
            return False
        return self._topics is None or includes_topic(self._topics, event.position[0])


def _undeclared(event: Event) -> UndeclaredIds:
    topic, partition, offset = event.position
    text = ascii(event.id_text.decode("utf-8", "backslashreplace"))
    return UndeclaredIds(
        f"cannot tell whether record {topic}/{partition}/{offset} is a duplicate: the inbox contains the id "
        f"{text}, but an earlier version of outbox-pipeline stored that id without its topic, so the entry "
        "may belong to an event from another topic",
        remedy="list the topics that this consumer read before outbox-pipeline was upgraded: "
        f'Consumer(..., unscoped_ids=["{topic}"]), or () for none',
    )
