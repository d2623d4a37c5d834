"""Let an application iterate over batches of events instead of calling `Consumer.run`.

The delivery guarantees are the same in both cases.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import psycopg
from confluent_kafka import Message

from outbox_consumers.errors import BatchNotCommitted, Failed
from outbox_consumers.event import Event
from outbox_consumers.handlers.session import ConsumerSession
from outbox_consumers.inbox.claims import Inbox
from outbox_consumers.loop.event_reader import EventReader
from outbox_consumers.loop.group_member import POLL_SECONDS, GroupMember, partition_of
from outbox_consumers.processes.counters import ConsumerCounters

MAX_YIELDS: Final = 3  # maximum number of times that the same batch is yielded


class Batch:
    """A batch of events read from Kafka.

    Use `with batch.transaction()` to process the events. Events that were already handled are left out.
    """

    def __init__(
        self,
        events: Sequence[Event],
        session: ConsumerSession,
        claims: Inbox,
        counters: ConsumerCounters,
    ) -> None:
        self.events = events
        self.done = False
        self._session = session
        self._claims = claims
        self._counters = counters

    def __len__(self) -> int:
        return len(self.events)

    @contextmanager
    def transaction(self) -> Iterator[tuple[psycopg.Connection[Any], Sequence[Event]]]:
        """Open a transaction for the batch, and yield (connection, new events in order).

        The event ids are inserted into the inbox in this transaction.

        The transaction commits at the end of the `with` block, or rolls back if the block raises. Raises
        SwallowedDatabaseError, TransactionEndedByHandler or UnprovenTransaction if the commit cannot be
        confirmed. If you catch the error and keep iterating, you get the same batch again.

        Raises Stopped before the block begins if an event is too old for the inbox to check for duplicates.
        To avoid this error, create the consumer with stale="process" or stale="skip".
        """
        try:
            with self._session.transaction() as transaction:
                fresh = self._claims.claim(transaction, self.events)
                with transaction.calling(fresh) as conn:
                    yield conn, list(fresh)
        except BaseException:
            self._claims.careful = True
            raise
        self.done = True
        self._counters.batches += 1
        self._counters.processed += len(fresh)
        self._counters.latencies.note(fresh, time.time())
        self._counters.duplicates += len(self.events) - len(fresh)

    def skip(self) -> None:
        """Skip this batch without handling its events.

        The consumer's offsets move past the batch, but the events are not recorded in the inbox.
        """
        self.done = True
        self._counters.skipped += len(self.events)


class Batches:
    """Iterates over batches.

    A batch that was neither committed nor skipped is yielded again, so that a loop which continues after an
    error does not lose it. Raises BatchNotCommitted if the same batch is still unfinished after MAX_YIELDS
    attempts.
    """

    def __init__(
        self,
        source: GroupMember,
        session: ConsumerSession,
        claims: Inbox,
        reader: EventReader,
        counters: ConsumerCounters,
        *,
        max_size: int,
        wait: float,
        stopping: Callable[[], bool],
    ) -> None:
        self._source = source
        self._session = session
        self._claims = claims
        self._reader = reader
        self._counters = counters
        self._max_size = max_size
        self._wait = wait
        self._stopping = stopping
        self._broken = False
        self._last: Batch | None = None

    def __iter__(self) -> Iterator[Batch]:
        while True:
            if self._last and self._last.done:  # also if an earlier `for` loop was left after its commit
                self._source.store({partition_of(e.message): e.message for e in self._last.events}.values())
                self._last = None
            if self._stopping():
                return
            if self._last:  # an earlier `for` loop left its batch unfinished
                events = self._last.events
            elif not (events := self._gather()):
                continue
            for _ in range(MAX_YIELDS):
                batch = self._last = Batch(events, self._session, self._claims, self._counters)
                yield batch
                if batch.done or self._stopping():
                    break
            else:
                raise BatchNotCommitted(
                    f"a batch of {len(events)} events was yielded {MAX_YIELDS} times and never committed",
                    remedy="handle it inside `with batch.transaction()`, or call batch.skip()",
                )

    def _gather(self) -> Sequence[Event]:
        if self._broken:
            raise Failed("an exception interrupted the Kafka client, which may have lost records")
        try:
            messages = self._fetch(self._max_size, POLL_SECONDS)
            end = time.monotonic() + self._wait
            while messages and len(messages) < self._max_size and time.monotonic() < end:
                more = self._fetch(self._max_size - len(messages), max(0.0, end - time.monotonic()))
                changed = set(self._changed)
                messages = [m for m in messages if partition_of(m) not in changed] + more
            return [self._reader.event(message) for message in messages]
        except BaseException:  # also of a decoder: another fetch would skip these records
            self._broken = True
            raise

    def _fetch(self, limit: int, timeout: float) -> list[Message]:
        messages = self._source.fetch(limit, timeout)
        self._changed = self._source.changed_partitions()
        if self._changed:
            self._claims.careful = True
        return messages
