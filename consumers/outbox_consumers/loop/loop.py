"""The consumer's loop: fetch records from Kafka, dispatch their events, and save the positions.

    fetch --> schedule --> dispatcher: look into the inbox, attempt, failure policy --> save positions

The loop runs in one thread, which owns the Kafka client and the consumer's own connection. Events that wait
for a retry are kept in memory, in order, and the loop keeps polling meanwhile.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import UTC, datetime
from itertools import groupby
from typing import Any, Final

import psycopg
from confluent_kafka import Message

from outbox_consumers.failures.dead_letter import NO_FAILURES, FailureHistory
from outbox_consumers.handlers.executor import CHECK_SECONDS
from outbox_consumers.handlers.watchdog import Backlog
from outbox_consumers.loop.dispatcher import Dispatcher
from outbox_consumers.loop.event_reader import EventReader, RecordBatch
from outbox_consumers.loop.group_member import POLL_SECONDS, GroupMember
from outbox_consumers.loop.progress import SAVE_SECONDS
from outbox_consumers.loop.undecoded import UndecodedRecords
from outbox_consumers.positions.position import Partition
from outbox_consumers.processes.health import ProcessState

FINISH_SECONDS: Final = 20.0  # for running handlers, at a stop and when their partition is revoked
BUSY_POLL_SECONDS: Final = 0.01  # between two polls while some handlers run and more could
LAG_SECONDS: Final = 1.0  # between two updates of the lag


class Loop:
    """One run of a consumer, from joining the group to leaving it.

    `batch_size` is the maximum number of records per fetch. `poll_budget` limits how many seconds the loop
    waits for running handlers when it stops, or when partitions are revoked.
    """

    def __init__(
        self,
        member: GroupMember,
        reader: EventReader,
        dispatcher: Dispatcher,
        state: ProcessState,
        *,
        batch_size: int,
        poll_budget: float,
    ) -> None:
        self._member = member
        self._reader = reader
        self._dispatcher = dispatcher
        self._schedule = dispatcher.schedule
        self._state = state
        self._batch_size = batch_size
        self._poll_budget = poll_budget
        self._resume_at_size = max(batch_size, dispatcher.concurrency)  # unfinished events of a partition
        self._pause_above_size = 2 * self._resume_at_size
        self._undecoded = UndecodedRecords()
        self._paused: set[Partition] = set()
        self._saved_at = 0.0
        self._next_lag_update = 0.0
        self._unfetched: dict[Partition, int] = {}

    def run(self, stopping: Callable[[], bool]) -> None:
        """Handle records until `stopping` returns true.

        Running handlers then get a grace period to finish (see `_finish`). Waiting events are dropped, and
        Kafka delivers them again.
        """
        self._member.before_revoking = self._finish
        try:
            self._dispatcher.open(stopping)
            while not stopping():
                self._run_once()
        finally:
            self._state.polled_at = 0.0  # tells the health check that the loop is not running
            try:
                self._finish()
            finally:
                self._member.before_revoking = None
                with suppress(psycopg.Error):
                    self._dispatcher.close()
                self._member.close()

    def backlog(self) -> Backlog:
        """Describe the unfinished events. Any thread may call this.

        The watchdog uses the result to detect stalls. It identifies the event that has been failing longest,
        or the oldest event if none is failing.
        """
        heads = self._schedule.heads()
        progress = self._schedule.finished + self._dispatcher.counters.unparked
        unstarted = self._dispatcher.has_unstarted_calls

        failing = [(history.since, event) for event, history in heads if history.since is not None]
        if failing:
            since, event = min(failing, key=lambda failure: failure[0])
            return Backlog(progress, True, event, (datetime.now(UTC) - since).total_seconds(), unstarted)

        oldest = min((event for event, _ in heads), key=lambda event: event._arrival, default=None)
        waiting = oldest is not None or self._state.held > 0 or unstarted
        return Backlog(progress, waiting, oldest, unstarted=unstarted)

    def _run_once(self) -> None:
        self._poll_if_due()
        self._save_if_due()
        self._dispatcher.start_calls()  # with concurrency=1, a synchronous handler runs inside this
        self._dispatcher.collect_calls(BUSY_POLL_SECONDS if self._dispatcher.wants_events else CHECK_SECONDS)
        self._state.database = not self._dispatcher.outage.active
        self._state.parked = self._dispatcher.parked_count
        self._state.unknown_types = self._dispatcher.unknown_types.count

    def _save_if_due(self) -> None:
        """Save the positions once a second, and first of all after an outage, which may be a failover."""
        now, outage = time.monotonic(), self._dispatcher.outage
        if outage.waiting() or max(now - SAVE_SECONDS, outage.retry_at) < self._saved_at:
            return

        self._advance_positions()
        try:
            self._member.save_positions()
            self._saved_at = now
        except Exception as error:
            self._dispatcher.back_off_or_raise(error)
        self._drop_changed_partitions()

    def _poll_if_due(self) -> None:
        now = time.monotonic()
        since_last_poll = now - self._state.polled_at
        if not self._dispatcher.wants_events:
            if since_last_poll >= POLL_SECONDS:
                self._poll(limit=1, wait=0.0)  # only to stay in the group
        elif self._dispatcher.busy:
            if since_last_poll >= BUSY_POLL_SECONDS:
                self._poll(limit=self._batch_size, wait=0.0)
        else:  # idle, so wait for records until a retry is due
            wait = self._dispatcher.seconds_until_due(now, POLL_SECONDS)
            wait = self._undecoded.seconds_until_due(now, wait)
            self._poll(limit=self._batch_size, wait=wait)

    def _poll(self, *, limit: int, wait: float) -> None:
        """Advance the positions, fetch records, and add their events to the schedule.

        This method fetches up to `limit` records, and waits up to `wait` seconds for the first record. It
        also drops the events of reassigned partitions, retries records that could not be decoded, and pauses
        partitions with too many unfinished events. In a rebalance, the fetch calls `_finish`, and so waits
        for the handlers of the revoked partitions.
        """
        self._advance_positions()
        messages = self._member.fetch(limit, wait)
        now = time.monotonic()
        self._state.polled_at = now
        self._state.kafka = self._member.reachable

        self._drop_changed_partitions()
        self._read(messages)
        for held in self._undecoded.take_due(now):
            self._read(held.messages[:1], held.history)  # the failures are those of the first record
            self._read(held.messages[1:])

        if now >= self._next_lag_update:
            self._next_lag_update = now + LAG_SECONDS
            self._unfetched = self._member.lag()

        unfinished = self._count_unfinished()
        self._pause_full_partitions(unfinished)
        self._report_backlog(unfinished)

    def _drop_changed_partitions(self) -> None:
        if changed := self._member.take_changed_partitions():
            self._undecoded.drop(changed)
            self._dispatcher.drop(changed)

    def _read(self, messages: list[Message], history: FailureHistory = NO_FAILURES) -> None:
        """Add records to the schedule. A record that cannot be decoded yet holds back its partition."""
        while messages := self._undecoded.hold_or_return(messages):
            batch = self._reader.read(messages)
            if undecoded := self._reader.first_undecoded(batch):
                event, error = undecoded
                batch = batch.before(event._index)
                retry = self._dispatcher.note_undecoded(event, error, history)
                self._undecoded.hold(event.message, retry.due, retry.history)

            progress = self._member.progress
            if progress.catching_up:
                batch = batch.keeping_only(progress.is_owed, progress.catching_up)

            self._reader.count_skipped(batch)
            self._dispatcher.unknown_types.note(batch)
            self._add_to_schedule(batch)
            messages = messages[len(batch.records) + 1 :]  # those after the undecoded record, if any

    def _add_to_schedule(self, batch: RecordBatch) -> None:
        records = batch.records
        indexes = [event._index for event in batch.events]
        partitions: Any = zip(map(Message.topic, records), map(Message.partition, records), strict=True)

        start = 0
        for partition, run in groupby(partitions):
            end = start + len(list(run))
            events = batch.events[bisect_left(indexes, start) : bisect_left(indexes, end)]
            duplicates = self._schedule.add(partition, records[start:end], events, start)
            self._dispatcher.counters.duplicates += duplicates
            start = end

    def _count_unfinished(self) -> dict[Partition, int]:
        unfinished = self._schedule.sizes()
        for partition, size in self._undecoded.sizes().items():
            unfinished[partition] = unfinished.get(partition, 0) + size
        return unfinished

    def _pause_full_partitions(self, unfinished: dict[Partition, int]) -> None:
        full = set()
        for partition, size in unfinished.items():
            limit = self._resume_at_size if partition in self._paused else self._pause_above_size
            if size > limit:
                full.add(partition)
        self._paused = full
        self._member.pause(full)

    def _report_backlog(self, unfinished: dict[Partition, int]) -> None:
        self._state.lag = self._unfetched | {
            partition: size + self._unfetched.get(partition, 0) for partition, size in unfinished.items()
        }
        self._state.held = self._schedule.held() + sum(self._undecoded.sizes().values())

    def _advance_positions(self) -> None:
        if self._dispatcher.unknown_types.has_unstored:  # a crash would leave no trace of skipped events
            return
        if finished := self._schedule.advance():
            self._member.store(finished)

    def _finish(self, partitions: Collection[Partition] | None = None) -> None:
        """Wait for the running handlers of `partitions` (all if None), and advance the positions.

        Asynchronous handlers that do not end in time are cancelled, and synchronous ones are left running.
        The member saves the positions afterwards.
        """
        self._dispatcher.finish(partitions, min(FINISH_SECONDS, self._poll_budget))
        self._advance_positions()
