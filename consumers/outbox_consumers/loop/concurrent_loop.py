"""The consumer's loop for `concurrency` above 1: different keys at once, each event in its own transaction.

    fetch --> schedule --first of its key--> look into the inbox --new--> lane: handler, claim, COMMIT

This thread still owns the Kafka client and applies the failure policy, as in `loop`. The handler runs before
the claim, so that it needs no connection while it waits. The claim is the fence: if another process was
quicker, the handler's writes are rolled back.
"""

from __future__ import annotations

import contextvars
import logging
import threading
import time
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import dataclass
from queue import Empty, SimpleQueue
from typing import Final, TypeAlias

import psycopg
from confluent_kafka import Message

from outbox_consumers.errors import Reject
from outbox_consumers.event import Event
from outbox_consumers.failures.classification import classify
from outbox_consumers.failures.dead_letter import NO_FAILURES, FailureHistory
from outbox_consumers.failures.process_crashes import MAX_CRASHES
from outbox_consumers.handlers.runner import CANCEL_SECONDS, HandlerCancelled
from outbox_consumers.inbox.key_order import queue_of
from outbox_consumers.loop.group_member import POLL_SECONDS, Partition, partition_of
from outbox_consumers.loop.loop import UNPARK_SECONDS, Lane, Loop, LoopParts, Retry
from outbox_consumers.loop.schedule import Entry, Schedule

log = logging.getLogger("outbox_consumers")

FINISH_SECONDS: Final = 20.0  # for running handlers, at a stop and when their partition is revoked
BUSY_POLL_SECONDS: Final = 0.01  # between two polls while some lanes work and others are free
QUEUED_CALLS, QUEUED_SECONDS = 16, 0.005  # so many calls keep the lanes busy for at least so long


# Takes a function that says whether to cancel the running handler. Entered and left on the lane's thread.
OpenLane: TypeAlias = Callable[[Callable[[], bool]], AbstractContextManager[Lane]]


@dataclass(slots=True, eq=False)
class Call:
    """A function for a lane to call, and its outcome. One that is withdrawn fails with HandlerCancelled."""

    function: Callable[[Lane], object]
    withdrawn: bool = False  # do not begin it
    cancelled: bool = False  # cancel its handler, if that is asynchronous
    begun: bool = False
    result: object = None
    error: BaseException | None = None
    connected: bool = True


class Lanes:
    """Up to `size` threads, started when they are needed. One thread submits and collects."""

    def __init__(self, size: int, open_lane: OpenLane) -> None:
        self.size = size
        self.calls: set[Call] = set()  # submitted and not collected
        self._open_lane = open_lane
        self._threads: list[threading.Thread] = []
        self._waiting: SimpleQueue[Call | None] = SimpleQueue()
        self._ended: SimpleQueue[Call] = SimpleQueue()

    def submit(self, function: Callable[[Lane], object]) -> Call:
        call = Call(function)
        self.calls.add(call)
        self._waiting.put(call)
        if len(self._threads) < min(self.size, len(self.calls)):
            name, run = f"outbox lane {len(self._threads) + 1}", contextvars.copy_context().run
            self._threads.append(threading.Thread(target=run, args=(self._work,), name=name, daemon=True))
            self._threads[-1].start()
        return call

    def collect(self, timeout: float) -> list[Call]:
        ended = []
        with suppress(Empty):
            ended.append(self._ended.get(timeout=max(0.0, timeout)))
            while True:
                ended.append(self._ended.get_nowait())
        self.calls.difference_update(ended)
        return ended

    def close(self, timeout: float) -> None:
        """End the threads. Those that are still in a handler after `timeout` seconds end when it returns."""
        end = time.monotonic() + timeout
        for _ in self._threads:
            self._waiting.put(None)
        for thread in self._threads:
            thread.join(max(0.0, end - time.monotonic()))

    def _work(self) -> None:
        lane: Lane | None = None
        with ExitStack() as stack:
            while call := self._waiting.get():
                call.begun = True
                try:
                    if call.withdrawn:
                        raise HandlerCancelled
                    lane = lane or stack.enter_context(self._open_lane(lambda: bool(call and call.cancelled)))
                    call.result = call.function(lane)
                except BaseException as error:
                    call.error, call.connected = error, lane is None or lane.transaction.session.usable()
                self._ended.put(call)


@dataclass(slots=True)
class _Pending:
    event: Event
    history: FailureHistory = NO_FAILURES
    counted: bool = False  # its attempt is counted in the database, since a process has crashed


_Entry: TypeAlias = Entry[_Pending]


