"""Retry parked events when they are due. Each aggregate's oldest event goes first."""

from __future__ import annotations

import logging
import math
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import takewhile
from typing import Final

from outbox_connectors.shared.postgres.drivers import run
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
from outbox_consumers.failures.parked import ParkedEvent, is_superseded
from outbox_consumers.failures.process_crashes import crashed_too_often
from outbox_consumers.failures.tracebacks import exc_info
from outbox_consumers.handlers.attempt import Attempts
from outbox_consumers.handlers.executor import Call
from outbox_consumers.handlers.retry import RetryStrategy, unwrapped
from outbox_consumers.handlers.routes import NO_HANDLER, Route, Routes
from outbox_consumers.handlers.transaction import HandlerTransaction
from outbox_consumers.loop.inbox_tables import InboxTables
from outbox_consumers.processes.counters import ParkedCount

log = logging.getLogger("outbox_consumers")

MAX_LEASED: Final = 100
QUICK_LEASE_SECONDS: Final = 0.5  # if a lease is worked off within this time, the next one is twice as large
SORT_SECONDS: Final = 0.2  # while events are ready: between two searches for new and due ones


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


@dataclass(slots=True)
class ParkedWork:
    """The parked events of one call. They have different keys, and each gets its own transaction."""

    events: list[TakenEvent]
    committed_attempts: int = 0


class Unparker:
    """Retries parked events. An event is leased while it is handled, so that only one process handles it.

    Several events are leased at once while their handlers are quick. A crash counts against all of them, but
    they are then leased one at a time, so that further crashes count only against their cause.
    """

    def __init__(self, tables: InboxTables, attempts: Attempts, routes: Routes, retry: RetryStrategy) -> None:
        self._tables = tables
        self._bookkeeping = tables.bookkeeping
        self._parked = tables.parked
        self._attempts = attempts
        self._routes = routes
        self._retry = retry
        self.count = ParkedCount()  # of all processes; the dispatcher keeps it current
        self.taken: list[TakenEvent] = []  # and not yet concluded; another thread may copy it
        self._unstarted: list[TakenEvent] = []  # those of them that belong to no call
        self._to_give_back: list[ParkedEvent] = []  # taken, without a result; must not count as crashes
        self._sorted_at = self._leased_at = -math.inf
        self._last_lease_size = 0

    def take(self, free_calls: int) -> ParkedWork | None:
        """Return the next due events for one of `free_calls` calls. Call `handle` for each, then `conclude`.

        The leases and the attempt counts are committed first, so the attempts count as crashes if `conclude`
        is never called. Events that must not be attempted are removed (see `_prepare_or_remove`).
        """
        self._give_back()
        while not self._unstarted:
            if any(taken.parked.crashes for taken in self.taken) or not (leased := self._lease()):
                return None
            self._prepare(leased)

        share = self._unstarted[: math.ceil(len(self._unstarted) / free_calls)]
        events = list(takewhile(lambda one: one.route.asynchronous == share[0].route.asynchronous, share))
        del self._unstarted[: len(events)]
        return ParkedWork(events)

    def release_unstarted(self) -> None:
        """Give back the events that were leased in advance, and commit."""
        self._to_give_back += [taken.parked for taken in self._unstarted]
        self._forget(self._unstarted)
        self._unstarted = []
        self._give_back()

    def _lease(self) -> list[ParkedEvent]:
        now = time.monotonic()
        were_quick = now - self._leased_at < QUICK_LEASE_SECONDS
        limit = min(MAX_LEASED, 2 * self._last_lease_size if were_quick else 0) or 1

        leased = []
        is_sorted = now - self._sorted_at < SORT_SECONDS
        if is_sorted:
            leased = self._parked.take(self._bookkeeping.connection(), limit)  # in autocommit mode
        if not (is_sorted and (leased or self.taken)):
            with self._bookkeeping.transaction() as transaction:
                self._parked.sort(transaction.cursor.connection)
                leased = self._parked.take(transaction.cursor.connection, limit)
            self._sorted_at = time.monotonic()

        if leased:
            self._leased_at, self._last_lease_size = time.monotonic(), len(leased)
        return leased

    def _prepare(self, leased: Sequence[ParkedEvent]) -> None:
        for index, parked in enumerate(leased):
            try:
                if taken := self._prepare_or_remove(parked):
                    self.taken.append(taken)
                    self._unstarted.append(taken)
            except Exception:
                self._to_give_back += leased[index:]
                raise

    def _forget(self, events: Sequence[TakenEvent]) -> None:
        positions = {taken.parked.position for taken in events}
        self.taken = [taken for taken in self.taken if taken.parked.position not in positions]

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

        The row is deleted in the handler's transaction. That fails if the event was meanwhile discarded,
        taken by another process, or overtaken by an older event with the same key (see `is_superseded`).
        """

        async def remove(transaction: HandlerTransaction) -> None:
            transaction.send_with_commit(self._parked.remove_statement(taken.parked))
            if taken.has_new_id:
                transaction.send_with_commit(self._tables.inbox.claim_one_statement(taken.event))

        await self._attempts.make(call, taken.route, [taken.event], remove)
        self._tables.counters.unparked += 1
        self._tables.note_handled([taken.event])

    def conclude(self, work: ParkedWork, error: BaseException | None) -> None:
        """Postpone the event whose attempt has failed, or make it a dead letter, and commit.

        If it was cancelled or superseded, or in an outage, the event is released instead, and the attempt
        does not count. Outages and errors that must stop the consumer are re-raised. The events that got no
        attempt stay leased for another call.
        """
        attempted = work.committed_attempts + (error is not None)
        self._forget(work.events[:attempted])
        self._unstarted[:0] = work.events[attempted:]
        if error is None or work.committed_attempts == len(work.events):
            return

        taken = work.events[work.committed_attempts]
        self._to_give_back.append(taken.parked)
        try:
            if isinstance(error, Exception) and not is_superseded(unwrapped(error)):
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
