"""Retry parked events when they are due.

To preserve order, each aggregate's oldest event is retried first.
"""

from __future__ import annotations

import logging
import random
from contextlib import suppress

import psycopg

from outbox_consumers.errors import Reject
from outbox_consumers.event import Event, about
from outbox_consumers.failures.classification import Disposition, Failure, FailureKind, classify, disposition
from outbox_consumers.failures.dead_letter import FailureHistory, describe, stored_error
from outbox_consumers.failures.parked import ParkedEvent
from outbox_consumers.failures.process_crashes import MAX_CRASHES, CrashedTooOften
from outbox_consumers.failures.tracebacks import exc_info
from outbox_consumers.handlers.retry import TRANSIENT, RetryStrategy
from outbox_consumers.handlers.routes import Route, Routes
from outbox_consumers.loop.transaction import EventTransaction

log = logging.getLogger("outbox_consumers")


class Unparker:
    """Retries parked events.

    Every consumer process runs its own Unparker. An event is locked while it is being handled, so two
    processes cannot handle it at the same time.
    """

    def __init__(self, transaction: EventTransaction, routes: Routes, retry: RetryStrategy) -> None:
        self._transaction = transaction
        self._session = transaction.session
        self._parked = transaction.parked
        self._counters = transaction.counters
        self._routes = routes
        self._retry = retry
        self._unfinished: ParkedEvent | None = None

    def handle_next(self) -> bool:
        """Handle the next parked event that is due, in its own transaction. Return False if none is due.

        If the event fails, it is postponed or becomes a dead letter. Errors that are not the event's fault
        are re-raised after a rollback:

        - a lost connection;
        - any error that occurs before a parked event has been read;
        - an error that must stop the consumer, such as UnknownEventType.
        """
        self._give_back()
        with self._session.transaction() as transaction:
            parked = self._parked.take(transaction.connection)
        if parked is None:
            return False
        self._unfinished = parked
        try:
            self._attempt(parked)
        except BaseException:
            if self._session.usable():
                with suppress(psycopg.Error):
                    self._give_back()
            raise
        self._unfinished = None
        return True

    def _give_back(self) -> None:
        """Keep an attempt that an outage or a stop has interrupted from counting as a crash."""
        if self._unfinished is not None:
            with self._session.transaction() as transaction:
                self._parked.give_back(transaction, self._unfinished)
            self._unfinished = None

    def _attempt(self, parked: ParkedEvent) -> None:
        if parked.crashes >= MAX_CRASHES:
            problem = CrashedTooOften(
                f"the process crashed {parked.crashes} times while it handled this event"
            )
            self._add_dead_letter(parked, parked.history.attempts + parked.crashes, problem)
            return
        event: Event | None = None
        try:
            with self._transaction.handlers.transaction() as transaction:
                if not self._parked.remove(transaction, parked):
                    self._parked.give_back(transaction, parked)
                    return
                event = self._parked.identified(transaction, parked.event)
                if event is not None:
                    transaction.call(self._route(event), [event])
        except Exception as error:
            failure = classify(error, connected=self._session.usable(), of_attempt=True)
            if failure.kind is FailureKind.OUTAGE:
                raise
            self._resolve(parked, event or parked.event, failure)
            return
        self._counters.unparked += 1
        if event is None:
            self._counters.duplicates += 1
        else:
            self._transaction.count((event,))

    def _route(self, event: Event) -> Route:
        kind = event.raw_type
        if kind is None:
            raise Reject("the record has no readable event type")
        route = self._routes.find(kind)
        if route is None:
            raise Reject("no handler for this event type any more")
        return route

    def _gives_up(self, event: Event, attempts: int) -> bool:
        """Return whether to stop retrying a failed event and make it a dead letter.

        Giving up lets later events with the same key proceed. A handler with on_failure="stop" requires
        strict order, so its events are retried indefinitely unless the retry strategy sets `max_attempts`.
        """
        route = None if event.raw_type is None else self._routes.find(event.raw_type)
        if route is None or route.on_failure == "stop":
            return self._retry.exhausted(attempts)
        return route.gives_up(attempts, self._retry)

    def _resolve(self, parked: ParkedEvent, event: Event, failure: Failure) -> None:
        """Schedule another retry for a parked event that failed, or make it a dead letter. Commits.

        `parked` is the stored row. `event` is the event that was tried, which may have been decoded again
        from that row (see `Parked.identified`).
        """
        attempts = parked.history.attempts + (failure.kind is not FailureKind.TRANSIENT)
        # Whatever on_failure its handler has, an event in this table either waits in its queue or becomes a
        # dead letter.
        target = disposition(failure.kind, "dead_letter", exhausted=self._gives_up(event, attempts))
        if target is Disposition.DEAD_LETTER:
            self._add_dead_letter(parked, attempts, failure.error)
        else:
            self._postpone(parked, failure, attempts)

    def _add_dead_letter(self, parked: ParkedEvent, attempts: int, error: Exception) -> None:
        history = FailureHistory(attempts, 0, parked.history.since)
        with self._session.transaction() as transaction:
            if not self._parked.remove(transaction, parked):
                self._parked.give_back(transaction, parked)
                return
            self._transaction.dead_letters.add(
                transaction.cursor, parked.event, history, error, parked.letter
            )
        self._transaction.dead_letters.note_added(parked.event, history, error)

    def _postpone(self, parked: ParkedEvent, failure: Failure, attempts: int) -> None:
        transient = failure.kind is FailureKind.TRANSIENT
        strategy = TRANSIENT if transient else self._retry
        delay = strategy.delay(max(attempts, 1), random.random())
        with self._session.transaction() as transaction:
            self._parked.postpone(transaction, parked, attempts, stored_error(failure.error), delay)
        self._counters.failures += not transient
        self._counters.transient += transient
        log.error(
            "parked %r failed, attempt %d, trying again in %.1f s: %s",
            parked.event, attempts, delay, describe(failure.error), extra=about(parked.event, attempts),
            exc_info=exc_info(failure.error),
        )  # fmt: skip
