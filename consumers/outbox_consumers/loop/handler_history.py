"""Record from which offset a consumer has handled each event type, and in which topics the types occur.

A handler's start in a partition is the lowest offset at which a process with that handler was assigned the
partition. A rolling deployment, a rewind with any tool and a move therefore need no special treatment. The
starts never keep an event from its handler. They only tell `audit` and `inbox rename` which events were
passed over on purpose.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import product
from typing import Any

import psycopg
from confluent_kafka import TopicPartition
from psycopg.types.json import Jsonb

from outbox_consumers import sql
from outbox_consumers.event import Event
from outbox_consumers.handlers.database import BookkeepingConnection
from outbox_consumers.inbox.claims import cursor_of
from outbox_consumers.loop.consumer_name import ConsumerName
from outbox_consumers.loop.stored_groups import (
    HandlerHistory,
    History,
    encoded,
    groups_of,
    history_of,
    history_since,
    read_groups,
    write_history,
)


class HistoryRecorder:
    """Keeps the stored history of a running consumer up to date. Only the loop's thread uses it.

    Database errors propagate. The database is used only if there is something new to record.
    """

    def __init__(self, name: ConsumerName, bookkeeping: BookkeepingConnection) -> None:
        self.name = name
        self._bookkeeping = bookkeeping
        self._types = name.handled.types
        self._history: History = {}
        topic, *other_topics = name.handled.topics
        self._has_one_topic = not other_topics and not topic.startswith("^")

    def record_start(
        self,
        conn: psycopg.Connection[Any],
        group_key: Mapping[str, str],
        topics: Sequence[str],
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

    def record_assignment(self, positions: Iterable[TopicPartition], topic_ids: Mapping[str, str]) -> None:
        """Record that all handlers start at these offsets, and commit."""
        offsets: dict[str, dict[int, int]] = {}
        for position in positions:
            offsets.setdefault(position.topic, {})[position.partition] = position.offset

        def lower(history: History) -> History:
            lowered = {}
            for topic, event_type in product(offsets, self._types):
                handler = history.get((topic, event_type), HandlerHistory())
                lowered[topic, event_type] = handler.reading_from(topic_ids[topic], offsets[topic])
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
