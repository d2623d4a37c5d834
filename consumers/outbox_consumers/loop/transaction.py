"""Claim events and call their handlers in one transaction: a whole batch, or one event."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import groupby
from typing import Any, Final

import psycopg

from outbox_consumers.event import Event, about
from outbox_consumers.failures.dead_letter import DeadLetters, FailureHistory, describe
from outbox_consumers.failures.parked import Parked
from outbox_consumers.failures.tracebacks import exc_info
from outbox_consumers.handlers.routes import REJECT_STALE, Route
from outbox_consumers.handlers.session import ConsumerSession
from outbox_consumers.handlers.transaction import HandlerTransaction, Session
from outbox_consumers.inbox.claims import Inbox, OwnStatements
from outbox_consumers.processes.counters import ConsumerCounters

log = logging.getLogger("outbox_consumers")

TRANSACTION_SECONDS: Final = 0.2  # after this time, no further handler is called in a transaction


@dataclass(frozen=True, slots=True)
class Committed:
    """How a transaction of handlers went.

    `cut` is the index of the first record that was left for later, or None if all are done. `stateful` says
    that a handler needed the commit before the next one could be called.
    """

    cut: int | None
    seconds: float
    stateful: bool


class EventTransaction:
    """Runs event handlers inside database transactions. No method leaves a transaction open.

    An event's id is inserted into the inbox table in the same transaction as its handler's writes.
    """

    def __init__(
        self,
        session: ConsumerSession,
        handlers: Session,
        claims: Inbox,
        dead_letters: DeadLetters,
        parked: Parked,
        counters: ConsumerCounters,
    ) -> None:
        self.session = session
        self.handlers = handlers
        self._claims = claims
        self.dead_letters = dead_letters
        self.parked = parked
        self.counters = counters
        self.suspects: Sequence[Event] = ()  # after `apply` has raised: the events that may be the cause

    def expect_duplicates(self) -> None:
        """Make the next insert of event ids into the inbox skip duplicates instead of failing.

        Skipping duplicates is slower. Call this after a rebalance or a failure, because events may then
        arrive a second time.
        """
        self._claims.careful = True

    def apply(self, events: Sequence[Event], stopping: Callable[[], bool] = bool) -> Committed:
        """Record events in the inbox and call their handlers, in one transaction.

        After TRANSACTION_SECONDS, or once `stopping()` is true, the events handled so far are committed and
        the others are left for later. An error is re-raised after a rollback.
        """
        self.suspects = events
        with self.handlers.transaction(shared=len(events) > 1) as transaction:
            free, waiting = self.parked.split(transaction, self._claims.claim(transaction, events))
            begun = time.monotonic()
            handled = self._call_handlers(transaction, free, begun + TRANSACTION_SECONDS, stopping)
            seconds = time.monotonic() - begun
            cut = free[handled]._place if handled < len(free) else None
            done = self.suspects = events if cut is None else [e for e in events if e._place < cut]
            parked = [event for event in waiting if cut is None or event._place < cut]
            for event in parked:
                self.parked.park(transaction, event)
            if cut is not None:
                self._claims.give_back(transaction, [*free[handled:], *waiting[len(parked) :]])
        self.counters.batches += 1
        self.count(free[:handled])
        # Counted first: lanes share the counters, and a call within `+=` would let another thread in.
        newly_parked, duplicates = len(parked), len(done) - handled - len(parked)
        self.counters.parked += newly_parked
        self.counters.duplicates += duplicates
        return Committed(cut, seconds, transaction.stateful)

    def unusual(self, conn: psycopg.Connection[Any], events: Sequence[Event]) -> set[bytes]:
        """Return the ids of the new events that need `apply`: they are stale, or their key is parked.

        The answer holds for an event once the earlier events of its key are in the inbox.
        """
        own = OwnStatements(conn)
        waiting = self.parked.split(own, events)[1]
        return {event.packed_id for event in (*waiting, *self._claims.stale(own, events))}

    def apply_late(self, event: Event) -> None:
        """Call the handler first and record the event last. If it is a duplicate by then, roll back."""
        transaction = self.handlers.transaction()
        try:
            transaction.call(event._route, [event])
            fresh = self._claims.claim(transaction, [event])
            if event._route is REJECT_STALE:  # found only now
                transaction.call(REJECT_STALE, [event])
        except BaseException:
            transaction.rollback()
            raise
        if fresh:
            transaction.commit()
            self.counters.batches += 1
            self.count(fresh)
        else:
            transaction.rollback()
            self.counters.duplicates += 1

    def count(self, handled: Sequence[Event]) -> None:
        self.counters.latencies.note(handled, time.time())
        self.dead_letters.note_handled(events := len(handled))
        self.counters.processed += events

    def add_dead_letter(self, event: Event, history: FailureHistory, error: BaseException) -> None:
        """Record an event in the inbox and store it as a dead letter, without calling its handler.

        Does nothing if the event is already in the inbox. Raises TooManyDeadLetters if the limit on
        dead letters is exceeded. Raises NotDelivered if the event cannot be copied to the dead letter
        topic.
        """
        with self.session.transaction() as transaction:
            if not self._claims.claim(transaction, [event]):
                return
            self.dead_letters.add(transaction.cursor, event, history, error)
        self.dead_letters.note_added(event, history, error)

    def park(self, event: Event, history: FailureHistory, error: BaseException, delay: float) -> None:
        """Park a failed event, to be retried after `delay` seconds.

        The event's id is added to the inbox in the same transaction. If the inbox already has the id, nothing
        is parked.
        """
        with self.session.transaction() as transaction:
            if not self._claims.claim(transaction, [event]):
                return
            if event._route is REJECT_STALE:  # found only now; once parked, it would reach its handler
                raise error
            self.parked.park(transaction, event, history, error, delay)
        self.counters.parked += 1
        text = "parked %r, trying again in %.1f s; later events with its key wait: %s"
        extra = about(event, history.attempts)
        log.error(text, event, delay, describe(error), exc_info=exc_info(error), extra=extra)

    def _call_handlers(
        self,
        transaction: HandlerTransaction,
        events: Sequence[Event],
        end: float,
        stopping: Callable[[], bool],
    ) -> int:
        done = 0
        for pipelined, run in groupby(_calls(events), lambda call: call[0].pipeline and len(events) > 1):
            called, over = list[Event](), False
            with transaction.pipeline() if pipelined else nullcontext():
                for route, some in run:
                    if pipelined:  # the error of a call may be raised by a later one
                        called += some
                    self.suspects = called or some
                    transaction.call(route, some)
                    done += len(some)
                    if over := transaction.stateful or time.monotonic() > end or stopping():
                        break
            if over:
                break
        return done


def _calls(events: Sequence[Event]) -> Iterator[tuple[Route, Sequence[Event]]]:
    start = 0
    while start < len(events):
        route: Route = events[start]._route
        end, limit = start + 1, min(start + route.batch_of, len(events))
        while end < limit and events[end]._route is route:
            end += 1
        yield route, events[start:end]
        start = end
