"""Decide which events may be handled next, and which offsets may be stored.

- The events of one queue run one after another. There is one queue per partition, or one per key if `by_key`
  is set. With `by_key`, events without a key are not ordered.
- Among the ready queues, the one with the oldest first event runs first.
- A partition is finished up to its oldest unfinished event. Later finished events are not tracked. If Kafka
  delivers them again, the inbox detects them as duplicates.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Hashable, Iterator, Sequence
from dataclasses import dataclass, field

from confluent_kafka import Message

from outbox_consumers.event import Event
from outbox_consumers.failures.dead_letter import NO_FAILURES, FailureHistory
from outbox_consumers.loop.inbox_tables import Lookup
from outbox_consumers.positions.position import Partition


@dataclass(slots=True, eq=False)
class EventQueue:
    """Unfinished events that must be handled in order."""

    partition: Partition
    key: Hashable
    events: list[Event]
    history: FailureHistory = NO_FAILURES  # of the first event
    to_isolate: int = 0  # number of leading events to try one by one, because their batch failed
    lookup: Lookup | None = None  # the result of the inbox lookup for all its events


@dataclass(slots=True)
class _Progress:
    last: Message | None = None  # the newest record received
    stored: Message | None = None  # the record whose offset was last stored
    queues: dict[Hashable, EventQueue] = field(default_factory=dict)
    size: int = 0  # unfinished events


class Schedule:
    """The unfinished events of a consumer. A queue from `take` must be passed to `put_back`."""

    def __init__(self, *, by_key: bool) -> None:
        self._by_key = by_key
        self._partitions: dict[Partition, _Progress] = {}
        self._ids: set[bytes] = set()  # of the unfinished events
        self._arrived = 0  # records so far
        self.finished = 0  # events so far
        self._ready: list[tuple[int, EventQueue]] = []  # a heap, by the arrival of the first event
        self._later: list[tuple[float, int, EventQueue]] = []  # a heap, by the time of the retry

    def __contains__(self, queue: EventQueue) -> bool:
        progress = self._partitions.get(queue.partition)
        return progress is not None and progress.queues.get(queue.key) is queue

    @property
    def ready(self) -> int:
        """The number of queues that may be taken. Due retries are included only after the next `take`."""
        return len(self._ready)

    def ready_queues(self) -> Iterator[EventQueue]:
        """Iterate over the queues that may be taken, roughly in their order."""
        return (queue for _, queue in self._ready)

    def sizes(self) -> dict[Partition, int]:
        return {partition: progress.size for partition, progress in self._partitions.items()}

    def heads(self) -> list[tuple[Event, FailureHistory]]:
        """Return the first event of each queue, with its failures. Any thread may call this."""
        # The loop's thread may change the dictionaries or empty a queue, hence the copies and the slice.
        heads = []
        for progress in self._partitions.copy().values():
            for queue in progress.queues.copy().values():
                if first := queue.events[:1]:
                    heads.append((first[0], queue.history))
        return heads

    def held(self) -> int:
        """Return the number of events that are waiting for a retry, or are queued behind such an event."""
        return sum(len(queue.events) for *_, queue in self._later)

    def add(
        self, partition: Partition, records: Sequence[Message], events: Sequence[Event], first_index: int = 0
    ) -> int:
        """Add the next records of a partition, and the events that were read from them.

        An event's `_index` is the index of its record in the batch. `first_index` is the index of
        `records[0]`. Returns the number of events that were dropped as duplicates of unfinished events.
        """
        progress = self._partitions.setdefault(partition, _Progress())
        new_events = []
        for event in events:
            if event._packed_id not in self._ids:
                self._ids.add(event._packed_id)
                index = event._index - first_index
                event._previous = records[index - 1] if index else progress.last
                event._arrival = self._arrived + index
                new_events.append(event)

        self._arrived += len(records)
        progress.last = records[-1]
        progress.size += len(new_events)

        if self._by_key:
            for event in new_events:
                self._append(partition, event.raw_key or event._arrival, [event])  # without a key, alone
        elif new_events:
            self._append(partition, None, new_events)
        return len(events) - len(new_events)

    def _append(self, partition: Partition, key: Hashable, events: list[Event]) -> None:
        queues = self._partitions[partition].queues
        if (queue := queues.get(key)) is None:
            queues[key] = EventQueue(partition, key, events)
            self.put_back(queues[key])
        else:
            queue.events += events
            queue.lookup = None

    def take(self, now: float) -> EventQueue | None:
        """Take the ready queue with the oldest first event. It is unavailable until `put_back` is called."""
        while self._later and self._next_due() <= now:
            _, arrival, queue = heapq.heappop(self._later)
            heapq.heappush(self._ready, (arrival, queue))

        if not self._ready:
            return None
        _, queue = heapq.heappop(self._ready)
        return queue

    def _next_due(self) -> float:
        due, _, _ = self._later[0]
        return due

    def finish(self, queue: EventQueue, events: Sequence[Event]) -> None:
        """Remove some events from a queue that was taken."""
        if not events or queue not in self:
            return

        if queue.events[0] is events[0]:
            queue.history = NO_FAILURES
        if queue.events[len(events) - 1] is events[-1]:  # they are the first ones, as usual
            del queue.events[: len(events)]
        else:
            finished = set(events)
            queue.events = [event for event in queue.events if event not in finished]

        self.finished += len(events)
        queue.to_isolate = max(0, queue.to_isolate - len(events))
        self._ids.difference_update([event._packed_id for event in events])
        self._partitions[queue.partition].size -= len(events)

    def put_back(self, queue: EventQueue, due: float = 0.0) -> None:
        """Make a queue available again, either immediately or at the time given by `due`."""
        if queue not in self:
            return
        if not queue.events:
            del self._partitions[queue.partition].queues[queue.key]
        elif due:
            heapq.heappush(self._later, (due, queue.events[0]._arrival, queue))
        else:
            heapq.heappush(self._ready, (queue.events[0]._arrival, queue))

    def drop(self, partitions: Collection[Partition]) -> None:
        """Discard the state of these partitions. Their queues that are currently taken will be ignored."""
        for partition in partitions:
            for queue in self._partitions.pop(partition, _Progress()).queues.values():
                self._ids.difference_update(event._packed_id for event in queue.events)
        self._ready = sorted(entry for entry in self._ready if entry[-1] in self)
        self._later = sorted(entry for entry in self._later if entry[-1] in self)

    def advance(self) -> list[Message]:
        """Return the record up to which each partition is finished.

        Partitions that have not advanced since the previous call are omitted.
        """
        moved = []
        for progress in self._partitions.values():
            heads = [queue.events[0] for queue in progress.queues.values() if queue.events]
            if heads:
                oldest_unfinished = min(heads, key=lambda event: event._arrival)
                record = oldest_unfinished._previous
            else:
                record = progress.last

            if record is not None and record is not progress.stored:
                progress.stored = record
                moved.append(record)
        return moved

    def seconds_until_due(self, now: float, longest: float) -> float:
        """Return the seconds until a queue can be taken, at most `longest`. `now` is monotonic time."""
        if self._ready:
            return 0.0
        if not self._later:
            return longest
        return max(0.0, min(longest, self._next_due() - now))
