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
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import Final, TypeAlias

import psycopg
from confluent_kafka import Message

from outbox_consumers.errors import NotDelivered
from outbox_consumers.failures.classification import Failure, FailureKind, classify, unless_fatal
from outbox_consumers.failures.dead_letter import NO_FAILURES, FailureHistory, describe
from outbox_consumers.failures.process_crashes import CrashedTooOften, ProcessCrashes
from outbox_consumers.handlers.retry import RetryStrategy
from outbox_consumers.handlers.session import ConsumerSession
from outbox_consumers.loop.backlog import Backlog
from outbox_consumers.loop.event_reader import EventReader
from outbox_consumers.loop.group_member import POLL_SECONDS, GroupMember, Partition, partition_of
from outbox_consumers.loop.one_by_one import OneByOne
from outbox_consumers.loop.outage import Clock, Outage
from outbox_consumers.loop.transaction import TRANSACTION_SECONDS, Committed, EventTransaction
from outbox_consumers.loop.unpark import Unparker
from outbox_consumers.processes.counters import ConsumerCounters
from outbox_consumers.processes.health import ProcessState

log = logging.getLogger("outbox_consumers")

WORK_SECONDS: Final = 1.0  # after this time, the loop polls before it begins another transaction
UNPARK_SECONDS: Final = 1.0
_NO_EVENTS_FAULT: Final = (FailureKind.OUTAGE, FailureKind.TRANSIENT)

Late: TypeAlias = Callable[[], bool]  # returns true when this iteration must not start any more work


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


