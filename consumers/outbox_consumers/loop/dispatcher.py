"""Run the attempts of scheduled and parked events, and process their results.

    look into the inbox, for many events at once --new--> executor: handler, claim, COMMIT
                                                              |failed
                                                              v
                                                   retry, park, dead letter or stop

Each attempt handles one event, or several events for a batch handler. If a batch fails, its events are
retried one by one. The executor's unit of work is a call, which makes one attempt or several attempts for
consecutive events in a queue. All methods but the coroutines, `has_unstarted_calls` and `excuse_stalled`
run on the loop's thread.
"""

from __future__ import annotations

import logging
import math
import random
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from itertools import islice, takewhile
from typing import Final

import psycopg

from outbox_connectors.shared.text.formatting import count
from outbox_consumers.errors import NotDelivered, Stopped
from outbox_consumers.event import Event, log_fields
from outbox_consumers.failures.classification import (
    Disposition,
    Failure,
    FailureKind,
    FailurePolicy,
    classify_attempt_or_raise,
    classify_or_raise,
    decide,
)
from outbox_consumers.failures.dead_letter import FailureHistory, describe
from outbox_consumers.failures.parked import LEASE_MARGIN_SECONDS
from outbox_consumers.failures.process_crashes import ProcessCrashes, crashed_too_often
from outbox_consumers.failures.tracebacks import exc_info
from outbox_consumers.handlers.attempt import Attempts
from outbox_consumers.handlers.executor import (
    CANCEL_SECONDS,
    CHECK_SECONDS,
    Call,
    Executor,
    HandlerCancelled,
    ThreadHasNoConnection,
)
from outbox_consumers.handlers.redaction import redacted
from outbox_consumers.handlers.retry import TRANSIENT, RetryStrategy, unwrapped
from outbox_consumers.handlers.routes import Route, Routes
from outbox_consumers.handlers.transaction import HandlerTransaction
from outbox_consumers.inbox.claims import OwnStatements
from outbox_consumers.inbox.server_run import RunCheck, is_other_run
from outbox_consumers.loop.inbox_tables import InboxTables, Lookup
from outbox_consumers.loop.schedule import EventQueue, Schedule
from outbox_consumers.loop.unpark import ParkedWork, Unparker
from outbox_consumers.positions.position import Partition
from outbox_consumers.processes.counters import ConsumerCounters, ParkedCount

log = logging.getLogger("outbox_consumers")

LOOKUP_SECONDS: Final = 1.0  # after that, an event is looked up in the inbox again
UNPARK_SECONDS: Final = 1.0  # between two checks for parked events
# One call makes the attempts of consecutive events, so that they do not wait for the loop's thread.
MAX_CALL_SECONDS: Final = 0.05
MAX_CALL_EVENTS: Final = 100
MAX_PASSED_QUEUES: Final = 20  # for each event of a batch, or a rare type would search all queues each time
AT_ONCE: Final = 0.0  # the due time of a queue that need not wait


@dataclass(frozen=True, slots=True)
class Retry:
    """The time of an event's next attempt, on the monotonic clock, and its failures so far."""

    due: float
    history: FailureHistory


class Outage:
    """Tracks a database outage, from the first failure to the next success."""

    def __init__(self, counters: ConsumerCounters) -> None:
        self._counters = counters
        self._attempts = 0
        self.retry_at = 0.0  # monotonic

    @property
    def active(self) -> bool:
        return self._attempts > 0

    def waiting(self) -> bool:
        """Return whether it is too early for the next attempt."""
        return time.monotonic() < self.retry_at

    def seconds_until_retry(self) -> float:
        return max(0.0, self.retry_at - time.monotonic())

    def note_failure(self, error: Exception) -> None:
        """Count a failure and set the time of the next attempt. Attempts that fail together count once."""
        if isinstance(error, ThreadHasNoConnection):  # no outage: the executor pauses only that thread
            log.warning("handlers continue with fewer connections: %s", error)
            return
        if self.waiting():
            return

        self._counters.transient += 1
        self._attempts += 1
        delay = TRANSIENT.delay(self._attempts, random.random())
        self.retry_at = time.monotonic() + delay
        if not is_other_run(unwrapped(error)):  # that is logged when the consumer goes back
            reason = " ".join(str(error).split())
            log.warning("no database connection, trying again in %.1f s: %s", delay, reason)

    def end(self) -> None:
        self._attempts = 0


