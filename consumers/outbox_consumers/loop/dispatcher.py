"""Turn scheduled and parked events into attempts, and act on how they end.

    look into the inbox, for many events at once --new--> executor: handler, claim, COMMIT
                                                              |failed
                                                              v
                                                   retry, park, dead letter or stop

Each event has its own attempt. Only a batch handler has one for several; if that fails, each is tried alone.
All methods but `_handle` run on the loop's thread.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from itertools import takewhile
from typing import Final, TypeAlias

import psycopg

from outbox_consumers.errors import NotDelivered, Stopped
from outbox_consumers.event import Event, log_fields
from outbox_consumers.failures.classification import (
    Disposition,
    Failure,
    FailureKind,
    FailurePolicy,
    classify,
    classify_attempt,
    decide,
)
from outbox_consumers.failures.dead_letter import FailureHistory, describe
from outbox_consumers.failures.process_crashes import ProcessCrashes, crashed_too_often
from outbox_consumers.failures.tracebacks import exc_info
from outbox_consumers.handlers.attempt import Attempts
from outbox_consumers.handlers.executor import CANCEL_SECONDS, CHECK_SECONDS, Call, Executor, HandlerCancelled
from outbox_consumers.handlers.retry import TRANSIENT, RetryStrategy
from outbox_consumers.handlers.routes import Route, Routes
from outbox_consumers.handlers.transaction import HandlerTransaction
from outbox_consumers.loop.group_member import Partition
from outbox_consumers.loop.inbox_tables import InboxTables, Lookup
from outbox_consumers.loop.schedule import EventQueue, Schedule
from outbox_consumers.loop.unpark import TakenEvent, Unparker
from outbox_consumers.processes.counters import ConsumerCounters

log = logging.getLogger("outbox_consumers")

LOOKUP_SECONDS: Final = 1.0  # for so long, what the inbox said of an event is believed
UNPARK_SECONDS: Final = 1.0  # between two looks for parked events
# One call makes the attempts of consecutive events, so that none waits for the loop's thread: for so long,
CALL_SECONDS: Final = 0.05
CALL_EVENTS: Final = 100  # and for so many events at most.

Retry: TypeAlias = tuple[float, FailureHistory]  # when to try an event again (monotonic clock), and its past


class Outage:
    """The current outage of the database, from the first failure to the first success."""

    def __init__(self, counters: ConsumerCounters) -> None:
        self._counters = counters
        self._attempts = 0
        self.retry_at = 0.0  # monotonic

    def __bool__(self) -> bool:
        return self._attempts > 0

    def waiting(self) -> bool:
        return time.monotonic() < self.retry_at

    def note_failure(self, error: Exception) -> None:
        """Count a failure and set the time of the next attempt. Attempts that fail together count once."""
        if self.waiting():
            return
        self._counters.transient += 1
        self._attempts += 1
        delay = TRANSIENT.delay(self._attempts, random.random())
        self.retry_at = time.monotonic() + delay
        log.warning("no database connection, trying again in %.1f s: %s", delay, " ".join(str(error).split()))

    def end(self) -> None:
        self._attempts = 0


@dataclass(slots=True)
class _Work:
    """What a call is to do: consecutive events of one queue, or one batch from the heads of several."""

    parts: list[tuple[EventQueue, list[Event]]]
    attempts: list[list[Event]]
    committed: int = 0  # attempts
    counted: bool = False  # its attempt is counted in the database, since a process has crashed


class Dispatcher:
    """Keeps the executor supplied with the events of a schedule, and with parked events."""

    def __init__(
        self,
        tables: InboxTables,
        executor: Executor,
        attempts: Attempts,
        crashes: ProcessCrashes,
        routes: Routes,
        retry: RetryStrategy,
        batch_size: int,
    ) -> None:
        self.concurrency = executor.concurrency
        self.counters = tables.counters
        self.schedule = Schedule(by_key=self.concurrency > 1)
        self.outage = Outage(tables.counters)
        self._tables = tables
        self._bookkeeping = tables.bookkeeping
        self._executor = executor
        self._attempts = attempts
        self._crashes = crashes
        self._unparker = Unparker(tables, attempts, routes, retry)
        self._retry = retry
        self._batch_size = batch_size
        self._stopping: Callable[[], bool]  # set by `open`
        self._work: dict[Call, _Work] = {}
        self._unparking: dict[Call, TakenEvent] = {}
        self._ended: list[Call] = []  # collected, and not yet settled
        self._alone: Call | None = None  # a suspect of a crash, beside which nothing may run
        self._lookups_from = 0.0  # earlier lookups are void
        self._unpark_at = 0.0

    def open(self, stopping: Callable[[], bool]) -> None:
        """Check whether a process of this consumer has crashed. Waits for the database until `stopping()`."""
        self._stopping = stopping
        while not stopping():
            try:
                self._crashes.find_crashed(self._bookkeeping.connection())
                return
            except Exception as error:
                self._wait_after(error)
                time.sleep(max(0.0, self.outage.retry_at - time.monotonic()))

    def close(self) -> None:
        """Record that this process has not crashed."""
        if self._bookkeeping.usable():
            for work in self._work.values():
                self._clear_count(work)
            self._crashes.leave(self._bookkeeping.connection())

    @property
    def busy(self) -> bool:
        return bool(self._executor.calls)

    @property
    def hungry(self) -> bool:
        """Whether more events could be started than there are."""
        wanted = 2 * self.concurrency - 1
        return self.schedule.ready + len(self._executor.calls) < wanted and not self.outage.waiting()

    def seconds_until_due(self, now: float, longest: float) -> float:
        return self.schedule.seconds_until_due(now, max(0.0, min(longest, self._unpark_at - now)))

    def drop(self, partitions: Collection[Partition]) -> None:
        """Forget the events of partitions that were revoked, and cancel their handlers."""
        self.schedule.drop(partitions)
        for call in self._calls_of(partitions):
            call.cancel()

    # -- Starting

    def start(self) -> None:
        """Submit as many calls as there is room for."""
        if self.outage.waiting() or self._stopping() or self._alone in self._executor.calls:
            return
        try:
            if self._start_parked():
                return
            while self._room() > 0 and (queue := self._take()) and self._start_queue(queue):
                if self._alone in self._executor.calls:
                    return
        except Exception as error:
            self._wait_after(error)

    def _room(self) -> int:
        """Calls queue up in the executor, so that one begins as soon as another ends. A suspect must not."""
        most = self.concurrency if self._crashes.suspects else 2 * self.concurrency - 1
        return most - len(self._executor.calls)

    def _start_parked(self) -> bool:
        """Start parked events that are due. Returns True if other events have to wait for that.

        They get up to half of the handlers, and while others are ready, every other second.
        """
        now = time.monotonic()
        if self.schedule.ready and int(now) % 2:
            return False
        while now >= self._unpark_at and len(self._unparking) < max(1, self.concurrency // 2):
            if len(self._executor.calls) >= self.concurrency:  # once taken, it must not wait for its turn
                return True
            taken = self._unparker.take()
            self.outage.end()
            if taken is None:
                self._unpark_at = now + UNPARK_SECONDS
            else:
                handle = partial(self._unparker.handle, taken)
                self._unparking[self._executor.submit(handle, asynchronous=taken.route.asynchronous)] = taken
        return False

    def _take(self) -> EventQueue | None:
        """Take the next queue that has a new event, after finishing its duplicates and waiting events."""
        while queue := self.schedule.take(time.monotonic()):
            try:
                lookup = self._lookup_of(queue)
                if lookup.duplicates:
                    duplicates = [event for event in queue.events if event._packed_id in lookup.duplicates]
                    self.schedule.finish(queue, duplicates)
                    self.counters.duplicates += len(duplicates)
                if lookup.waiting and (
                    waiting := [e for e in queue.events if e._packed_id in lookup.waiting]
                ):
                    self._tables.park_behind(waiting)
                    self.schedule.finish(queue, waiting)
            except BaseException:
                self.schedule.put_back(queue)
                raise
            if queue.events:
                return queue
            self.schedule.put_back(queue)
        return None

    def _lookup_of(self, queue: EventQueue) -> Lookup:
        oldest = max(self._lookups_from, time.monotonic() - LOOKUP_SECONDS)
        if queue.lookup is not None and queue.lookup.at > oldest:
            return queue.lookup
        queues, events = [queue], list(queue.events)
        for other in self.schedule.ready_queues():
            if len(events) >= self._batch_size:
                break
            if other.lookup is None or other.lookup.at <= oldest:
                queues.append(other)
                events += other.events
        lookup = self._tables.look_up(events)
        for other in queues:
            other.lookup = lookup
        return lookup

    def _start_queue(self, queue: EventQueue) -> bool:
        """Submit the first events of a queue. Returns False if they have to wait."""
        first = queue.events[0]
        route: Route = first._route
        first._attempt = queue.history.attempts + 1
        if self._crashes.suspects:
            return self._start_suspect(queue)
        if route.batch_of and not _goes_alone(queue):
            self._submit(self._batch(queue, route))
        elif route.batch_of:
            self.counters.isolated_events += 1
            self._submit(_Work([(queue, [first])], [[first]]))
        else:
            events = list(takewhile(partial(_can_follow, route), queue.events[:CALL_EVENTS]))
            self._submit(_Work([(queue, events)], [[event] for event in events]))
        return True

    def _batch(self, first: EventQueue, route: Route) -> _Work:
        """Gather events for one call of a batch handler, from the next queues that begin with such."""
        work, limit = _Work([], [[]]), min(route.batch_of, self._batch_size)
        batch = work.attempts[0]
        queue: EventQueue | None = first
        while queue is not None:
            if _goes_alone(queue) or queue.events[0]._route is not route:
                self.schedule.put_back(queue)
                break
            events = list(takewhile(lambda event: event._route is route, queue.events[: limit - len(batch)]))
            work.parts.append((queue, events))
            batch += events
            try:
                queue = self._take() if len(batch) < limit else None
            except BaseException:
                for taken, _ in work.parts:
                    self.schedule.put_back(taken)
                raise
        return work

    def _start_suspect(self, queue: EventQueue) -> bool:
        """Count an attempt and begin it. An event that was running at a crash before runs alone."""
        event, submitted = queue.events[0], False
        try:
            conn = self._bookkeeping.connection()
            alone = self._crashes.was_counted(conn, event)
            if alone and self._executor.calls:
                return False
            crashes = self._crashes.count_attempt(conn, event) - 1
            if problem := crashed_too_often(crashes):
                self._tables.add_dead_letter(event, FailureHistory(crashes, 0, queue.history.since), problem)
                self._crashes.clear_attempts(conn, [event])
                self.schedule.finish(queue, [event])
                return True
            self.counters.isolated_events += 1
            submitted = True
            call = self._submit(_Work([(queue, [event])], [[event]], counted=True))
            self._alone = call if alone else None
            return True
        finally:
            if not submitted:
                self.schedule.put_back(queue)

    def _submit(self, work: _Work) -> Call:
        route: Route = work.attempts[0][0]._route
        call = self._executor.submit(partial(self._handle, work), asynchronous=route.asynchronous)
        self._work[call] = work
        return call

    async def _handle(self, work: _Work, call: Call) -> None:
        """Make the attempts one after another, until one fails or the time is over. Runs in the executor."""
        end = time.monotonic() + CALL_SECONDS
        for events in work.attempts:
            await self._attempts.make(call, events[0]._route, events, partial(self._claim, events))
            work.committed += 1
            self._tables.count_handled(events)
            if call.withdrawn or call.cancelled or time.monotonic() > end or self._stopping():
                return

    async def _claim(self, events: Sequence[Event], transaction: HandlerTransaction) -> None:
        if len(events) == 1:
            transaction.send_with_commit(self._tables.inbox.claim_one(events[0]))
        else:
            await transaction.execute(*self._tables.inbox.claim_all(events), prepare=True)

    # -- Ending

    def collect(self, timeout: float) -> None:
        """Act on the calls that end within `timeout` seconds. Raises if the consumer has to stop."""
        if self._executor.calls:
            self._ended += self._executor.collect(0.0 if self._ended else timeout)
        elif self.outage.waiting():
            time.sleep(max(0.0, min(CHECK_SECONDS, self.outage.retry_at - time.monotonic())))
        while self._ended:
            self._settle(self._ended.pop(0))

    def finish(self, partitions: Collection[Partition] | None, seconds: float) -> None:
        """Give the running handlers of these partitions, or all, `seconds` to end, and then cancel them.

        Failures are left to whoever gets the events next.
        """
        calls = {*self._work, *self._unparking} if partitions is None else self._calls_of(partitions)
        for call in calls:
            call.withdrawn = True
        if running := self._wait_for(calls, seconds):
            log.warning("cancelling %d handler(s) that did not finish in time", running)
            for call in calls:
                call.cancel()
            self._wait_for(calls, CANCEL_SECONDS)
        for call in calls.intersection(self._ended):
            self._ended.remove(call)
            if call in self._work:
                call.error = None
            with suppress(Exception):
                self._settle(call)

    def _calls_of(self, partitions: Collection[Partition]) -> set[Call]:
        return {
            call for call, work in self._work.items() if any(q.partition in partitions for q, _ in work.parts)
        }

    def _wait_for(self, calls: set[Call], seconds: float) -> int:
        """Wait for the withdrawn calls that have begun; the others never will. Returns how many still run."""
        end = time.monotonic() + seconds
        while running := sum(call.begun or call in self._unparking for call in calls & self._executor.calls):
            if time.monotonic() >= end:
                break
            self._ended += self._executor.collect(min(CHECK_SECONDS, end - time.monotonic()))
        return running

    def _settle(self, call: Call) -> None:
        error = call.error
        if (taken := self._unparking.pop(call, None)) is not None:
            self._unpark_at = 0.0  # the next event of its key may be due
            try:
                self._unparker.settle(taken, error)
            except Exception as problem:
                self._wait_after(problem)
        else:
            self._settle_work(self._work.pop(call), error if isinstance(error, Exception) else None)
        if error is not None and not isinstance(error, Exception | HandlerCancelled):
            raise error

    def _settle_work(self, work: _Work, error: Exception | None) -> None:
        done, due = sum(map(len, work.attempts[: work.committed])), 0.0
        if done:
            self.outage.end()
        for queue, events in work.parts:
            self.schedule.finish(queue, events[:done])
            done = max(0, done - len(events))
        with suppress(psycopg.Error):
            self._clear_count(work)
        try:
            if error is not None and any(queue in self.schedule for queue, _ in work.parts):
                due = self._after_failure(work, classify_attempt(error))
        finally:
            for queue, _ in work.parts:
                self.schedule.put_back(queue, due)

    def _clear_count(self, work: _Work) -> None:
        """Delete the count of an attempt that has not crashed. After an outage, `join` does it."""
        if work.counted and self._bookkeeping.usable():
            self._crashes.clear_attempts(self._bookkeeping.connection(), work.attempts[0])

    def _after_failure(self, work: _Work, failure: Failure) -> float:
        """Act on a failed attempt, and return when its queues may go on; 0 for at once."""
        events = work.attempts[work.committed]
        self._lookups_from = time.monotonic()
        try:
            # The claim has lost against another process, or the commit has happened after all.
            if failure.kind is not FailureKind.OUTAGE and self._tables.has_any(events):
                return 0.0
        except Exception as error:
            self._wait_after(error)
            return 0.0
        if failure.kind is FailureKind.OUTAGE:
            self.outage.note_failure(failure.error)
        if len(events) > 1:
            for queue, part in work.parts:
                queue.to_isolate = len(part)
            log.info("a batch failed, trying its %d events alone: %s", len(events), describe(failure.error))
            return 0.0
        if failure.kind is FailureKind.OUTAGE:
            return 0.0
        queue = work.parts[0][0]
        if (retry := self._resolve(events[0], failure, queue.history)) is None:
            self.schedule.finish(queue, events)
            return 0.0
        due, queue.history = retry
        return due

    def retry_of_undecoded(self, event: Event, error: Exception, history: FailureHistory) -> Retry:
        """Count and log the failure of a record that cannot be decoded yet. Its partition is blocked."""
        retry = self._resolve(event, Failure(FailureKind.EVENT, error), history)
        assert retry is not None
        return retry

    def _resolve(self, event: Event, failure: Failure, history: FailureHistory) -> Retry | None:
        """Apply the failure policy. Returns None if the event was parked or became a dead letter."""
        policy = FailurePolicy.of_event(event._route.on_failure, self._retry)
        decision = decide(failure.kind, history, policy, datetime.now(UTC), random.random())
        error, history, delay = failure.error, decision.history, decision.delay
        self._tables.count_failure(failure)
        if decision.disposition is Disposition.STOP:
            raise Stopped(
                f"{event!r} failed {history.attempts} times: {_describe(error, event)}",
                remedy="fix the cause and start again: the consumer continues with this event",
            ) from error
        try:
            if decision.disposition is Disposition.PARKED:
                self._tables.park(event, history, error, delay)
                return None
            if decision.disposition is Disposition.DEAD_LETTER:
                self._tables.add_dead_letter(event, history, error)
                return None
        except Exception as problem:  # which is no further attempt of the event
            failure = classify(problem, connected=self._bookkeeping.usable())
            self._tables.count_failure(failure)
            error, delay = problem, min(delay, TRANSIENT.max_wait)
        attempt = history.attempts + history.transient_failures
        blocked = "later events with its key wait" if self.concurrency > 1 else "its partition is blocked"
        log.error(
            "%r failed, attempt %d, trying again in %.1f s; %s: %s",
            event, attempt, delay, blocked, _describe(error, event),
            exc_info=exc_info(error), extra=log_fields(event, attempt),
        )  # fmt: skip
        return time.monotonic() + delay, history

    def _wait_after(self, error: Exception) -> None:
        """Wait after an error that is no event's fault. Raises it if waiting cannot help."""
        kind = classify(error, connected=self._bookkeeping.usable()).kind
        if isinstance(error, NotDelivered):
            self._unpark_at = time.monotonic() + UNPARK_SECONDS
            log.warning("a dead letter is delayed: %s", error)
        elif kind in (FailureKind.OUTAGE, FailureKind.TRANSIENT):
            self.outage.note_failure(error)
        else:
            raise error


def _goes_alone(queue: EventQueue) -> bool:
    return bool(queue.to_isolate or queue.history.attempts or queue.history.transient_failures)


def _can_follow(first: Route, event: Event) -> bool:
    route: Route = event._route
    return route is first or (not route.batch_of and route.asynchronous == first.asynchronous)


def _describe(error: Exception, event: Event) -> str:
    hint = " (the event is a tombstone: its payload is NULL)" if event.payload is None else ""
    return describe(error) + hint