class Loop:
    """One run of a consumer, from joining the group to leaving it. Used by one thread."""

    def __init__(
        self,
        source: GroupMember,
        session: ConsumerSession,
        reader: EventReader,
        transaction: EventTransaction,
        unparker: Unparker,
        crashes: ProcessCrashes,
        settings: LoopSettings,
        counters: ConsumerCounters,
        state: ProcessState,
        clock: Clock,
    ) -> None:
        self._source = source
        self._session = session
        self._reader = reader
        self._transaction = transaction
        self._unparker = unparker
        self._crashes = crashes
        self._settings = settings
        self._counters = counters
        self._state = state
        self._clock = clock
        self._backlog = Backlog()
        self._outage = Outage(counters, clock)
        self._one_by_one = OneByOne(
            session,
            reader,
            transaction,
            crashes,
            self._backlog,
            self._outage,
            settings.retry,
            counters,
            clock,
        )
        self._size = settings.batch_size  # records in a transaction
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
                self.run_once()
        finally:
            self._state.polled_at = 0.0
            self._session.rollback()
            self._leave()
            self._source.close()
            self._session.close()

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
                self._clock.sleep(max(0.0, self._outage.note_failure(error) - self._clock.now()))

    def _leave(self) -> None:
        if self._session.usable():
            with suppress(psycopg.Error):
                self._crashes.leave(self._session.connection())

    def run_once(self, longest_wait: float = POLL_SECONDS) -> None:
        """Fetch and process one batch, then retry any backlogged or parked events that are due."""
        now = self._clock.now()
        busy = self._more_parked and not self._outage.waiting()
        wait = 0.0 if busy else self._backlog.seconds_until_due(now, longest_wait)
        messages = self._source.fetch(self._size, wait)
        self._state.polled_at = self._clock.now()
        changed = self._source.changed_partitions()
        if changed:
            self._transaction.expect_duplicates()
            self._backlog.drop(changed)
            self._suspects = {place for place in self._suspects if place[0] not in changed}
        self._apply(messages, self._late_after(WORK_SECONDS))
        self._retry(self._late_after(WORK_SECONDS))
        self._handle_parked()
        self._source.pause(self._backlog.longer_than(self._settings.batch_size))
        self._state.held = len(self._backlog)
        self._state.database = not self._outage

    def _late_after(self, seconds: float) -> Late:
        """Return a predicate that becomes true after `seconds`, or when the consumer is asked to stop."""
        now, end, stopping = (
            self._clock.now,
            self._clock.now() + min(seconds, self._settings.budget),
            self._stopping,
        )
        return lambda: now() > end or stopping()

    def _apply(self, messages: list[Message], late: Late) -> None:
        """Process records in order, in as many transactions as they need. The backlog takes what is left."""
        while messages := self._backlog.hold_or_return(messages):
            if self._outage.waiting() or late():
                self._backlog.hold_each(messages, max(self._outage.retry_at, self._clock.now()))
                return
            batch = messages[: self._size]
            if self._suspects:
                batch = list(takewhile(lambda message: _place(message) not in self._suspects, batch))
            if len(batch) > 1:
                messages = messages[self._apply_batch(batch) :]
                continue
            if self._apply_alone(messages[0], NO_FAILURES, isolated=not batch):
                self._store(messages[:1])
            messages = messages[1:]

    def _apply_alone(self, message: Message, history: FailureHistory, *, isolated: bool) -> bool:
        """Process one record, and return whether it is done. `isolated` means that it follows a failure."""
        self._suspects.discard(_place(message))
        self._counters.singles += isolated
        done = self._one_by_one.apply(message, history)
        if not isolated and self._one_by_one.committed is not None:
            self._size = next_size(self._size, self._one_by_one.committed, self._settings)
        return done

    def _apply_batch(self, messages: list[Message]) -> int:
        """Process records in one transaction, store the offsets of those done, and return their number.

        If the previous consumer process crashed, one of these events may have caused the crash. In that case
        no handler is called, and the events are tried one by one.
        """
        batch = self._reader.read(messages)
        if batch.events:
            self._transaction.suspects = batch.events
            try:
                if self._crashes.suspects and self._crashes.not_handled(
                    self._session.connection(), batch.events
                ):
                    raise CrashedTooOften("a process crashed")
                committed = self._transaction.apply(batch.events, self._stopping)
            except Exception as error:
                self._note_failure(self._classified(error), len(messages))
                return 0
            self._outage.end()
            self._size = next_size(self._size, committed, self._settings)
            if committed.cut is not None:
                batch = batch.before(committed.cut)
        self._reader.count_skipped(batch)
        self._store(batch.records)
        return len(batch.records)

    def _note_failure(self, failure: Failure, size: int) -> None:
        """Halve the next batch, and single out the events that may have made this one fail."""
        self._size = max(1, min(self._size, size) // 2)
        if failure.kind is FailureKind.OUTAGE:
            self._note_outage(failure.error)
            return
        self._transaction.expect_duplicates()
        self._counters.transient += failure.kind is FailureKind.TRANSIENT
        suspects = self._transaction.suspects
        self._suspects.update(_place(event.message) for event in suspects)
        log.info("a batch failed, trying %d of its events alone: %s", len(suspects), describe(failure.error))

    def _classified(self, error: Exception) -> Failure:
        """Classify an error and return the Failure, or re-raise the error if it is fatal to the consumer."""
        return unless_fatal(classify(error, connected=self._session.usable()))

    def _handle_parked(self) -> None:
        """Handle the parked events that are due, for up to UNPARK_SECONDS.

        The time limit lets the loop return to fetching records from Kafka.
        """
        now = self._clock.now
        if now() < self._unpark_at or self._outage.waiting():
            return
        late, more = self._late_after(UNPARK_SECONDS), True
        try:
            while more and not late():
                more = self._unparker.handle_next()
            self._outage.end()
        except NotDelivered as error:
            more = False
            log.warning("parked events are delayed: %s", error)
        except Exception as error:
            if self._classified(error).kind not in _NO_EVENTS_FAULT:
                raise
            more = False
            self._note_outage(error)
        self._more_parked = more
        self._unpark_at = now() if more else now() + UNPARK_SECONDS
        self._state.lag = self._source.lag()

    def _retry(self, late: Late) -> None:
        """Retry the blocked partitions whose delay has elapsed.

        The failed event is retried on its own. If it succeeds, the following records are processed in
        batches.
        """
        for partition in self._backlog.due(self._clock.now()):
            if late():
                return
            self._retry_partition(partition, late)

    def _retry_partition(self, partition: Partition, late: Late) -> None:
        held = self._backlog.take(partition)
        first, rest = held.messages[0], held.messages[1:]
        if self._outage.waiting():
            self._backlog.hold(held.messages, self._outage.retry_at, held.history)
        elif not held.history.attempts and not held.history.setbacks:
            self._apply(held.messages, late)
        else:
            if self._apply_alone(first, held.history, isolated=True):
                self._store([first])
            self._apply(rest, late)

    def _note_outage(self, error: Exception) -> None:
        self._transaction.expect_duplicates()
        self._outage.note_failure(error)

    def _store(self, messages: Sequence[Message]) -> None:
        if len(messages) == 1:
            self._source.store(messages)
        else:
            self._source.store({(m.topic(), m.partition()): m for m in messages}.values())


def _place(message: Message) -> tuple[Partition, int | None]:
    return partition_of(message), message.offset()
