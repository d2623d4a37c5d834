"""Detect duplicates of events that an earlier version of this package handled.

If an event id is not a UUID, the inbox stores it together with its topic. Earlier versions stored
the id alone, which makes their entries ambiguous. Suppose an event with the id 42 arrives, and the
inbox has an old entry for 42. The entry may be for this event, or for an event from another topic.

The setting `unscoped_ids` resolves the ambiguity. It lists the topics that were consumed with the
earlier version. Without this setting, the consumer stops when an event matches an old entry.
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
    """Records events in the inbox and detects duplicates, including ids stored in an old format.

    The inbox stores an id that is not a UUID together with its topic. Earlier versions of this package
    stored the id alone, so the normal duplicate check misses their entries. This class looks for those
    entries too, at the cost of one extra statement per batch that has non-UUID ids.

    `topics` lists the topics that the application consumed with an earlier version. Each item is a
    topic name or a pattern that begins with `^`. None means that the application has not listed them.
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
        """Whether duplicates are likely, so that the next insert into the inbox uses ON CONFLICT."""
        return self._claims.careful

    @careful.setter
    def careful(self, value: bool) -> None:
        self._claims.careful = value

    def claim(self, cursor: psycopg.Cursor[Any], events: Sequence[Event]) -> Sequence[Event]:
        """Insert the ids of a batch of events into the inbox, and return the events that are new.

        Earlier versions of this package stored non-UUID ids without their topic. An event that matches
        such an old entry may or may not be a duplicate. The setting `unscoped_ids` decides this by listing
        the topics that the old entries came from. Raises UndeclaredIds if an event matches an old entry
        and the setting is missing.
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
        """Remove unhandled events from the inbox table, so that they count as new when they come again."""
        self._claims.give_back(cursor, events)

    def _may_be_old(self, event: Event) -> bool:
        """Return whether an earlier version of this package may have stored this event's id.

        Earlier versions stored a non-UUID id in the inbox without the event's topic.
        """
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
