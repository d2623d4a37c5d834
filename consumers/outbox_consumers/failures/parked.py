"""Park failed events: store them in a table, where they wait for a retry.

Later events with the same key are parked behind the failed event, in order. Events with other keys
are not delayed, even in the same partition.

The transaction that parks an event also records its id in the inbox. If Kafka delivers the event
again, the consumer skips it as a duplicate. A parked event is retried only from the table.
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
    """The first event in an aggregate's queue of parked events.

    Its row is locked by the transaction that read it.
    """

    position: int
    event: Event
    queue: bytes
    history: FailureHistory


def queue_of(event: Event) -> bytes:
    """Return the name of the queue in which an event waits while it is parked (set aside for later).

    Events with the same topic and key share a queue. An event without a key gets its own queue.

    `redrive_dead_letters.sql` builds the same names in SQL. If you change this function, change that
    file too.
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
        """Reload `queues`, the cached set of aggregates whose events are parked (set aside for a retry).

        Call this after inserting a batch's ids into the inbox, not before. After a rebalance, the
        partition's previous consumer may still be parking events from the same batch. The insert waits for
        that consumer's transaction to end, so the reload sees those events.
        """
        self.queues = {queue for (queue,) in cursor.execute(self._queues, {"consumer": self._consumer})}

    def split(self, events: Sequence[Event]) -> tuple[Sequence[Event], Sequence[Event]]:
        """Split events into two lists: those to process now, and those to park.

        To park an event is to store it in a table for later. An event must be parked if its aggregate
        already has parked events, so that their order is preserved.

        The exception is an event that is too old for the inbox's duplicate check. It always goes into the
        first list, where it is rejected as a dead letter. If it were parked, it would later reach its
        handler without being rejected.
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
        """Store an event in the table of parked events, to be tried in `delay` seconds at the earliest.

        The event waits behind any parked events with the same topic and key. The insert runs in the
        caller's transaction.
        """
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
        """Return a parked event ready for handling, or None if it turns out to be a duplicate.

        If `stored` has an event type, it is returned unchanged. Otherwise its Kafka record is decoded
        again, because the application may have fixed its RecordLayout since the event was parked. If
        decoding still fails, the error is raised.

        Decoding may give the event a new id. If the inbox already has that id, the event is a duplicate. If
        not, the id is inserted into the inbox in the caller's transaction.
        """
        if stored.raw_type is not None:
            return stored
        event = read_event(stored.message, self._naming, self._layout)
        if isinstance(event, MappedEvent) and event.error is not None:
            raise event.error
        event._attempt = stored.attempt
        is_new = event.id == stored.id or claim(
            conn, self._consumer, event.id, stale="process", table=self._table
        )
        return event if is_new else None

    def remove(self, cursor: psycopg.Cursor[Any], parked: ParkedEvent) -> bool:
        """Delete a parked event (one set aside for a later attempt), in the caller's transaction.

        Returns False if the event was no longer in the table.
        """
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