class ConcurrentLoop(Loop):
    """One run of a consumer whose handlers run on lanes."""

    _BLOCKED = "later events with its key wait"

    def __init__(self, parts: LoopParts, lanes: Lanes) -> None:
        super().__init__(parts)
        self._lanes = lanes
        self._schedule = Schedule[Message, _Pending]()
        self._entries: dict[Call, _Entry] = {}  # the other calls are for parked events
        self._ended: list[Call] = []  # collected, and not yet settled
        self._alone: Call | None = None  # a suspect of a crash, beside which nothing may run
        self._full: set[Partition] = set()
        self._window = max(self._settings.batch_size, lanes.size)
        self._source.before_revoking = self._finish

    def _run_once(self) -> None:
        now, lanes = time.monotonic(), self._lanes
        # With enough to do, one record is fetched now and then, to stay in the group.
        hungry = self._schedule.ready < lanes.size
        if not lanes.calls or now >= self._state.polled_at + (BUSY_POLL_SECONDS if hungry else POLL_SECONDS):
            self._apply(self._fetch(self._size if hungry else 1, self._idle_seconds(now)), self._deadline())
            self._retry(self._deadline())
            self._pause()
            self._state.held = len(self._backlog) + self._schedule.held()
        if not self._outage.waiting() and not self._stopping():
            self._start()
        if len(lanes.calls) > lanes.size + QUEUED_CALLS:
            time.sleep(QUEUED_SECONDS)  # cheaper than waking for every call that ends
        if lanes.calls:
            self._ended += lanes.collect(0.0 if self._may_start() else BUSY_POLL_SECONDS)
        while self._ended:
            self._settle(self._ended.pop(0))
        self._store()
        self._state.database = not self._outage

    def _idle_seconds(self, now: float) -> float:
        if self._lanes.calls:
            return 0.0
        if self._outage.waiting():
            return min(POLL_SECONDS, self._outage.retry_at - now)
        return self._schedule.seconds_until_due(now, self._backlog.seconds_until_due(now, POLL_SECONDS))

    def _store(self) -> None:
        if finished := self._schedule.advance():
            self._source.store(finished)

    def _drop(self, partitions: Collection[Partition]) -> None:
        super()._drop(partitions)
        self._schedule.drop(partitions)
        for call, entry in self._entries.items():
            if entry not in self._schedule:
                call.withdrawn = call.cancelled = True

    def _pause(self) -> None:
        """Pause a partition at two windows of unfinished events, and resume it at one."""
        sizes = self._schedule.sizes().items()
        self._full = {p for p, size in sizes if size > self._window * (1 if p in self._full else 2)}
        self._source.pause(self._full | self._backlog.longer_than(self._window))

    def _attempt(
        self, messages: list[Message], history: FailureHistory = NO_FAILURES, *, isolated: bool
    ) -> int:
        """Add records to the schedule. One whose key cannot be read yet blocks its partition."""
        batch = self._reader.read(messages)
        for event in batch.events:
            if (error := getattr(event, "error", None)) is not None and not isinstance(error, Reject):
                if retry := self._resolve(event, self._classified(error), history):
                    self._backlog.hold([event.message], *retry)
                batch = batch.before(event._place)
                break
        events = {event._place: event for event in batch.events}
        for place, record in enumerate(batch.records):
            if (found := events.get(place)) is None:
                self._schedule.add(partition_of(record), record, None, None)
            else:
                self._schedule.add(partition_of(record), record, _Pending(found), queue_of(found))
        self._reader.count_skipped(batch)
        return min(len(messages), len(batch.records) + 1)

    # -- Starting

    def _room(self) -> int:
        """Return how many calls to submit. Some queue up, so that one look into the inbox serves many."""
        size, calls = self._lanes.size, len(self._lanes.calls)
        if self._alone in self._lanes.calls:
            return 0
        if self._crashes.suspects:  # an attempt is counted only when it begins
            return min(1, size - calls)
        return 2 * size - calls if calls <= size + size // 2 else 0

    def _may_start(self) -> bool:
        waiting = self._outage.waiting() or self._crashes.suspects
        return self._schedule.ready > 0 and self._room() > 0 and not waiting

    def _start(self) -> None:
        now = time.monotonic()
        if now >= self._unpark_at and self._room() > 0:
            self._unpark_at = now + UNPARK_SECONDS
            self._state.lag = self._source.lag()
            self._unpark(1)
        while (entries := self._schedule.take(self._room(), now)) and self._start_new(entries):
            if not self._crashes.suspects or time.monotonic() > now + POLL_SECONDS:
                return

    def _start_new(self, entries: list[_Entry]) -> bool:
        """Finish the duplicates and submit the other events. Returns False if they have to wait."""
        try:
            conn = self._session.connection()
            events = self._crashes.not_handled(conn, [entry.work.event for entry in entries])
            new, unusual = {event.packed_id for event in events}, self._transaction.unusual(conn, events)
            self._outage.end()
            if new and self._crashes.suspects:
                return self._start_suspect(entries[0], claim_first=bool(unusual))
        except Exception as error:
            self._note_setback(error, connected=self._session.usable())
            for entry in entries:
                self._schedule.postpone(entry, self._outage.retry_at)
            return False
        for entry in entries:
            if (event := entry.work.event).packed_id in new:
                self._submit(entry, claim_first=event.packed_id in unusual)
            else:
                self._counters.duplicates += 1
                self._schedule.finish(entry)
        return True

    def _start_suspect(self, entry: _Entry, *, claim_first: bool) -> bool:
        """Count an attempt and begin it. An event that was running at a crash before runs alone."""
        conn, pending = self._session.connection(), entry.work
        alone = self._crashes.was_counted(conn, pending.event)
        if alone and self._lanes.calls:
            self._schedule.postpone(entry, 0.0)
            return False
        crashes = self._crashes.count_attempt(conn, pending.event) - 1
        pending.counted = True
        if crashes >= MAX_CRASHES:
            self._give_up(pending.event, pending.history, crashes)
            self._clear_count(pending)
            self._schedule.finish(entry)
        else:
            call = self._submit(entry, claim_first=claim_first)
            self._alone = call if alone else None
        return True

    def _submit(self, entry: _Entry, *, claim_first: bool) -> Call:
        event = entry.work.event
        event._attempt = entry.work.history.attempts + 1
        call = self._lanes.submit(
            lambda lane: (
                lane.transaction.apply([event]) if claim_first else lane.transaction.apply_late(event)
            )
        )
        self._entries[call] = entry
        return call

    def _unpark(self, calls: int) -> None:
        """Let lanes look for a parked event each. These events get up to half of the lanes."""
        unparking = len(self._lanes.calls) + len(self._ended) - len(self._entries)
        if self._alone not in self._lanes.calls and not self._stopping():
            for _ in range(min(calls, self._lanes.size // 2 - unparking)):
                self._lanes.submit(lambda lane: lane.unparker.handle_next())

    # -- Ending

    def _settle(self, call: Call) -> None:
        """Act on the outcome of a call. Raises if the consumer has to stop."""
        entry, error = self._entries.pop(call, None), call.error
        if entry is not None:
            self._clear_count(entry.work)
        if isinstance(error, HandlerCancelled) or (entry is not None and entry not in self._schedule):
            return  # Kafka delivers the event again
        if error is not None and not isinstance(error, Exception):
            raise error
        if entry is None and error is not None:
            self._note_setback(error, connected=call.connected)
        elif entry is None:
            self._outage.end()
            self._unpark(2 if call.result else 0)
        elif error is not None and (retry := self._failed(entry.work, error, connected=call.connected)):
            entry.work.history = retry[1]
            self._schedule.postpone(entry, retry[0])
        else:
            self._schedule.finish(entry)

    def _failed(self, pending: _Pending, error: Exception, *, connected: bool) -> Retry | None:
        if isinstance(error, Reject):
            try:
                self._reject(pending.event, pending.history, error)
                return None
            except Exception as problem:
                error, connected = problem, self._session.usable()
        return self._resolve(
            pending.event, classify(error, connected=connected, of_attempt=True), pending.history
        )

    def _clear_count(self, pending: _Pending) -> None:
        """Delete the count of an attempt that has not crashed. After an outage, `join` does it."""
        counted, pending.counted = pending.counted, False
        if counted and self._session.usable():
            with suppress(psycopg.Error):
                self._crashes.clear_attempts(self._session.connection(), [pending.event])

    def _finish(self, partitions: Collection[Partition] | None = None) -> None:
        """Let the running handlers of these partitions, or all, end, and store the offsets.

        Those that take too long are cancelled. Failures are left to whoever gets the events next.
        """
        calls = {
            call
            for call in self._lanes.calls
            if partitions is None or (call in self._entries and self._entries[call].partition in partitions)
        }
        for call in calls:
            call.withdrawn = True
        if not self._wait_for(calls, min(FINISH_SECONDS, self._settings.budget)):
            log.warning(
                "cancelling %d handler(s) that did not finish in time", len(calls & self._lanes.calls)
            )
            for call in calls:
                call.cancelled = True
            self._wait_for(calls, min(CANCEL_SECONDS, self._settings.budget / 2))
        for call in [call for call in self._ended if call.error is None and call in self._entries]:
            self._ended.remove(call)
            self._settle(call)
        self._store()

    def _wait_for(self, calls: set[Call], seconds: float) -> bool:
        """Wait for the calls that have begun. One that still waits for a lane is withdrawn, and will not."""
        end = time.monotonic() + seconds
        while running := any(call.begun for call in calls & self._lanes.calls):
            if time.monotonic() >= end:
                break
            self._ended += self._lanes.collect(end - time.monotonic())
        return not running

    def _leave(self) -> None:
        try:
            self._finish()
            for entry in self._entries.values():
                self._clear_count(entry.work)
        finally:
            self._source.before_revoking = None
            self._lanes.close(CANCEL_SECONDS)
            super()._leave()