@dataclass(slots=True)
class _Work:
    """The events of one call: consecutive events of one queue, or one batch from several queues."""

    events_by_queue: dict[EventQueue, list[Event]]
    attempts: list[list[Event]]  # the same events, by the transaction that handles them
    committed_attempts: int = 0
    has_crash_count: bool = False  # its attempt is counted in the database, since a process has crashed


class Dispatcher:
    """Submits scheduled and parked events to the executor."""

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
        # More calls than can run are submitted, so that one begins as soon as another ends.
        self._max_calls = 2 * self.concurrency - 1
        self.counters = tables.counters
        self.unknown_types = tables.unknown_types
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
        self._unparking: dict[Call, ParkedWork] = {}
        self._ended: list[Call] = []  # collected, and not yet concluded
        self._isolated_call: Call | None = None  # may have crashed a process, so it runs alone
        self._lookups: list[Lookup] = []  # that may still be valid
        self._lookups_valid_from = 0.0  # a claim that we did not expect makes earlier lookups outdated
        self._next_unpark = 0.0
        self._next_parked_update = 0.0

    def open(self, stopping: Callable[[], bool]) -> None:
        """Check for crashed processes, and make incompatible events due. Waits for the database.

        The registrations of crashed processes are deleted, and this process then looks for the event that
        caused the crash (see `_start_after_crash`).
        """
        self._stopping = stopping
        while not stopping():
            try:
                self._crashes.find_crashed(self._bookkeeping.connection())
                self._tables.parked.recheck_incompatible(self._bookkeeping.connection())
                return
            except Exception as error:
                self.back_off_or_raise(error)
                time.sleep(self.outage.seconds_until_retry())

    def close(self) -> None:
        """Record that this process has not crashed.

        Without a connection this does nothing, and the next process that starts treats the exit as a crash.
        """
        if self._bookkeeping.usable():
            for work in self._work.values():
                self._clear_crash_count(work)
            self._unparker.release_unstarted()
            self._crashes.leave(self._bookkeeping.connection())

    @property
    def parked_count(self) -> ParkedCount:
        return self._unparker.count

    @property
    def busy(self) -> bool:
        return bool(self._executor.calls)

    @property
    def has_unstarted_calls(self) -> bool:
        """Whether the executor has a call that has not begun. Any thread may read this."""
        return any(not call.begun for call in self._executor.calls.copy())

    @property
    def wants_events(self) -> bool:
        """Whether the executor would still have spare capacity after starting all ready queues."""
        if self.outage.waiting():
            return False
        return self.schedule.ready + len(self._executor.calls) < self._max_calls

    def seconds_until_due(self, now: float, longest: float) -> float:
        """Return the seconds until the next retry or check for parked events, at most `longest`."""
        until_unpark = max(0.0, self._next_unpark - now)
        return self.schedule.seconds_until_due(now, min(longest, until_unpark))

    def drop(self, partitions: Collection[Partition]) -> None:
        """Forget the events of partitions that were revoked, and cancel their handlers.

        This does not wait. A synchronous handler cannot be cancelled: it keeps running, and may still commit.
        """
        self.schedule.drop(partitions)
        for call in self._calls_of(partitions):
            call.cancel()

    def excuse_stalled(self, event: Event) -> None:
        """Prevent a restart during a stalled attempt from being counted as a crash caused by the event.

        The crash is still counted if the failure policy would eventually make the event a dead letter.
        Otherwise, an event whose handler never returns could never become a dead letter. This method is
        thread-safe, and connects to the database.
        """
        taken = next((taken for taken in self._unparker.taken.copy() if taken.event is event), None)
        if taken is None and not self._crashes.is_counting(event):
            return

        route: Route = event._route if taken is None else taken.route
        policy = FailurePolicy.of_event(route.on_failure, self._retry)
        if policy.max_attempts is not None and route.on_failure != "stop":
            return

        try:
            with self._bookkeeping.database.connect_briefly() as conn:
                if taken is None:
                    self._crashes.excuse(conn, event)
                else:
                    self._tables.parked.excuse(OwnStatements(conn), taken.parked)
        except psycopg.Error as error:
            log.warning("a restart now would count as a crash of %r: %s", event, describe(error))

    # -- Starting

    def start_calls(self) -> None:
        """Submit calls until the executor is full.

        With `concurrency=1`, a synchronous handler runs and commits before this returns.
        """
        if self.outage.waiting() or self._stopping() or self._isolated_call_runs():
            return

        try:
            self.unknown_types.update()
            self._update_parked()
            parked_event_waits = self._start_parked()
            if not parked_event_waits:
                self._start_scheduled()
        except Exception as error:
            self.back_off_or_raise(error)

    def _isolated_call_runs(self) -> bool:
        return self._isolated_call in self._executor.calls

    def _update_parked(self) -> None:
        began_at = time.monotonic()
        if began_at < self._next_parked_update:
            return

        statements = OwnStatements(self._bookkeeping.connection())
        if self._unparker.taken:
            self._tables.parked.renew(statements, [taken.parked for taken in self._unparker.taken])
        self._unparker.count = self._tables.parked.count(statements)
        self.outage.end()

        # If no event is parked, there is nothing to search for until the next count.
        self._next_unpark = min(self._next_unpark, began_at) if self.parked_count.events else math.inf

        # Counting is slow if very many events are parked, so it is then done less often.
        pause = max(UNPARK_SECONDS, 20 * (time.monotonic() - began_at))
        self._next_parked_update = time.monotonic() + min(pause, LEASE_MARGIN_SECONDS)

    def _start_parked(self) -> bool:
        """Start parked events that are due. Returns True if the next free executor slot is reserved for them.

        Parked events use up to half of the slots. If scheduled events are also ready, the two kinds
        alternate, and parked events start only during even-numbered seconds.
        """
        now = time.monotonic()
        if self.schedule.ready and int(now) % 2 == 1:
            return False

        max_unparking = max(1, self.concurrency // 2)
        while now >= self._next_unpark and len(self._unparking) < max_unparking:
            if len(self._executor.calls) >= self.concurrency:  # once taken, it must not wait for its turn
                return True

            # This commits leases, and may make dead letters on the way.
            work = self._unparker.take(max_unparking - len(self._unparking))
            self.outage.end()
            if work is None:
                self._next_unpark = now + UNPARK_SECONDS
            else:
                attempts = partial(self._make_parked_attempts, work)
                call = self._executor.submit(attempts, asynchronous=work.events[0].route.asynchronous)
                self._unparking[call] = work
        return False

    def _start_scheduled(self) -> None:
        while self._has_room():
            queue = self._take_queue()
            if queue is None:
                return

            queue.events[0]._attempt = queue.history.attempts + 1
            if not self._crashes.suspects:  # the number of events that are still to be tried singly
                self._submit(self._gather_work(queue))
            elif not self._start_after_crash(queue) or self._isolated_call_runs():
                return

    def _has_room(self) -> bool:
        # After a crash no call waits in the executor: it would be counted as running at the next crash.
        max_calls = self.concurrency if self._crashes.suspects else self._max_calls
        return len(self._executor.calls) < max_calls

    def _take_queue(self) -> EventQueue | None:
        """Take the next queue that has an event for a handler, or return None if none is ready.

        This also reads the inbox, drops duplicates, and parks events if their key already has a parked event.
        """
        while queue := self.schedule.take(time.monotonic()):
            try:
                lookup = self._triage(queue)
                self._skip_duplicates(queue, lookup)
                self._park_waiting(queue, lookup)
            except BaseException:
                self.schedule.put_back(queue)
                raise
            if queue.events:
                return queue
            self.schedule.put_back(queue)
        return None

    def _triage(self, queue: EventQueue) -> Lookup:
        """Call `InboxTables.triage` for a queue's events, and for the next ready queues in the same query."""
        valid_from = max(self._lookups_valid_from, time.monotonic() - LOOKUP_SECONDS)
        if queue.lookup is not None and queue.lookup.at > valid_from:
            return queue.lookup

        queues = [queue]
        events = list(queue.events)
        for other in self.schedule.ready_queues():
            if len(events) >= self._batch_size:
                break
            if other.lookup is None or other.lookup.at <= valid_from:
                queues.append(other)
                events += other.events

        lookup = self._tables.triage(events)
        self._lookups = [*(earlier for earlier in self._lookups if earlier.at > valid_from), lookup]
        for looked_up in queues:
            looked_up.lookup = lookup
        return lookup

    def _skip_duplicates(self, queue: EventQueue, lookup: Lookup) -> None:
        if not lookup.duplicates:
            return
        duplicates = [event for event in queue.events if event._packed_id in lookup.duplicates]
        self.schedule.finish(queue, duplicates)
        self.counters.duplicates += len(duplicates)

    def _park_waiting(self, queue: EventQueue, lookup: Lookup) -> None:
        """Claim and park the events that must wait behind a parked event with the same key, and commit.

        An event that is already in the inbox is a duplicate, and is not parked.
        """
        if not lookup.waiting:
            return
        waiting = [event for event in queue.events if event._packed_id in lookup.waiting]
        if waiting:
            self._tables.park_behind(waiting)
            lookup.waiting.difference_update(event._packed_id for event in waiting)
            self.schedule.finish(queue, waiting)

    def _gather_work(self, queue: EventQueue) -> _Work:
        first = queue.events[0]
        route: Route = first._route
        if not route.batch_of:
            events = list(takewhile(partial(_can_follow, route), queue.events[:MAX_CALL_EVENTS]))
            return _Work({queue: events}, attempts=[[event] for event in events])

        if _needs_isolation(queue):
            self.counters.isolated_events += 1
            return _Work({queue: [first]}, attempts=[[first]])
        return self._gather_batch(queue, route)

    def _gather_batch(self, first: EventQueue, route: Route) -> _Work:
        """Collect a batch from the ready queues. Those that start with another handler's event stay ready."""
        limit = min(route.batch_of, self._batch_size)
        events_by_queue: dict[EventQueue, list[Event]] = {}
        batch: list[Event] = []
        passed: list[EventQueue] = []
        queue: EventQueue | None = first
        try:
            while queue is not None:
                if events := _leading_events(queue, route, limit - len(batch)):
                    events_by_queue[queue] = events
                    batch += events
                else:
                    passed.append(queue)
                if len(batch) >= limit or len(passed) > MAX_PASSED_QUEUES * len(batch):
                    break
                queue = self._take_queue()
        except BaseException:
            passed += events_by_queue
            raise
        finally:
            for other in passed:
                self.schedule.put_back(other)
        return _Work(events_by_queue, attempts=[batch])

    def _start_after_crash(self, queue: EventQueue) -> bool:
        """Record an attempt in the database and start it, to find the event that crashes the process.

        An event that was running during an earlier crash runs alone. Returns False if the event must first
        wait for other calls to finish. After too many crashes, the event becomes a dead letter without
        another attempt.
        """
        event = queue.events[0]
        submitted = False
        try:
            conn = self._bookkeeping.connection()
            ran_at_a_crash = self._crashes.was_counted(conn, event)
            if ran_at_a_crash and self._executor.calls:
                return False

            crashes = self._crashes.count_attempt(conn, event) - 1
            if problem := crashed_too_often(crashes):
                self._tables.add_dead_letter(event, FailureHistory(crashes, 0, queue.history.since), problem)
                self._crashes.clear_attempts(conn, [event])
                self.schedule.finish(queue, [event])
                return True

            self.counters.isolated_events += 1
            submitted = True
            call = self._submit(_Work({queue: [event]}, attempts=[[event]], has_crash_count=True))
            self._isolated_call = call if ran_at_a_crash else None
            return True
        finally:
            if not submitted:
                self.schedule.put_back(queue)

    def _submit(self, work: _Work) -> Call:
        route: Route = work.attempts[0][0]._route
        # The check is chosen now, so that a call which is still running after a failover cannot commit.
        attempts = partial(self._make_attempts, work, self._tables.run.check)
        call = self._executor.submit(attempts, asynchronous=route.asynchronous)
        self._work[call] = work
        return call

    async def _make_attempts(self, work: _Work, check: RunCheck, call: Call) -> None:
        end = time.monotonic() + MAX_CALL_SECONDS
        for events in work.attempts:
            await self._attempts.make(call, events[0]._route, events, partial(self._claim, events, check))
            work.committed_attempts += 1
            self._tables.note_handled(events)
            if self._must_end(call, end):
                return

    async def _make_parked_attempts(self, work: ParkedWork, call: Call) -> None:
        end = time.monotonic() + MAX_CALL_SECONDS
        for taken in work.events:
            await self._unparker.handle(taken, call)
            work.committed_attempts += 1
            if self._must_end(call, end):
                return

    def _must_end(self, call: Call, end: float) -> bool:
        return call.withdrawn or call.cancelled or time.monotonic() > end or self._stopping()

    async def _claim(self, events: Sequence[Event], check: RunCheck, transaction: HandlerTransaction) -> None:
        """Insert the events' ids into the inbox. Runs in the executor.

        A duplicate fails the transaction. So does another run of the server, which may lack earlier events.
        """
        if len(events) == 1:
            transaction.send_with_commit(self._tables.inbox.claim_one_statement(events[0], check))
        else:
            transaction.send_with_commit(check.statement)
            await transaction.execute_last(*self._tables.inbox.claim_all_statement(events))

    # -- Ending

    def collect_calls(self, timeout: float) -> None:
        """Process the calls that finish within `timeout` seconds. Fatal errors are re-raised."""
        if self._executor.calls:
            self._ended += self._executor.collect(0.0 if self._ended else timeout)
        elif self.outage.waiting():
            time.sleep(min(CHECK_SECONDS, self.outage.seconds_until_retry()))

        while self._ended:
            self._conclude(self._ended.pop(0))

    def finish(self, partitions: Collection[Partition] | None, seconds: float) -> None:
        """Wait up to `seconds` for the running handlers of `partitions`, then cancel them.

        If `partitions` is None, this applies to all partitions. After cancelling, it waits up to
        CANCEL_SECONDS more. A synchronous handler cannot be cancelled, and may still be running afterwards.
        Failures are recorded only for parked events. Other failed events are left to the next owner of their
        partition.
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
                call.error = None  # so that only its committed attempts count
            with suppress(Exception):
                self._conclude(call)

    def _calls_of(self, partitions: Collection[Partition]) -> set[Call]:
        calls = set()
        for call, work in self._work.items():
            if any(queue.partition in partitions for queue in work.events_by_queue):
                calls.add(call)
        return calls

    def _wait_for(self, calls: set[Call], seconds: float) -> int:
        """Wait for the withdrawn calls that have already started, and return how many are still running."""
        end = time.monotonic() + seconds
        while True:
            running = [call for call in calls & self._executor.calls if call.begun or call in self._unparking]
            if not running or time.monotonic() >= end:
                return len(running)
            self._ended += self._executor.collect(min(CHECK_SECONDS, end - time.monotonic()))

    def _conclude(self, call: Call) -> None:
        error = call.error
        if (parked_work := self._unparking.pop(call, None)) is not None:
            self._next_unpark = 0.0  # the next event of its key may be due
            try:
                self._unparker.conclude(parked_work, error)
            except Exception as problem:
                self.back_off_or_raise(problem)
        else:
            self._conclude_work(self._work.pop(call), error if isinstance(error, Exception) else None)

        if error is not None and not isinstance(error, Exception | HandlerCancelled):
            raise error

    def _conclude_work(self, work: _Work, error: Exception | None) -> None:
        """Mark the committed events as finished, handle a failed attempt, and reschedule the queues.

        If the attempt raised Stopped or InboxUnusable, that error is re-raised to stop the consumer.
        """
        committed = sum(len(events) for events in work.attempts[: work.committed_attempts])
        if committed:
            self.outage.end()
        for queue, events in work.events_by_queue.items():
            self.schedule.finish(queue, events[:committed])
            committed = max(0, committed - len(events))

        with suppress(psycopg.Error):
            self._clear_crash_count(work)

        due = AT_ONCE
        try:
            if error is not None and any(queue in self.schedule for queue in work.events_by_queue):
                due = self._handle_failure(work, classify_attempt_or_raise(error))
        finally:
            for queue in work.events_by_queue:
                self.schedule.put_back(queue, due)

    def _clear_crash_count(self, work: _Work) -> None:
        """Delete the crash count of an attempt that finished without a crash.

        If there is no connection, `ProcessCrashes.join` deletes the count after the next reconnect.
        """
        if work.has_crash_count and self._bookkeeping.usable():
            self._crashes.clear_attempts(self._bookkeeping.connection(), work.attempts[0])

    def _handle_failure(self, work: _Work, failure: Failure) -> float:
        """Act on a failed attempt, and return the time at which its queues may continue."""
        events = work.attempts[work.committed_attempts]
        if failure.kind is FailureKind.OUTAGE:
            self._discard_lookups()
            self.outage.note_failure(failure.error)
        else:
            try:
                # Another process claimed the event first, or the commit succeeded despite the error.
                if self._tables.is_any_claimed(events):
                    self._discard_lookups()
                    return AT_ONCE
            except Exception as error:
                self._discard_lookups()
                self.back_off_or_raise(error)
                return AT_ONCE

        # It is not known which event of a batch caused the error, so the failure counts for none of them.
        if len(events) > 1:
            for queue, its_events in work.events_by_queue.items():
                queue.to_isolate = len(its_events)
            log.info(
                "a batch failed, retrying its %d events one by one: %s", len(events), describe(failure.error)
            )
            return AT_ONCE
        if failure.kind is FailureKind.OUTAGE:  # not the event's fault; all events wait for the database
            return AT_ONCE

        (queue,) = work.events_by_queue
        retry = self._apply_policy(events[0], failure, queue.history)
        if retry is None:
            self.schedule.finish(queue, events)
            return AT_ONCE
        queue.history = retry.history
        return retry.due

    def note_undecoded(self, event: Event, error: Exception, history: FailureHistory) -> Retry:
        """Count and log the failure of a record that cannot be decoded yet. Its partition is blocked.

        The record is never parked or made a dead letter, because its route always has the policy "block".
        """
        retry = self._apply_policy(event, Failure(FailureKind.EVENT, error), history)
        assert retry is not None
        return retry

    def _apply_policy(self, event: Event, failure: Failure, history: FailureHistory) -> Retry | None:
        """Apply the failure policy. Returns None if the event was parked or became a dead letter.

        In both cases the event is claimed and committed. A dead letter is first copied to the dead letter
        topic, if there is one. If any of that fails, the event is retried. Raises Stopped if the policy or
        the limit on dead letters requires the consumer to stop.
        """
        policy = FailurePolicy.of_event(event._route.on_failure, self._retry)
        decision = decide(failure.kind, history, policy, datetime.now(UTC), random.random())
        error = failure.error
        history = decision.history
        delay = decision.delay
        self._tables.count_failure(failure)

        if decision.disposition is Disposition.STOP:
            raise Stopped(
                f"{event!r} failed {count(history.attempts, 'time')}: {_describe(error, event)}",
                remedy="fix the cause and start again: the consumer continues with this event",
            ) from redacted(error)

        try:
            if decision.disposition is Disposition.PARKED:
                self._park(event, history, error, delay)
                return None
            if decision.disposition is Disposition.DEAD_LETTER:
                if not self._tables.add_dead_letter(event, history, error):
                    self._discard_lookups()
                return None
        except Exception as problem:  # parking it or adding its dead letter failed; this is not an attempt
            self._discard_lookups()  # it may have been committed
            failure = classify_or_raise(problem, connected=self._bookkeeping.usable())
            self._tables.count_failure(failure)
            error = problem
            delay = min(delay, TRANSIENT.max_wait)

        attempt = history.attempts + history.transient_failures
        blocked = "later events with its key wait" if self.concurrency > 1 else "its partition is blocked"
        log.error(
            "%r failed, attempt %d, trying again in %.1f s; %s: %s",
            event, attempt, delay, blocked, _describe(error, event),
            exc_info=exc_info(error), extra=log_fields(event, attempt),
        )  # fmt: skip
        return Retry(time.monotonic() + delay, history)

    def _park(self, event: Event, history: FailureHistory, error: Exception, delay: float) -> None:
        if not self._tables.park(event, history, error, delay):
            self._discard_lookups()
        for lookup in self._lookups:
            lookup.note_parked(event)

    def _discard_lookups(self) -> None:
        self._lookups_valid_from = time.monotonic()

    def back_off_or_raise(self, error: Exception) -> None:
        """Back off after an error that is unrelated to any event, or re-raise it if it is not temporary.

        Any transient error, even a deadlock or a lock time-out, counts as an outage here.
        """
        # The connection that has failed may have been replaced since, so its current state is irrelevant.
        kind = classify_or_raise(error, connected=False).kind
        if isinstance(error, NotDelivered):
            self._next_unpark = time.monotonic() + UNPARK_SECONDS
            log.warning("a dead letter is delayed: %s", error)
        elif kind is FailureKind.OUTAGE:
            self.outage.note_failure(error)
        else:
            raise error


def _needs_isolation(queue: EventQueue) -> bool:
    return queue.to_isolate > 0 or queue.history.attempts > 0 or queue.history.transient_failures > 0


def _leading_events(queue: EventQueue, route: Route, limit: int) -> list[Event]:
    """Return the first events of a queue that may join a batch of this route."""
    if _needs_isolation(queue):
        return []
    return list(
        takewhile(lambda event: event._route.batch_token is route.batch_token, islice(queue.events, limit))
    )


def _can_follow(first: Route, event: Event) -> bool:
    route: Route = event._route
    return route is first or (not route.batch_of and route.asynchronous == first.asynchronous)


def _describe(error: Exception, event: Event) -> str:
    hint = " (the event is a tombstone: its payload is NULL)" if event.payload is None else ""
    return describe(error) + hint
