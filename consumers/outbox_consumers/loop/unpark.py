"""Retry parked events when they are due.

An event is parked in a table if it failed, or if an earlier event of the same aggregate failed. To
preserve order, each aggregate's oldest event is retried first.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Any

import psycopg

from outbox_consumers.errors import Reject, Skip
from outbox_consumers.event import Event, about
from outbox_consumers.failures.classification import Failure, FailureKind, classify, unless_fatal
from outbox_consumers.failures.dead_letter import FailureHistory, describe
from outbox_consumers.failures.destination import Destination, destination
from outbox_consumers.failures.parked import ParkedEvent
from outbox_consumers.handlers.retry import TRANSIENT, RetryStrategy
from outbox_consumers.handlers.routes import Route, Routes
from outbox_consumers.handlers.session import ConsumerSession, Status
from outbox_consumers.loop.transaction import Stores
from outbox_consumers.processes.counters import ConsumerCounters

log = logging.getLogger("outbox_consumers")


class Unparker:
    """Retries parked events, which wait in a table because they or an earlier event failed.

    Every consumer process runs its own Unparker. An event is locked while it is being handled, so two
    processes cannot handle it at the same time.
    """

    def __init__(
        self,
        session: ConsumerSession,
        stores: Stores,
        routes: Routes,
        counters: ConsumerCounters,
        retry: RetryStrategy,
        random: Callable[[], float],
    ) -> None:
        self._session = session
        self._dead_letters = stores.dead_letters
        self._parked = stores.parked
        self._routes = routes
        self._counters = counters
        self._retry = retry
        self._random = random

    def handle_next(self) -> bool:
        """Handle the next parked event that is due, in its own transaction. Return False if none is due.

        If the event fails, it is postponed or becomes a dead letter. Errors that are not the event's fault
        are re-raised after a rollback:

        - a lost connection;
        - any error that occurs before a parked event has been read;
        - an error that must stop the consumer, such as UnknownEventType.
        """
        parked: ParkedEvent | None = None
        event: Event | None = None
        try:
            cursor = self._session.begin()
            conn = self._session.connection()
            parked = self._parked.take(conn)
            if parked is None:
                self._session.rollback()
                return False
            event = self._parked.identified(conn, parked.event)
            if event is not None:
                self._call_handler(conn, parked, event)
            if self._session.status() == Status.INTRANS:
                self._parked.remove(cursor, parked)
                self._parked.read_queues(cursor)
            self._session.commit()
        except Exception as error:
            self._session.rollback()
            if parked is None:
                raise
            failure = unless_fatal(classify(error, connected=self._session.usable()))
            if failure.kind is FailureKind.OUTAGE:
                raise
            self._resolve(parked, event or parked.event, failure)
            return True
        self._counters.unparked += 1
        if event is None:
            self._counters.duplicates += 1
            return True
        self._counters.processed += 1
        self._counters.latencies.note((event,), time.time())
        self._dead_letters.note_handled(1)
        return True

    def _call_handler(self, conn: psycopg.Connection[Any], parked: ParkedEvent, event: Event) -> None:
        try:
            self._route(event).call(conn, event)
        except Skip:
            # A handler may raise Skip because of a database error. Its writes are then rolled back, and the
            # event is finished in a new transaction.
            if self._session.status() == Status.INERROR:
                self._session.rollback()
                self._session.begin()
                self._parked.identified(conn, parked.event)  # repeats its claim, if any

    def _route(self, event: Event) -> Route:
        kind = event.raw_type
        if kind is None:
            raise Reject("the record has no readable event type")
        route = self._routes.find(kind)
        if route is None:
            raise Reject("no handler for this event type any more")
        event._route = route
        return route

    def _gives_up(self, event: Event, attempts: int) -> bool:
        """Return whether to stop retrying a failed event and make it a dead letter.

        The event is parked: it waits in a table, and later events with the same key wait behind it. Giving
        up lets those events proceed. A handler with on_failure="stop" requires strict order, so its events
        are retried indefinitely unless the retry strategy sets `max_attempts`.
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
        history = FailureHistory(attempts, 0, parked.history.since)
        # Whatever on_failure its handler has, an event in this table either waits in its queue or becomes a
        # dead letter.
        target = destination(failure.kind, "dead_letter", exhausted=self._gives_up(event, attempts))
        added = False
        try:
            cursor = self._session.begin()
            if target is Destination.DEAD_LETTER:
                added = self._parked.remove(cursor, parked)
                if added:
                    self._dead_letters.add(cursor, parked.event, history, failure.error)
                    self._parked.read_queues(cursor)
            else:
                self._postpone(cursor, parked, failure, attempts)
            self._session.commit()
        except BaseException:
            self._session.rollback()
            raise
        if added:
            self._dead_letters.note_added(parked.event, history, failure.error)

    def _postpone(
        self, cursor: psycopg.Cursor[Any], parked: ParkedEvent, failure: Failure, attempts: int
    ) -> None:
        transient = failure.kind is FailureKind.TRANSIENT
        strategy = TRANSIENT if transient else self._retry
        delay = strategy.delay(max(attempts, 1), self._random())
        self._parked.postpone(cursor, parked, attempts, describe(failure.error), delay)
        self._counters.failures += not transient
        self._counters.transient += transient
        log.error(
            "parked %r failed, attempt %d, trying again in %.1f s: %s",
            parked.event, attempts, delay, failure.error, extra=about(parked.event, attempts),
        )  # fmt: skip
