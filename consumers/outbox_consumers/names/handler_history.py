"""Record from which offset a consumer has handled each event type, and in which topics the types occur.

A handler's start in a partition is the lowest offset at which a process with that handler was assigned the
partition. A rolling deployment, a rewind with any tool and a move therefore need no special treatment. The
starts tell `audit` and `inbox rename` which events were passed over on purpose. They also limit how far a
consumer goes back if it has lost its position.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from itertools import product
from typing import Any

import psycopg
from psycopg.types.json import Jsonb

from outbox_consumers import sql
from outbox_consumers.event import Event
from outbox_consumers.handlers.database import BookkeepingConnection
from outbox_consumers.inbox.claims import cursor_of
from outbox_consumers.names.consumer_name import ConsumerName
from outbox_consumers.names.stored_groups import (
    NOT_STARTED,
    HandlerHistory,
    History,
    encoded,
    groups_of,
    history_of,
    history_since,
    read_groups,
    write_history,
)
from outbox_consumers.positions.position import Partition, Position, stored_name


class HistoryRecorder:
    """Keeps the stored history of a running consumer up to date. Only the loop's thread uses it.

    Database errors propagate. The database is used only if there is something new to record.
    """

    def __init__(self, name: ConsumerName, bookkeeping: BookkeepingConnection) -> None:
        self.name = name
        self._bookkeeping = bookkeeping
        self._types = name.handled.types
        self._stored_names = {event_type: stored_name(event_type.encode()) for event_type in self._types}
        self.stored_types = frozenset(self._stored_names.values())  # the names of their debts
        self._history: History = {}
        topic, *other_topics = name.handled.topics
        self._has_one_topic = not other_topics and not topic.startswith("^")

    def record_start(
        self,
        conn: psycopg.Connection[Any],
        group_key: Mapping[str, object],
        topics: Collection[str],
        new_starts: Mapping[str, Any],
    ) -> None:
        """Store the topics and handlers with which the group starts, in the transaction of `admit`.

        `topics` lists the existing topics that it reads. `new_starts` has its start in those that are new.
        """
        history = self._lock_history(conn)
        for pair, handler in history.items():
            history[pair] = replace(handler, was_removed=handler.was_removed or pair[1] not in self._types)

        for topic, event_type in product(topics, self._types):
            first = history_since(new_starts[topic]) if topic in new_starts else HandlerHistory()
            handler = history.get((topic, event_type), first)
            history[topic, event_type] = replace(
                handler, has_events=handler.has_events or self._has_one_topic
            )

        # The statements that count and forget deliveries find the consumers that send webhooks by this path.
        details = {"path": sql.WEBHOOKS_CONSUMER} if self.name.sends_webhooks else {}
        values = {
            "handlers": Jsonb(dict.fromkeys(map(encoded, self._types), details)),
            "topics": sorted(map(encoded, self.name.handled.topics)),
        }
        cursor_of(conn).execute(sql.of(self.name.table)["record_handlers"], {**group_key, **values})
        write_history(conn, self.name.table, self.name.name, history)
        self._history = history

    def reload(self, topics: Collection[str]) -> bool:
        """Read the stored history again, and return whether it still has all handlers for these topics."""
        history = self._read(self._bookkeeping.connection())
        if (self._history.keys() & product(topics, self._types)) - history.keys():
            return False
        self._history = history
        return True

    def starts_in(self, partition: Partition, topic_id: str) -> dict[str, int]:
        """Return the start of each present handler that has read the partition, by the name of its debts."""
        topic, number = partition
        starts = {
            name: self._history.get((topic, event_type), HandlerHistory()).first_offset(topic_id, number)
            for event_type, name in self._stored_names.items()
        }
        return {name: start for name, start in starts.items() if start != NOT_STARTED}

    def record_assignment(self, positions: Mapping[Partition, Position]) -> None:
        """Record that each handler starts at these positions, or at its first owed event, and commit."""
        by_topic: dict[str, dict[int, Position]] = {}
        for (topic, number), position in positions.items():
            by_topic.setdefault(topic, {})[number] = position

        def lower(history: History) -> History:
            lowered = {}
            for (topic, of_topic), (event_type, name) in product(
                by_topic.items(), self._stored_names.items()
            ):
                offsets = {number: position.first_unfinished(name) for number, position in of_topic.items()}
                topic_id = next(iter(of_topic.values())).topic_id
                handler = history.get((topic, event_type), HandlerHistory())
                lowered[topic, event_type] = handler.reading_from(topic_id, offsets)
            return lowered

        self._update(lower)

    def record_events(self, events: Sequence[Event]) -> None:
        """Record that the types of these events occur in their topics, and commit."""
        if self._has_one_topic:
            return

        pairs = {(event.message.topic() or "", self._type_of(event)) for event in events}
        self._update(
            lambda history: {pair: replace(history[pair], has_events=True) for pair in pairs & history.keys()}
        )

    def _type_of(self, event: Event) -> str:
        # The route saves reading the headers again. A DurableInbox stores all types through one route.
        routed: str = event._route.event_type
        return routed if routed in self._types else (event.raw_type or b"").decode(errors="replace")

    def _lock_history(self, conn: psycopg.Connection[Any]) -> History:
        self.name.lock_groups(conn)
        return self._read(conn)

    def _read(self, conn: psycopg.Connection[Any]) -> History:
        return history_of(groups_of(self.name.name, read_groups(conn, self.name.table)))

    def _update(self, changed: Callable[[History], History]) -> None:
        if changed(self._history).items() <= self._history.items():
            return

        with self._bookkeeping.transaction() as transaction:
            conn = transaction.cursor.connection
            history = self._lock_history(conn)
            if self._history.keys() - history.keys():  # do not restore what a split has removed meanwhile
                self.name.examine(conn)
            history |= changed(history)
            write_history(conn, self.name.table, self.name.name, history)
        self._history = history
