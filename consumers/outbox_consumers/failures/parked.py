"""Parked events: a failed event and the later events of its key wait in a table, in order.

A parked event does not hold up its partition, so other aggregates continue at once. The transaction that
parks an event also claims it, so a redelivery from Kafka counts as a duplicate. The event is retried only
from the table.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import psycopg
from psycopg.rows import dict_row

from outbox_consumers import sql
from outbox_consumers.event import Event
from outbox_consumers.failures.dead_letter import (
    NO_FAILURES,
    FailureHistory,
    describe,
    event_of,
    row,
    storable,
)
from outbox_consumers.handlers.routes import REJECT_STALE
from outbox_consumers.identity import IdentityRules
from outbox_consumers.inbox.claims import claim
from outbox_consumers.records.mapped_event import MappedEvent, read_event
from outbox_consumers.records.record_layout import RecordLayout

_LONGEST_QUEUE: Final = 2000  # bytes; longer names are hashed to fit an index entry (at most 2,700)


@dataclass(frozen=True, slots=True)
class ParkedEvent:
    """The oldest parked event of an aggregate, locked by the transaction that read it."""

    position: int
    event: Event
    queue: bytes
    history: FailureHistory


def queue_of(event: Event) -> bytes:
    """Return the name of the queue in which a parked event waits. There is one queue per topic and key.

    An event without a key has a queue to itself. Keep this in step with `redrive_dead_letters.sql`, which
    builds the same names in SQL.
    """
    key = event.raw_key
    if key is None:
        return event.packed_id
    queue = (event.message.topic() or "").encode() + b"\0" + key
    return queue if len(queue) <= _LONGEST_QUEUE else hashlib.sha256(queue).digest()


class Parked:
    """Reads and writes the parked events of one consumer.

    Each aggregate's parked events form a queue. `queues` caches the names of the queues that are not empty,
    and `read_queues` refreshes it. The cache may still list a queue that another process has emptied. That is
    harmless: at worst, an event is parked although it could have been handled at once.
    """

    def __init__(self, consumer: str, table: str, naming: IdentityRules, layout: RecordLayout | None) -> None:
        parked = sql.parked(table)
        self.queues: set[bytes] = set()
        self._consumer = consumer
        self._table = table
        self._naming = naming
        self._layout = layout
        self._park = sql.compose("park_event", parked=parked)
        self._queues = sql.compose("parked_queues", parked=parked)
        self._take = sql.compose("take_parked", parked=parked)
        self._unpark = sql.compose("unpark", parked=parked)
        self._postpone = sql.compose("postpone_parked", parked=parked)

    def read_queues(self, cursor: psycopg.Cursor[Any]) -> None:
        """Refresh `queues`, the cache of which aggregates have parked events.

        Call this after claiming a batch of events, not before. After a rebalance, the partition's previous
        owner may still be parking some of the same events. The claim waits for that owner's transaction to
        end, so a later read sees everything that it parked.
        """
        self.queues = {queue for (queue,) in cursor.execute(self._queues, {"consumer": self._consumer})}

    def split(self, events: Sequence[Event]) -> tuple[Sequence[Event], Sequence[Event]]:
        """Return (events that can be handled now, events whose aggregate already has parked events).

        There is one exception. An event that must become a dead letter because it is too old for the inbox
        always goes into the first list. Parking it would bypass that rejection, because parked events are
        passed straight to their handlers.
        """
        if not self.queues:
            return events, ()
        free: list[Event] = []
        waiting: list[Event] = []
        for event in events:
            waits = queue_of(event) in self.queues and event._route is not REJECT_STALE
            (waiting if waits else free).append(event)
        return free, waiting

    def park(
        self,
        cursor: psycopg.Cursor[Any],
        event: Event,
        history: FailureHistory = NO_FAILURES,
        error: BaseException | None = None,
        delay: float = 0.0,
    ) -> None:
        """Add an event to its queue, in the caller's transaction. `delay` is in seconds."""
        text = describe(error) if error else "waits behind a failed event of the same key"
        values = row(self._consumer, event, history, text) | {"queue": queue_of(event), "delay": delay}
        cursor.execute(self._park, values)

    def take(self, conn: psycopg.Connection[Any]) -> ParkedEvent | None:
        """Lock and return the next parked event to retry, or None if there is none.

        An event qualifies if it is due, is first in its aggregate's queue, and is not locked by another
        process.
        """
        cursor = psycopg.Cursor(conn, row_factory=dict_row)
        found = cursor.execute(self._take, {"consumer": self._consumer}).fetchone()
        if found is None:
            return None
        event = event_of(found, self._layout)
        event._attempt = found["attempts"] + 1
        history = FailureHistory(found["attempts"], 0, found["first_failed_at"])
        return ParkedEvent(found["position"], event, found["queue"], history)

    def identified(self, conn: psycopg.Connection[Any], stored: Event) -> Event | None:
        """Decode a parked event again if it was stored without a type, and return the event to handle.

        An event has no type if its record was unreadable, for example. The application's RecordLayout may
        have been fixed since. The possible results are:

        1. `stored` has a type: it is returned unchanged.
        2. Decoding still fails: the error is raised.
        3. Decoding gives a different id, which the inbox already has: the event is a duplicate, and None is
           returned.
        4. Otherwise the decoded event is returned. If its id has changed, the new id is claimed in the
           caller's transaction.
        """
        if stored.raw_type is not None:
            return stored
        event = read_event(stored.message, self._naming, self._layout)
        if isinstance(event, MappedEvent) and event.error is not None:
            raise event.error
        event._attempt = stored.attempt
        is_new = event.id == stored.id or claim(conn, self._consumer, [event.id], table=self._table)
        return event if is_new else None

    def remove(self, cursor: psycopg.Cursor[Any], parked: ParkedEvent) -> bool:
        """Delete an event from its queue, in the caller's transaction. Return False if it was not there."""
        return cursor.execute(self._unpark, {"position": parked.position}).rowcount == 1

    def postpone(
        self,
        cursor: psycopg.Cursor[Any],
        parked: ParkedEvent,
        attempts: int,
        error: str,
        delay: float,
    ) -> None:
        """Schedule a parked event for retry in `delay` seconds, keeping it at the head of its queue."""
        values = {"position": parked.position, "attempts": attempts, "error": storable(error), "delay": delay}
        cursor.execute(self._postpone, values)
