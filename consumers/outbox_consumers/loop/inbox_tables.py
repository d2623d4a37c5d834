"""The loop's database operations: inbox lookups, parking events and storing dead letters."""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass
from functools import cached_property

from outbox_consumers.errors import IncompatiblePayload
from outbox_consumers.event import Event, log_fields
from outbox_consumers.failures.classification import Failure, FailureKind
from outbox_consumers.failures.dead_letter import DeadLetters, FailureHistory, describe
from outbox_consumers.failures.parked import Parked, queue_to_wait_in
from outbox_consumers.failures.tracebacks import exc_info
from outbox_consumers.handlers.database import BookkeepingConnection
from outbox_consumers.inbox.claims import Inbox, OwnStatements
from outbox_consumers.inbox.server_run import ServerRun
from outbox_consumers.loop.unknown_types import UnknownTypes
from outbox_consumers.names.handler_history import HistoryRecorder
from outbox_consumers.processes.counters import ConsumerCounters

log = logging.getLogger("outbox_consumers")


@dataclass(frozen=True)
class Lookup:
    """The result of looking up events in the inbox. The ids are packed, as in `Event._packed_id`."""

    at: float  # time.monotonic(), just before the inbox was read
    events: Sequence[Event]
    duplicates: Set[bytes]  # ids of events that are in the inbox, or stale and not accepted
    waiting: set[bytes]  # ids of new events whose key has parked events

    def note_parked(self, parked: Event) -> None:
        """Let the other events with the key of a newly parked event wait, as a new lookup would."""
        if (queue := queue_to_wait_in(parked)) is not None:
            self.waiting.update(self._ids_by_queue.get(queue, set()) - {parked._packed_id})

    @cached_property
    def _ids_by_queue(self) -> dict[bytes | None, set[bytes]]:
        ids = defaultdict(set)
        for event in self.events:
            ids[queue_to_wait_in(event)].add(event._packed_id)
        return ids


@dataclass(frozen=True, slots=True)
class InboxTables:
    """The tables of one consumer. Each method commits what it writes, and leaves no transaction open.

    `accepts_stale` decides whether to handle a *stale* event, which is so old that its id may have been
    removed from the inbox. *Claiming* an event adds its id to the inbox. A claim waits for any open
    transaction that has claimed the same id. It fails if the server is no longer on `run`.
    """

    bookkeeping: BookkeepingConnection
    inbox: Inbox
    parked: Parked
    dead_letters: DeadLetters
    run: ServerRun
    unknown_types: UnknownTypes
    history: HistoryRecorder
    counters: ConsumerCounters
    accepts_stale: Callable[[Event], bool]

    def triage(self, events: Sequence[Event]) -> Lookup:
        """Decide which events are skipped, and which must wait for a parked event with the same key.

        Duplicates are skipped, and their ids are renewed (see `Inbox.renew`). For a stale event,
        `accepts_stale` decides whether it is skipped, handled or rejected.

        After a rebalance, the partition's former owner may still be parking an event. If this method finds
        that event's id in the inbox, it also finds the parked event.
        """
        self.history.record_events(events)

        now = time.monotonic()
        statements = OwnStatements(self.bookkeeping.connection())
        duplicates, any_parked = self.inbox.look_up(statements, events)
        self.inbox.renew(statements, duplicates)

        new = events
        if duplicates:
            new = [event for event in events if event._packed_id not in duplicates]
        for event in self.inbox.find_stale(statements, new):
            if not self.accepts_stale(event):
                duplicates.add(event._packed_id)

        waiting = self.parked.find_waiting(statements, new) if any_parked and new else []
        return Lookup(now, events, duplicates, {event._packed_id for event in waiting} - duplicates)

    def is_any_claimed(self, events: Sequence[Event]) -> bool:
        """Return whether one of the events is in the inbox."""
        return bool(self.inbox.find_handled(OwnStatements(self.bookkeeping.connection()), events))

    def park_behind(self, events: Sequence[Event]) -> None:
        """Claim events, and park them behind the parked events with the same key."""
        with self.bookkeeping.transaction(self.run.check.statement) as transaction:
            claimed = self.inbox.claim(transaction, events)
            for event in claimed:
                self.parked.park(transaction, event)

        self.counters.parked += len(claimed)
        self.counters.duplicates += len(events) - len(claimed)

    def park(self, event: Event, history: FailureHistory, error: BaseException, delay: float) -> bool:
        """Claim and park a failed event, to be retried in `delay` seconds. Returns False for a duplicate.

        Raises TooManyDeadLetters if an incompatible event would exceed the limit on dead letters.
        """
        is_incompatible = isinstance(error, IncompatiblePayload)
        with self.bookkeeping.transaction(self.run.check.statement) as transaction:
            if not self.inbox.claim(transaction, [event]):
                return False
            if is_incompatible:
                self.dead_letters.limiter.check()
            self.parked.park(transaction, event, history, error, delay)

        self.counters.parked += 1
        if is_incompatible:
            self.note_incompatible(event, error)
        else:
            text = "parked %r, trying again in %.1f s; later events with its key wait: %s"
            extra = log_fields(event, history.attempts)
            log.error(text, event, delay, describe(error), exc_info=exc_info(error), extra=extra)
        return True

    def note_incompatible(self, event: Event, error: BaseException) -> None:
        """Count and log a parked event that this code cannot read. Call this once for each event."""
        self.dead_letters.limiter.note_dead_letter()
        text = "parked %r until a release can read it; later events with its key wait: %s"
        log.error(text, event, describe(error), extra=log_fields(event))

    def add_dead_letter(self, event: Event, history: FailureHistory, error: BaseException) -> bool:
        """Claim an event and store it as a dead letter. Returns False for a duplicate.

        Raises TooManyDeadLetters if the limit on dead letters is exceeded, and NotDelivered if the event
        cannot be copied to the dead letter topic. The commit waits for Kafka to acknowledge that copy.
        """
        with self.bookkeeping.transaction(self.run.check.statement) as transaction:
            if not self.inbox.claim(transaction, [event]):
                return False
            self.dead_letters.add(transaction.cursor, event, history, error)
        self.dead_letters.note_added(event, history, error)
        return True

    def note_handled(self, events: Sequence[Event]) -> None:
        """Update the counters and the dead letter limit after a commit. Runs on the handler's thread."""
        count = len(events)  # not within `+=`: a call there lets threads switch, which loses counts
        self.counters.latencies.note(events, time.time())
        self.dead_letters.limiter.note_handled(count)
        self.counters.batches += 1
        self.counters.processed += count

    def count_failure(self, failure: Failure) -> None:
        if failure.kind is FailureKind.TRANSIENT:
            self.counters.transient += 1
        elif failure.kind in (FailureKind.REJECTED, FailureKind.INCOMPATIBLE):
            self.counters.rejected += 1
        elif failure.kind is FailureKind.EVENT:
            self.counters.failures += 1
