"""The consumer's loop: fetch records from Kafka, have their events handled, and store their offsets.

    fetch --> schedule --> dispatcher: look into the inbox, attempt, failure policy --> store offsets

One thread runs it, and owns the Kafka client and the consumer's own connection. Events that wait for a retry
are kept in memory, in order, and the loop keeps polling meanwhile.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import groupby
from typing import Any, Final

import psycopg
from confluent_kafka import Message

from outbox_consumers.failures.dead_letter import NO_FAILURES, FailureHistory
from outbox_consumers.handlers.executor import CHECK_SECONDS
from outbox_consumers.loop.backlog import Backlog
from outbox_consumers.loop.dispatcher import Dispatcher
from outbox_consumers.loop.event_reader import EventReader, RecordBatch
from outbox_consumers.loop.group_member import POLL_SECONDS, GroupMember, Partition
from outbox_consumers.processes.health import ProcessState

FINISH_SECONDS: Final = 20.0  # for running handlers, at a stop and when their partition is revoked
BUSY_POLL_SECONDS: Final = 0.01  # between two polls while some handlers run and more could
LAG_SECONDS: Final = 1.0  # between two updates of the lag


class Loop:
    """One run of a consumer, from joining the group to leaving it.

    `batch_size` limits the records of a fetch, and `budget` the seconds that it may wait between two polls.
    """

    def __init__(
        self,
        source: GroupMember,
        reader: EventReader,
        dispatcher: Dispatcher,
        state: ProcessState,
        *,
        batch_size: int,
        budget: float,
    ) -> None:
        self._source = source
        self._reader = reader
        self._dispatcher = dispatcher
        self._schedule = dispatcher.schedule
        self._state = state
        self._batch_size = batch_size
        self._budget = budget
        self._window = max(batch_size, dispatcher.concurrency)
        self._backlog = Backlog()
        self._full: set[Partition] = set()
        self._lag_at = 0.0

    def run(self, stopping: Callable[[], bool]) -> None:
        """Handle records until `stopping` returns true.

        Running handlers are finished first. Events that wait are dropped, and Kafka delivers them again.
        """
        self._source.before_revoking = self._finish
        try:
            self._dispatcher.open(stopping)
            while not stopping():
                self._run_once()
        finally:
            self._state.polled_at = 0.0
            try:
                self._finish()
            finally:
                self._source.before_revoking = None
                with suppress(psycopg.Error):
                    self._dispatcher.close()
                self._source.close()

    def _run_once(self) -> None:
        dispatcher, now = self._dispatcher, time.monotonic()
        hungry = dispatcher.hungry
        if hungry and not dispatcher.busy:
            wait = self._backlog.seconds_until_due(now, dispatcher.seconds_until_due(now, POLL_SECONDS))
            self._poll(self._batch_size, wait)
        elif now >= self._state.polled_at + (BUSY_POLL_SECONDS if hungry else POLL_SECONDS):
            self._poll(self._batch_size if hungry else 1, 0.0)  # one record, only to stay in the group
        dispatcher.start()
        dispatcher.collect(BUSY_POLL_SECONDS if dispatcher.hungry else CHECK_SECONDS)
        self._state.database = not dispatcher.outage

    def _poll(self, limit: int, wait: float) -> None:
        self._store()
        messages = self._source.fetch(limit, wait)
        now = self._state.polled_at = time.monotonic()
        self._state.kafka = self._source.reachable
        if changed := self._source.changed_partitions():
            self._backlog.drop(changed)
            self._dispatcher.drop(changed)
        self._read(messages)
        for held in self._backlog.take_due(now):
            self._read(held.messages[:1], held.history)
            self._read(held.messages[1:])
        self._pause()
        if now >= self._lag_at:
            self._lag_at = now + LAG_SECONDS
            self._state.lag = self._source.lag()

    def _read(self, messages: list[Message], history: FailureHistory = NO_FAILURES) -> None:
        """Add records to the schedule. One that cannot be decoded yet goes into the backlog."""
        while messages := self._backlog.hold_or_return(messages):
            batch = self._reader.read(messages)
            if undecoded := self._reader.first_undecoded(batch):
                event, error = undecoded
                batch = batch.before(event._place)
                self._backlog.hold(event.message, *self._dispatcher.retry_of_undecoded(event, error, history))
            self._reader.count_skipped(batch)
            self._add(batch)
            messages = messages[len(batch.records) + 1 :]

    def _add(self, batch: RecordBatch) -> None:
        records, places = batch.records, [event._place for event in batch.events]
        partitions: Any = zip(map(Message.topic, records), map(Message.partition, records), strict=True)
        first = 0
        for partition, run in groupby(partitions):
            end = first + len(list(run))
            events = batch.events[bisect_left(places, first) : bisect_left(places, end)]
            self._dispatcher.counters.duplicates += self._schedule.add(
                partition, records[first:end], events, first
            )
            first = end

    def _pause(self) -> None:
        """Pause a partition at two windows of unfinished events, and resume it at one."""
        sizes, undecoded = self._schedule.sizes(), self._backlog.sizes()
        for partition, size in undecoded.items():
            sizes[partition] = sizes.get(partition, 0) + size
        self._full = {p for p, size in sizes.items() if size > self._window * (1 if p in self._full else 2)}
        self._source.pause(self._full)
        self._state.held = self._schedule.held() + sum(undecoded.values())

    def _store(self) -> None:
        if finished := self._schedule.advance():
            self._source.store(finished)

    def _finish(self, partitions: Collection[Partition] | None = None) -> None:
        """Let the running handlers of these partitions, or all, end, and store the offsets."""
        self._dispatcher.finish(partitions, min(FINISH_SECONDS, self._budget))
        self._store()
