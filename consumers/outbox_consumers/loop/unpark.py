"""Retry parked events when they are due. Each aggregate's oldest event goes first."""

from __future__ import annotations

import logging
import random
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from outbox_connectors.shared.clients.drivers import run, run_async
from outbox_consumers.errors import IncompatiblePayload, Reject
from outbox_consumers.event import Event, log_fields
from outbox_consumers.failures.classification import (
    Disposition,
    FailureKind,
    FailurePolicy,
    classify_attempt_or_raise,
    decide,
    recheck_seconds,
)
from outbox_consumers.failures.dead_letter import FailureHistory, describe
from outbox_consumers.failures.parked import ParkedEvent
from outbox_consumers.failures.process_crashes import crashed_too_often
from outbox_consumers.failures.tracebacks import exc_info
from outbox_consumers.handlers.attempt import Attempts, Superseded
from outbox_consumers.handlers.executor import Call
from outbox_consumers.handlers.retry import RetryStrategy
from outbox_consumers.handlers.routes import NO_HANDLER, Route, Routes
from outbox_consumers.handlers.transaction import HandlerTransaction
from outbox_consumers.loop.inbox_tables import InboxTables
from outbox_consumers.processes.health import ParkedCount

log = logging.getLogger("outbox_consumers")


@dataclass(frozen=True, slots=True)
class TakenEvent:
    """A parked event with its handler. `event` differs from `parked.event` if it was decoded again."""

    parked: ParkedEvent
    event: Event
    route: Route

    @property
    def has_new_id(self) -> bool:
        """Whether decoding the record again produced a different id, which still has to be claimed."""
        return self.event._packed_id != self.parked.event._packed_id


