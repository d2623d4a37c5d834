"""Process events one at a time and apply the failure policy to each event that fails (see `failures`)."""

from __future__ import annotations

import logging
from datetime import UTC, datetime
from typing import Final

from confluent_kafka import Message

from outbox_consumers.errors import Reject, Stopped
from outbox_consumers.event import Event, about
from outbox_consumers.failures.classification import Failure, FailureKind, classify, unless_fatal
from outbox_consumers.failures.dead_letter import FailureHistory, describe
from outbox_consumers.failures.destination import Destination, destination
from outbox_consumers.failures.process_crashes import MAX_CRASHES, CrashedTooOften, ProcessCrashes
from outbox_consumers.handlers.retry import TRANSIENT, RetryStrategy
from outbox_consumers.handlers.routes import Route
from outbox_consumers.handlers.session import ConsumerSession
from outbox_consumers.loop.backlog import Backlog
from outbox_consumers.loop.event_reader import EventReader
from outbox_consumers.loop.outage import Clock, Outage
from outbox_consumers.loop.transaction import Committed, EventTransaction
from outbox_consumers.processes.counters import ConsumerCounters

log = logging.getLogger("outbox_consumers")

SETBACKS_BEFORE_PARKING: Final = 3


class OneByOne:
    """Processes Kafka records one at a time instead of in batches.

    The consumer does this to retry an event, and to find out which event made a batch fail.
    """

    def __init__(
        self,
        session: ConsumerSession,
        reader: EventReader,
        transaction: EventTransaction,
        crashes: ProcessCrashes,
        backlog: Backlog,
        outage: Outage,
        strategy: RetryStrategy,
        counters: ConsumerCounters,
        clock: Clock,
    ) -> None:
        self._session = session
        self._reader = reader
        self._transaction = transaction
        self._crashes = crashes
        self._backlog = backlog
        self._outage = outage
        self._strategy = strategy
        self._counters = counters
        self._clock = clock
        self.committed: Committed | None = None  # the last record's transaction, if it succeeded

    def apply(self, message: Message, history: FailureHistory) -> bool:
        """Process one Kafka record, and return whether the consumer may advance its offset past it.

        Returns False if the record failed and is waiting to be retried.

        Raises InboxUnusable if the inbox cannot be used. Raises Stopped if the consumer must stop because
        of its failure policy or its limit on dead letters.
        """
        self.committed = None
        batch = self._reader.read([message])
        for event in batch.events:
            event._attempt = history.attempts + 1
            failure = self._try(event, history)
            if failure is not None and not self._resolve(event, failure, history):
                return False
        self._reader.count_skipped(batch)
        self._outage.end()
        return True

    def _try(self, event: Event, history: FailureHistory) -> Failure | None:
        try:
            if self._crashes.suspects:
                self._try_counted(event, history)
            else:
                self._handle(event, history)
        except Exception as error:
            return self._classified(error)
        return None

    def _handle(self, event: Event, history: FailureHistory) -> None:
        try:
            self.committed = self._transaction.apply([event])
        except Reject as reason:
            self._counters.rejected += 1
            history = FailureHistory(history.attempts + 1, history.setbacks, history.since)
            self._transaction.add_dead_letter(event, history, reason)

    def _try_counted(self, event: Event, history: FailureHistory) -> None:
        """Process an event suspected of crashing the process, recording the attempt beforehand.

        After MAX_CRASHES crashes, the event becomes a dead letter instead.
        """
        crashes = self._crashes.count_attempt(self._session.connection(), event) - 1
        try:
            if crashes >= MAX_CRASHES:
                problem = CrashedTooOften(f"the process crashed {crashes} times while it handled this event")
                self._transaction.add_dead_letter(event, FailureHistory(crashes, 0, history.since), problem)
            else:
                self._handle(event, history)
        finally:
            # Whatever was raised, the process has not crashed. If the connection was lost,
            # `ProcessCrashes.join` deletes the attempt count after reconnecting.
            if self._session.usable():
                self._crashes.clear_attempts(self._session.connection(), [event])

    def _classified(self, error: Exception) -> Failure:
        return unless_fatal(classify(error, connected=self._session.usable()))

    def _resolve(self, event: Event, failure: Failure, history: FailureHistory) -> bool:
        """Count an event's failure and apply the failure policy.

        Returns True if the event was parked or became a dead letter. Returns False if it is kept in memory
        for a retry. Raises Stopped if the consumer must stop.
        """
        since = history.since or datetime.now(UTC)
        if failure.kind is FailureKind.OUTAGE:
            self._transaction.expect_duplicates()
            self._backlog.hold([event.message], self._outage.note_failure(failure.error), history)
            return False
        if failure.kind is FailureKind.TRANSIENT:
            self._counters.transient += 1
            history = FailureHistory(history.attempts, history.setbacks + 1, since)
            delay = TRANSIENT.delay(history.setbacks, self._clock.random())
        else:
            self._counters.failures += 1
            history = FailureHistory(history.attempts + 1, history.setbacks, since)
            delay = self._strategy.delay(history.attempts, self._clock.random())
        error = failure.error
        try:
            if self._move(event, failure, history, delay):
                return True
        except Exception as problem:
            error = self._classified(problem).error
        self._hold(event, error, history, delay)
        return False

    def _move(self, event: Event, failure: Failure, history: FailureHistory, delay: float) -> bool:
        """Apply the failure policy to a failed event, and return whether the event was moved to a table.

        The policy chooses one of four outcomes:

        - Park the event: store it in a table, to be retried after `delay` seconds. Returns True.
        - Store the event as a dead letter. Returns True.
        - Retry the event while its partition waits. Returns False; the caller must schedule the retry.
        - Stop the consumer. Raises Stopped.
        """
        route: Route = event._route
        exhausted = route.gives_up(history.attempts, self._strategy)
        if failure.kind is FailureKind.TRANSIENT:
            exhausted = history.setbacks >= SETBACKS_BEFORE_PARKING
        match destination(failure.kind, route.on_failure, exhausted=exhausted):
            case Destination.RETRY:
                return False
            case Destination.PARKED:
                self._transaction.park(event, history, failure.error, delay)
            case Destination.DEAD_LETTER:
                self._transaction.add_dead_letter(event, history, failure.error)
            case Destination.STOP:
                raise Stopped(
                    f"{event!r} failed {history.attempts} times: {_describe(failure.error, event)}",
                    remedy="fix the cause and start again: the consumer continues with this event",
                ) from failure.error
        return True

    def _hold(self, event: Event, error: Exception, history: FailureHistory, delay: float) -> None:
        first = history.attempts == 1 and not history.setbacks
        attempt = history.attempts + history.setbacks
        log.error(
            "%r failed, attempt %d, trying again in %.1f s; its partition is blocked: %s",
            event, attempt, delay, _describe(error, event), extra=about(event, attempt),
            exc_info=_without_own_frames(error) if first else None,
        )  # fmt: skip
        self._backlog.hold([event.message], self._clock.now() + delay, history)


def _without_own_frames(error: Exception) -> Exception:
    """Remove this package's frames from the traceback, so that it begins in the handler."""
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_globals.get("__name__", "").startswith("outbox_consumers."):
        trace = trace.tb_next
    return error.with_traceback(trace) if trace is not None else error


def _describe(error: Exception, event: Event) -> str:
    hint = " (the event is a tombstone: its payload is NULL)" if event.payload is None else ""
    return describe(error) + hint
