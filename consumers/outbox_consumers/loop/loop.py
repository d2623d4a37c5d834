"""The consumer's main loop: fetch records from Kafka, handle them and store their offsets.

Each batch is handled in one database transaction. Its offsets are stored after the transaction has
committed. If the batch fails, the events that may be the cause are tried alone, and the others in batches
again. An event that fails alone is retried later, is parked, becomes a dead letter, or stops the consumer
(see `failures`).

While a partition waits for a retry, its records are kept in memory, in order. The loop keeps
polling Kafka during the wait.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import takewhile
from typing import Final, TypeAlias

import psycopg
from confluent_kafka import Message

from outbox_consumers.errors import NotDelivered, Reject, Stopped
from outbox_consumers.event import Event, about
from outbox_consumers.failures.classification import Disposition, Failure, FailureKind, classify, disposition
from outbox_consumers.failures.dead_letter import NO_FAILURES, FailureHistory, describe
from outbox_consumers.failures.process_crashes import MAX_CRASHES, CrashedTooOften, ProcessCrashes
from outbox_consumers.failures.tracebacks import exc_info
from outbox_consumers.handlers.retry import TRANSIENT, RetryStrategy
from outbox_consumers.handlers.routes import Route
from outbox_consumers.loop.event_reader import EventReader
from outbox_consumers.loop.group_member import POLL_SECONDS, GroupMember, Partition, partition_of
from outbox_consumers.loop.transaction import TRANSACTION_SECONDS, Committed, EventTransaction
from outbox_consumers.loop.unpark import Unparker
from outbox_consumers.processes.counters import ConsumerCounters
from outbox_consumers.processes.health import ProcessState

log = logging.getLogger("outbox_consumers")

WORK_SECONDS: Final = 1.0  # after this time, the loop polls before it begins another transaction
UNPARK_SECONDS: Final = 1.0  # between two looks for parked events
SETBACKS_BEFORE_PARKING: Final = 3
_NO_EVENTS_FAULT: Final = (FailureKind.OUTAGE, FailureKind.TRANSIENT)

Late: TypeAlias = Callable[[], bool]  # returns true when this iteration must not start any more work
Retry: TypeAlias = tuple[float, FailureHistory]  # when to try an event again (monotonic clock), and its past


@dataclass(slots=True)
class HeldRecords:
    """The buffered records of one blocked partition, starting with the record that failed."""

    messages: list[Message]
    due: float  # monotonic clock
    history: FailureHistory = NO_FAILURES  # of the first record's event


class Backlog:
    """Records held in memory for a later attempt, grouped by partition.

    A failing event holds up only its own partition.
    """

    def __init__(self) -> None:
        self._held: dict[Partition, HeldRecords] = {}

    def __len__(self) -> int:
        return sum(len(held.messages) for held in self._held.values())

    def hold(self, messages: list[Message], due: float, history: FailureHistory = NO_FAILURES) -> None:
        """Append records to their partition's backlog.

        All records must be from the same partition.

        `due` and `history` are used only if the partition has no backlog yet. `due` is the time of the
        retry on the monotonic clock. `history` describes the failures of the first record.
        """
        partition = partition_of(messages[0])
        held = self._held.get(partition)
        if held is not None:
            held.messages.extend(messages)
        else:
            self._held[partition] = HeldRecords(list(messages), due, history)

    def hold_each(self, messages: Iterable[Message], due: float) -> None:
        """Append each record to its partition's backlog.

        `due` is the time of the retry, on the monotonic clock. It applies only to partitions that have no
        backlog yet.
        """
        for message in messages:
            self.hold([message], due)

    def hold_or_return(self, messages: list[Message]) -> list[Message]:
        if not self._held:
            return messages
        free = []
        for message in messages:
            held = self._held.get(partition_of(message))
            if held is None:
                free.append(message)
            else:
                held.messages.append(message)
        return free

    def drop(self, partitions: Iterable[Partition]) -> None:
        """Discard the records of partitions that were revoked: Kafka delivers them to the next owner."""
        for partition in partitions:
            self._held.pop(partition, None)

    def take(self, partition: Partition) -> HeldRecords:
        return self._held.pop(partition)

    def due(self, now: float) -> list[Partition]:
        ready = [(held.due, partition) for partition, held in self._held.items() if held.due <= now]
        return [partition for _, partition in sorted(ready)]

    def seconds_until_due(self, now: float, longest: float) -> float:
        return max(0.0, min([longest, *(held.due - now for held in self._held.values())]))

    def longer_than(self, limit: int) -> set[Partition]:
        return {p for p, held in self._held.items() if len(held.messages) > limit}


class Outage:
    """The current outage of the database, from the first failed attempt to the first success.

    No events are handled during an outage.
    """

    def __init__(self, counters: ConsumerCounters) -> None:
        self._counters = counters
        self._attempts = 0
        self.retry_at = 0.0  # monotonic

    def __bool__(self) -> bool:
        return self._attempts > 0

    def waiting(self) -> bool:
        return time.monotonic() < self.retry_at

    def note_failure(self, error: Exception) -> float:
        """Count a failed attempt and return when the next one is due (monotonic clock)."""
        self._counters.transient += 1
        self._attempts += 1
        delay = TRANSIENT.delay(self._attempts, random.random())
        self.retry_at = time.monotonic() + delay
        log.warning("no database connection, trying again in %.1f s: %s", delay, " ".join(str(error).split()))
        return self.retry_at

    def end(self) -> None:
        self._attempts = 0


@dataclass(frozen=True, slots=True)
class LoopSettings:
    """The batch size, the most seconds of work between polls (`budget`), and the retry strategy."""

    batch_size: int
    budget: float
    retry: RetryStrategy


def next_size(size: int, committed: Committed, settings: LoopSettings) -> int:
    """Return how many records the next transaction should take, so that it handles all that it claims."""
    if committed.seconds > settings.budget:
        return max(1, (committed.cut or size) // 2)
    if committed.cut is not None or committed.stateful:
        return committed.cut or size
    growth = size if committed.seconds < TRANSACTION_SECONDS / 2 else size // 8 + 1
    return min(settings.batch_size, size + growth)


@dataclass(frozen=True, slots=True)
class Lane:
    """What one thread handles events with."""

    transaction: EventTransaction
    unparker: Unparker


@dataclass(frozen=True, slots=True)
class LoopParts:
    """What a loop works with."""

    source: GroupMember
    reader: EventReader
    lane: Lane  # of the loop's own thread
    crashes: ProcessCrashes
    settings: LoopSettings
    state: ProcessState


class Loop:
    """One run of a consumer, from joining the group to leaving it. Used by one thread."""

    _BLOCKED = "its partition is blocked"  # by an event that waits for its retry

    def __init__(self, parts: LoopParts) -> None:
        self._source = parts.source
        self._session = parts.lane.transaction.session
        self._reader = parts.reader
        self._transaction = parts.lane.transaction
        self._unparker = parts.lane.unparker
        self._crashes = parts.crashes
        self._settings = parts.settings
        self._counters = parts.lane.transaction.counters
        self._state = parts.state
        self._backlog = Backlog()
        self._outage = Outage(self._counters)
        self._size = parts.settings.batch_size  # records in a transaction
        self._suspects: set[tuple[Partition, int | None]] = set()  # records to be tried alone
        self._unpark_at = 0.0
        self._more_parked = False  # parked events that are due already
        self._stopping: Callable[[], bool] = lambda: False

    def run(self, stopping: Callable[[], bool]) -> None:
        """Handle records until `stopping` returns true.

        The transaction in progress is finished first. Records in the backlog are dropped, and Kafka
        redelivers them.
        """
        self._stopping = stopping
        try:
            self._prepare(stopping)
            while not stopping():
                self._run_once()
        finally:
            self._state.polled_at = 0.0
            self._session.rollback()
            self._leave()
            self._source.close()

    def _prepare(self, stopping: Callable[[], bool]) -> None:
        """Check whether any process of this consumer crashed.

        If the database is unreachable, this is retried until it succeeds or `stopping` returns True.
        """
        while not stopping():
            try:
                self._crashes.find_crashed(self._session.connection())
                return
            except Exception as error:
                if self._classified(error).kind is not FailureKind.OUTAGE:
                    raise
                time.sleep(max(0.0, self._outage.note_failure(error) - time.monotonic()))

    def _leave(self) -> None:
        if self._session.usable():
            with suppress(psycopg.Error):
                self._crashes.leave(self._session.connection())

    def _run_once(self) -> None:
        now = time.monotonic()
        busy = self._more_parked and not self._outage.waiting()
        wait = 0.0 if busy else self._backlog.seconds_until_due(now, POLL_SECONDS)
        self._apply(self._fetch(self._size, wait), self._deadline())
        self._retry(self._deadline())
        self._handle_parked()
        self._source.pause(self._backlog.longer_than(self._settings.batch_size))
        self._state.held = len(self._backlog)
        self._state.database = not self._outage

    def _fetch(self, limit: int, wait: float) -> list[Message]:
        messages = self._source.fetch(limit, wait)
        self._state.polled_at = time.monotonic()
        if changed := self._source.changed_partitions():
            self._drop(changed)
        return messages

    def _drop(self, partitions: Collection[Partition]) -> None:
        self._transaction.expect_duplicates()
        self._backlog.drop(partitions)
        self._suspects = {place for place in self._suspects if place[0] not in partitions}

    def _deadline(self) -> Late:
        end = time.monotonic() + min(WORK_SECONDS, self._settings.budget)
        return lambda: time.monotonic() > end or self._stopping()

    def _apply(self, messages: list[Message], late: Late) -> None:
        while messages := self._backlog.hold_or_return(messages):
            if self._outage.waiting() or late():
                self._backlog.hold_each(messages, max(self._outage.retry_at, time.monotonic()))
                return
            batch = messages[: self._size]
            if self._suspects:
                batch = list(takewhile(lambda message: _place(message) not in self._suspects, batch))
            messages = messages[self._attempt(batch or messages[:1], isolated=not batch) :]

    def _attempt(
        self, messages: list[Message], history: FailureHistory = NO_FAILURES, *, isolated: bool
    ) -> int:
        """Process records in one transaction and store the offsets of those that are done.

        Returns the number of records that are done or wait in the backlog. `isolated` means that there is
        one record, which has failed or is suspected of it. Raises Stopped if the consumer must stop because
        of its failure policy or its limit on dead letters.
        """
        self._suspects.discard(_place(messages[0]))
        self._counters.singles += isolated
        batch, committed = self._reader.read(messages), None
        try:
            if batch.events and len(messages) == 1:
                committed = self._commit_one(batch.events[0], history)
            elif batch.events:
                committed = self._commit_batch(batch.events)
        except Exception as error:
            failure = classify(error, connected=self._session.usable(), of_attempt=True)
            if len(messages) > 1:
                self._note_failure(failure, len(messages))
                return 0
            if retry := self._resolve(batch.events[0], failure, history):
                self._backlog.hold(messages, *retry)
                return 1
        if batch.events:
            self._outage.end()
        if committed is not None and not isolated:
            self._size = next_size(self._size, committed, self._settings)
            batch = batch if committed.cut is None else batch.before(committed.cut)
        self._reader.count_skipped(batch)
        self._source.store({(one.topic(), one.partition()): one for one in batch.records}.values())
        return len(batch.records)

    def _commit_batch(self, events: Sequence[Event]) -> Committed:
        self._transaction.suspects = events
        if self._crashes.suspects and self._crashes.not_handled(self._session.connection(), events):
            raise CrashedTooOften("a process crashed")
        return self._transaction.apply(events, self._stopping)

    def _commit_one(self, event: Event, history: FailureHistory) -> Committed | None:
        """Handle one event. Returns None if it became a dead letter.

        If it is suspected of crashing the process, the attempt is recorded beforehand. After MAX_CRASHES
        crashes, the event becomes a dead letter instead.
        """
        event._attempt = history.attempts + 1
        counted = self._crashes.suspects > 0
        crashes = self._crashes.count_attempt(self._session.connection(), event) - 1 if counted else 0
        try:
            if crashes < MAX_CRASHES:
                return self._transaction.apply([event])
            self._give_up(event, history, crashes)
        except Reject as reason:
            self._reject(event, history, reason)
        finally:
            # Whatever was raised, the process has not crashed. If the connection was lost,
            # `ProcessCrashes.join` deletes the attempt count after reconnecting.
            if counted and self._session.usable():
                self._crashes.clear_attempts(self._session.connection(), [event])
        return None

    def _give_up(self, event: Event, history: FailureHistory, crashes: int) -> None:
        problem = CrashedTooOften(f"the process crashed {crashes} times while it handled this event")
        self._transaction.add_dead_letter(event, FailureHistory(crashes, 0, history.since), problem)

    def _reject(self, event: Event, history: FailureHistory, reason: Reject) -> None:
        self._counters.rejected += 1
        self._transaction.add_dead_letter(event, replace(history, attempts=event.attempt), reason)

    def _note_failure(self, failure: Failure, size: int) -> None:
        self._size = max(1, min(self._size, size) // 2)
        if failure.kind is FailureKind.OUTAGE:
            self._note_outage(failure.error)
            return
        self._transaction.expect_duplicates()
        self._counters.transient += failure.kind is FailureKind.TRANSIENT
        suspects = self._transaction.suspects
        self._suspects.update(_place(event.message) for event in suspects)
        log.info("a batch failed, trying %d of its events alone: %s", len(suspects), describe(failure.error))

    def _resolve(self, event: Event, failure: Failure, history: FailureHistory) -> Retry | None:
        """Count an event's failure and apply the failure policy.

        Returns None if the event was parked or became a dead letter. Otherwise the caller must keep it in
        memory for the retry. Raises Stopped if the consumer must stop.
        """
        since = history.since or datetime.now(UTC)
        if failure.kind is FailureKind.OUTAGE:
            self._note_outage(failure.error)
            return self._outage.retry_at, history
        if failure.kind is FailureKind.TRANSIENT:
            self._counters.transient += 1
            history = FailureHistory(history.attempts, history.setbacks + 1, since)
            delay = TRANSIENT.delay(history.setbacks, random.random())
        else:
            self._counters.failures += 1
            history = FailureHistory(history.attempts + 1, history.setbacks, since)
            delay = self._settings.retry.delay(history.attempts, random.random())
        error = failure.error
        try:
            if self._move(event, failure, history, delay):
                return None
        except Exception as problem:
            error = self._classified(problem).error
        self._log_retry(event, error, history, delay)
        return time.monotonic() + delay, history

    def _move(self, event: Event, failure: Failure, history: FailureHistory, delay: float) -> bool:
        """Apply the failure policy to a failed event, and return whether the event was moved to a table.

        The policy chooses one of four outcomes:

        - Park the event, to be retried after `delay` seconds. Returns True.
        - Store the event as a dead letter. Returns True.
        - Retry the event while its partition waits. Returns False; the caller must schedule the retry.
        - Stop the consumer. Raises Stopped.
        """
        route: Route = event._route
        exhausted = route.gives_up(history.attempts, self._settings.retry)
        if failure.kind is FailureKind.TRANSIENT:
            exhausted = history.setbacks >= SETBACKS_BEFORE_PARKING
        match disposition(failure.kind, route.on_failure, exhausted=exhausted):
            case Disposition.RETRY:
                return False
            case Disposition.PARKED:
                self._transaction.park(event, history, failure.error, delay)
            case Disposition.DEAD_LETTER:
                self._transaction.add_dead_letter(event, history, failure.error)
            case Disposition.STOP:
                raise Stopped(
                    f"{event!r} failed {history.attempts} times: {_describe(failure.error, event)}",
                    remedy="fix the cause and start again: the consumer continues with this event",
                ) from failure.error
        return True

    def _log_retry(self, event: Event, error: Exception, history: FailureHistory, delay: float) -> None:
        attempt = history.attempts + history.setbacks
        log.error(
            "%r failed, attempt %d, trying again in %.1f s; %s: %s",
            event, attempt, delay, self._BLOCKED, _describe(error, event), extra=about(event, attempt),
            exc_info=exc_info(error),
        )  # fmt: skip

    def _classified(self, error: Exception) -> Failure:
        return classify(error, connected=self._session.usable())

    def _handle_parked(self) -> None:
        """Handle the parked events that are due, for up to WORK_SECONDS.

        The time limit lets the loop return to fetching records from Kafka.
        """
        now = time.monotonic
        if now() < self._unpark_at or self._outage.waiting():
            return
        late, more = self._deadline(), True
        try:
            while more and not late():
                more = self._unparker.handle_next()
            self._outage.end()
        except Exception as error:
            more = False
            self._note_setback(error, connected=self._session.usable())
        self._more_parked = more
        self._unpark_at = now() if more else now() + UNPARK_SECONDS
        self._state.lag = self._source.lag()

    def _retry(self, late: Late) -> None:
        for partition in self._backlog.due(time.monotonic()):
            if late():
                return
            held = self._backlog.take(partition)
            if self._outage.waiting():
                self._backlog.hold(held.messages, self._outage.retry_at, held.history)
            elif held.history.attempts or held.history.setbacks:
                self._attempt(held.messages[:1], held.history, isolated=True)
                self._apply(held.messages[1:], late)
            else:
                self._apply(held.messages, late)

    def _note_setback(self, error: Exception, *, connected: bool) -> None:
        """Wait after an error that is no event's fault. Raises it if waiting cannot help."""
        if isinstance(error, NotDelivered):
            log.warning("parked events are delayed: %s", error)
        elif classify(error, connected=connected).kind in _NO_EVENTS_FAULT:
            self._note_outage(error)
        else:
            raise error

    def _note_outage(self, error: Exception) -> None:
        self._transaction.expect_duplicates()
        if not self._outage.waiting():  # concurrent attempts fail together
            self._outage.note_failure(error)


def _place(message: Message) -> tuple[Partition, int | None]:
    return partition_of(message), message.offset()


def _describe(error: Exception, event: Event) -> str:
    hint = " (the event is a tombstone: its payload is NULL)" if event.payload is None else ""
    return describe(error) + hint