class Unparker:
    """Retries parked events. An event is leased while it is handled, so that only one process handles it."""

    def __init__(self, tables: InboxTables, attempts: Attempts, routes: Routes, retry: RetryStrategy) -> None:
        self._tables = tables
        self._bookkeeping = tables.bookkeeping
        self._parked = tables.parked
        self._attempts = attempts
        self._routes = routes
        self._retry = retry
        self.count = ParkedCount()  # of all processes; the dispatcher keeps it current
        self.taken: list[TakenEvent] = []  # and not yet concluded; another thread may copy it
        self._to_give_back: list[ParkedEvent] = []  # taken, without a result; must not count as crashes

    def take(self) -> TakenEvent | None:
        """Return the next parked event that is due, if any. Pass it to `handle`, and then to `conclude`.

        The lease and the attempt count are committed first, so the attempt counts as a crash if `conclude` is
        never called. Events that must not be attempted are removed (see `_prepare_or_remove`).
        """
        self._give_back()
        while True:
            with self._bookkeeping.transaction() as transaction:
                parked = self._parked.take(transaction.cursor.connection)
            if parked is None:
                return None

            try:
                if taken := self._prepare_or_remove(parked):
                    self.taken.append(taken)
                    return taken
            except Exception:
                self._to_give_back.append(parked)
                raise

    def _prepare_or_remove(self, parked: ParkedEvent) -> TakenEvent | None:
        """Return the event with its handler, or None after removing a duplicate or a crashing event."""
        if problem := crashed_too_often(parked.crashes):
            attempts = parked.history.attempts + parked.crashes
            self._add_dead_letter(parked, replace(parked.history, attempts=attempts), problem)
            return None

        taken = self._find_route(parked)
        if not taken.has_new_id or not self._tables.is_any_claimed([taken.event]):
            return taken

        with self._bookkeeping.transaction() as transaction:  # decoded again, it is a duplicate
            run(transaction, self._parked.remove_steps(parked))
        self._tables.counters.unparked += 1
        self._tables.counters.duplicates += 1
        return None

    async def handle(self, taken: TakenEvent, call: Call) -> None:
        """Call the handler of a parked event. On success, delete the event's row and commit.

        The row is deleted in the handler's transaction. Raises Superseded, after a rollback, if the event was
        meanwhile discarded, taken by another process, or overtaken by an older event with the same key.
        """

        async def remove(transaction: HandlerTransaction) -> None:
            if not await run_async(transaction, self._parked.remove_steps(taken.parked)):
                raise Superseded
            if taken.has_new_id:
                transaction.send_with_commit(self._tables.inbox.claim_one_statement(taken.event))

        await self._attempts.make(call, taken.route, [taken.event], remove)
        self._tables.counters.unparked += 1
        self._tables.note_handled([taken.event])

    def conclude(self, taken: TakenEvent, error: BaseException | None) -> None:
        """Postpone an event whose attempt has failed, or make it a dead letter, and commit.

        After a cancellation, Superseded or an outage, the event is released instead, and the attempt does not
        count. Outages and errors that must stop the consumer are re-raised.
        """
        self.taken = [other for other in self.taken if other is not taken]
        if error is None:
            return

        self._to_give_back.append(taken.parked)
        try:
            if isinstance(error, Exception) and not isinstance(error, Superseded):
                self._apply_policy(taken, error)
                self._to_give_back.remove(taken.parked)
        finally:
            self._give_back()

    def _find_route(self, parked: ParkedEvent) -> TakenEvent:
        """Find the event's handler. If that fails, use a substitute handler that raises the error.

        If the error is Reject, the event becomes a dead letter. An event of an unknown type waits for its
        handler if such events are deferred. A record without a type is decoded again, which may wait for a
        schema registry.
        """
        try:
            event = self._parked.ensure_identified(parked.event)
            if event.raw_type is None:
                raise Reject("the record has no readable event type")
            if (route := self._routes.find(event.raw_type)) is None:
                is_deferred = self._routes.defers_unknown and event.raw_type not in self._routes.ignored
                raise IncompatiblePayload(NO_HANDLER) if is_deferred else Reject(f"{NO_HANDLER} any more")
        except Exception as error:
            return TakenEvent(parked, parked.event, _raising(error))
        return TakenEvent(parked, event, route)

    def _apply_policy(self, taken: TakenEvent, error: Exception) -> None:
        parked = taken.parked
        failure = classify_attempt_or_raise(error)
        if failure.kind is FailureKind.OUTAGE:
            raise error

        policy = FailurePolicy.of_parked_event(taken.route.on_failure, self._retry)
        decision = decide(failure.kind, parked.history, policy, datetime.now(UTC), random.random())
        attempts = decision.history.attempts
        if decision.disposition is Disposition.DEAD_LETTER:
            self._add_dead_letter(parked, decision.history, error)
            return

        is_incompatible = failure.kind is FailureKind.INCOMPATIBLE
        delay = recheck_seconds(self.count.incompatible or 0) if is_incompatible else decision.delay
        with self._bookkeeping.transaction() as transaction:
            self._parked.postpone(transaction, parked, attempts, error, delay)
        if is_incompatible and parked.was_incompatible:
            return

        self._tables.count_failure(failure)
        if is_incompatible:
            self._tables.note_incompatible(parked.event, error)
        else:
            log.error(
                "parked %r failed, attempt %d, trying again in %.1f s: %s",
                parked.event, attempts, delay, describe(error),
                exc_info=exc_info(error), extra=log_fields(parked.event, attempts),
            )  # fmt: skip

    def _add_dead_letter(self, parked: ParkedEvent, history: FailureHistory, error: Exception) -> None:
        """Turn a leased event into a dead letter, and commit. If its row cannot be deleted, release it.

        The commit waits for the copy to reach the dead letter topic, if there is one. Raises NotDelivered if
        the copy fails, and TooManyDeadLetters if the dead letter limit is exceeded.
        """
        with self._bookkeeping.transaction() as transaction:
            if not run(transaction, self._parked.remove_steps(parked)):
                self._parked.give_back(transaction, parked)
                return
            self._tables.dead_letters.add(transaction.cursor, parked.event, history, error, parked.letter)
        self._tables.dead_letters.note_added(parked.event, history, error)

    def _give_back(self) -> None:
        """Release the events whose attempts were interrupted, so that the attempts do not count as crashes.

        After a database error, the error is raised and the remaining events are left for the next call.
        """
        while self._to_give_back:
            with self._bookkeeping.transaction() as transaction:
                self._parked.give_back(transaction, self._to_give_back[-1])
            self._to_give_back.pop()


def _raising(error: Exception) -> Route:

    def fail(conn: object, event: Event) -> None:
        raise error

    return Route("", fail, on_failure="park")
