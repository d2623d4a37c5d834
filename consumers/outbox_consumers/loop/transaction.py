"""Claim events and call their handlers in one transaction: a whole batch, or one event."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

import psycopg

from outbox_consumers.errors import Reject, Skip, TransactionEndedByHandler
from outbox_consumers.event import Event, about
from outbox_consumers.failures.dead_letter import DeadLetters, FailureHistory
from outbox_consumers.failures.parked import Parked
from outbox_consumers.handlers.routes import Route
from outbox_consumers.handlers.session import ConsumerSession, Status
from outbox_consumers.inbox.claims import Inbox
from outbox_consumers.loop.event_reader import EventReader
from outbox_consumers.processes.counters import ConsumerCounters

log = logging.getLogger("outbox_consumers")


class Outcome(Enum):
    """The result of processing one event."""

    PROCESSED = auto()
    DUPLICATE = auto()
    PARKED = auto()
    DEAD = auto()


@dataclass(frozen=True, slots=True)
class Stores:
    """The objects that give a consumer access to its inbox, dead letters and parked events."""

    claims: Inbox
    dead_letters: DeadLetters
    parked: Parked


class EventTransaction:
    """Runs event handlers inside database transactions. No method leaves a transaction open.

    An event's id is inserted into the inbox table in the same transaction as its handler's writes.
    The result of each commit is checked, because PostgreSQL silently turns the COMMIT of a failed
    transaction into a ROLLBACK.
    """

    def __init__(
        self, session: ConsumerSession, stores: Stores, reader: EventReader, counters: ConsumerCounters
    ) -> None:
        self._session = session
        self._stores = stores
        self._claims = stores.claims
        self._dead_letters = stores.dead_letters
        self._parked = stores.parked
        self._reader = reader
        self._counters = counters
        self.pipelines = True  # False: handlers of a batch wait for each statement's result

    def expect_duplicates(self) -> None:
        """Make the next insert of event ids into the inbox skip duplicates instead of failing.

        Skipping duplicates is slower. Call this after a rebalance or a failure, because events may then
        arrive a second time.
        """
        self._claims.careful = True

    def apply_batch(self, events: Sequence[Event], late: Callable[[], bool]) -> int | None:
        """Record a batch of events in the inbox and call their handlers, all in one transaction.

        Returns None if all events were processed. If a handler or PostgreSQL raises an error, the
        transaction is rolled back and the error is re-raised.

        `late()` is called between handlers to check whether time is up. If it returns true, only the events
        handled so far are committed. The method then returns the index of the first unprocessed record in
        the original batch of Kafka records.
        """
        counters = self._counters
        with _rollback_on_error(self._session):
            cursor = self._session.begin()
            fresh = self._claims.claim(cursor, events)
            free, waiting = self._parked.split(cursor, fresh)
            handled = self._handle(cursor, free, late)
            cut = free[handled]._place if handled < len(free) else None
            if waiting:
                waiting = self._park_behind(cursor, waiting, cut)
            self._session.commit()
        done = len(events) if cut is None else sum(event._place < cut for event in events)
        counters.batches += 1
        counters.processed += handled
        counters.latencies.note(free[:handled], time.time())
        counters.parked += len(waiting)
        counters.duplicates += done - handled - len(waiting)
        self._dead_letters.note_handled(handled)
        return cut

    def apply_one(self, event: Event, history: FailureHistory) -> Outcome:
        """Claim and handle one event in its own transaction.

        The handler runs without psycopg's pipeline mode, so an error is raised at the statement that caused
        it. On Reject, the event becomes a dead letter, which includes the earlier failures in `history`. Any
        other error rolls the transaction back and is re-raised.
        """
        self._counters.singles += 1
        try:
            outcome = self._handle_one(event)
        except Reject as reason:
            self._counters.rejected += 1
            return self.add_dead_letter(
                event, FailureHistory(history.attempts + 1, history.setbacks, history.since), reason
            )
        counter = {Outcome.DUPLICATE: "duplicates", Outcome.PARKED: "parked"}.get(outcome, "processed")
        setattr(self._counters, counter, getattr(self._counters, counter) + 1)
        if outcome is Outcome.PROCESSED:
            self._counters.latencies.note((event,), time.time())
        self._dead_letters.note_handled(outcome is Outcome.PROCESSED)
        return outcome

    def add_dead_letter(self, event: Event, history: FailureHistory, error: BaseException) -> Outcome:
        """Record an event in the inbox and store it as a dead letter, without calling its handler.

        Returns DUPLICATE if the event is already in the inbox. Raises TooManyDeadLetters if the limit on
        dead letters is exceeded. Raises NotDelivered if the event cannot be copied to the dead letter
        topic.
        """
        with self._claiming(event) as cursor:
            if cursor is not None:
                self._dead_letters.add(cursor, event, history, error)
        if cursor is None:
            return Outcome.DUPLICATE
        self._dead_letters.note_added(event, history, error)
        return Outcome.DEAD

    def park(self, event: Event, history: FailureHistory, error: BaseException, delay: float) -> Outcome:
        """Park a failed event: store it in a table, to be retried after `delay` seconds.

        Later events of the same aggregate wait behind it. The event's id is added to the inbox in the same
        transaction. If the inbox already has the id, nothing is parked and the result is DUPLICATE.
        """
        with self._claiming(event) as cursor:
            if cursor is not None:
                self._parked.park(cursor, event, history, error, delay)
        if cursor is None:
            return Outcome.DUPLICATE
        self._counters.parked += 1
        extra = about(event, history.attempts)
        log.error(
            "parked %r, trying again in %.1f s; later events with its key wait: %s",
            event,
            delay,
            error,
            extra=extra,
        )
        return Outcome.PARKED

    @contextmanager
    def _claiming(self, event: Event) -> Iterator[psycopg.Cursor[Any] | None]:
        """Begin a transaction, insert the event's id into the inbox, and yield the cursor.

        Yields None instead if the id is already in the inbox. The transaction is committed when the block
        exits, or rolled back on an error.
        """
        with _rollback_on_error(self._session):
            cursor = self._session.begin()
            fresh = self._claims.claim(cursor, [event])
            yield cursor if fresh else None
            self._session.commit()

    def _handle_one(self, event: Event) -> Outcome:
        with _rollback_on_error(self._session):
            cursor = self._session.begin()
            fresh = self._claims.claim(cursor, [event])
            if not fresh:
                self._session.rollback()
                return Outcome.DUPLICATE
            if self._parked.split(cursor, fresh)[1]:
                self._parked.park(cursor, event)
                self._session.commit()
                return Outcome.PARKED
            try:
                event._route.call(self._session.connection(), event)
            except Skip:
                # A handler may raise Skip because of a database error. Its writes are then rolled back.
                if self._session.status() == Status.INERROR:
                    self._session.rollback()
                    with self._claiming(event):
                        return Outcome.PROCESSED
            self._session.commit()
        return Outcome.PROCESSED

    def _handle(self, cursor: psycopg.Cursor[Any], events: Sequence[Event], late: Callable[[], bool]) -> int:
        """Call the handlers for `events`, and return the number of events handled.

        If `late()` returns True, the remaining events are not handled. Their ids are removed from the inbox
        again, so that these events can be handled later.
        """
        progress = _Progress()
        try:
            self._call_handlers(self._session.connection(), events, late, progress)
            left = events[progress.done :]
            if left and self._session.status() == Status.INTRANS:
                self._claims.give_back(cursor, left)
            self._check_open()
        except BaseException:
            self._unclaim_after_handler_commit(cursor, events[progress.done :])
            raise
        return progress.done

    def _park_behind(
        self, cursor: psycopg.Cursor[Any], waiting: Sequence[Event], cut: int | None
    ) -> Sequence[Event]:
        """Park the events in `waiting`, and return the events that were parked.

        To park an event is to store it in a table for later processing. Each event in `waiting` has to
        wait because an earlier event with the same key is already parked.

        `cut` is None unless the batch ran out of time. In that case, `cut` is the index of the batch's
        first unprocessed record, and events at or after that index are not parked. Their ids are removed
        from the inbox, so that they will not be mistaken for duplicates later.
        """
        done = [event for event in waiting if cut is None or event._place < cut]
        left = waiting[len(done) :]
        for event in done:
            self._parked.park(cursor, event)
        if left:
            self._claims.give_back(cursor, left)
        return done

    def _call_handlers(
        self,
        conn: psycopg.Connection[Any],
        events: Sequence[Event],
        late: Callable[[], bool],
        progress: _Progress,
    ) -> None:
        """Call the handlers in order. A batch handler gets consecutive events of its type in one call."""
        while progress.done < len(events):
            if progress.done and late():
                return
            start = progress.done
            route: Route = events[start]._route
            if route.batch_of:
                end = _end_of_run(events, start, start + route.batch_of)
                with suppress(Skip):
                    route.function(conn, list(events[start:end]))
                progress.done = end
                self._check_open()
            else:
                piped = self.pipelines and route.pipeline
                end = _end_of_run(events, start, len(events))
                with conn.pipeline() if piped else nullcontext():
                    self._call_each(conn, events[start:end], late, progress, piped)

    def _call_each(
        self,
        conn: psycopg.Connection[Any],
        events: Sequence[Event],
        late: Callable[[], bool],
        progress: _Progress,
        piped: bool,
    ) -> None:
        for event in events:
            try:  # costs nothing, unlike `with suppress(Skip)` for every event
                event._route.function(conn, event)
            except Skip:
                log.debug("%r: skipped by its handler", event, extra=about(event))
            progress.done += 1
            if not piped:
                self._check_open()
            if late():
                return

    def _check_open(self) -> None:
        if self._session.status() == Status.IDLE:
            raise TransactionEndedByHandler(
                "a handler ended the transaction, which holds the claims of other events too",
                remedy="return from the handler to commit, or raise an exception to roll back",
            )

    def _unclaim_after_handler_commit(self, cursor: psycopg.Cursor[Any], left: Sequence[Event]) -> None:
        # Only a handler can have ended the transaction here. If it committed, it also committed the claims
        # of events that are not handled yet; release them.
        if left and self._session.status() == Status.IDLE:
            self._claims.give_back(cursor, left)


class _Progress:
    """Counts the events of a batch whose handlers have returned."""

    __slots__ = ("done",)

    def __init__(self) -> None:
        self.done = 0


@contextmanager
def _rollback_on_error(session: ConsumerSession) -> Iterator[None]:
    """Roll back if the block raises an exception. If the rollback fails, the connection is closed."""
    try:
        yield
    except BaseException:
        session.rollback()
        raise


def _end_of_run(events: Sequence[Event], start: int, limit: int) -> int:
    """Find the end of the group of events that begins at `start` and can be handled together.

    A group consists of consecutive events of one of two kinds:

    - events for the same batch handler;
    - events for single-event handlers that all have the same `pipeline` setting.

    Returns the index after the group's last event, at most `limit`.
    """
    first: Route = events[start]._route
    end, limit = start + 1, min(limit, len(events))
    while end < limit and (events[end]._route is first or _same_call(first, events[end]._route)):
        end += 1
    return end


def _same_call(one: Route, other: Route) -> bool:
    return not one.batch_of and not other.batch_of and one.pipeline == other.pipeline
