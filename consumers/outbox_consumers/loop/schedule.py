"""Decide which events may be handled at the same time, and up to which record offsets may be stored.

- Events with the same key in the same partition run one after another. Events without a key have no order.
- Of the events that may run, the one that arrived first goes first.
- A partition is finished up to its oldest unfinished event. Finished events after that one are forgotten: if
  Kafka delivers them again, the inbox knows them.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict, deque
from collections.abc import Collection, Hashable
from dataclasses import dataclass, field
from itertools import count
from typing import Generic, TypeAlias, TypeVar

Partition: TypeAlias = tuple[str, int]
Record = TypeVar("Record")
Work = TypeVar("Work")


@dataclass(slots=True, eq=False)
class Entry(Generic[Work]):
    """An unfinished event. `number` is its place in the order of arrival."""

    work: Work
    partition: Partition
    key: Hashable | None
    number: int


@dataclass(slots=True)
class _Progress(Generic[Record, Work]):
    last: Record | None = None
    stored: Record | None = None
    # In the order of arrival, each with the record before its own.
    unfinished: OrderedDict[Entry[Work], Record | None] = field(default_factory=OrderedDict)
    by_key: dict[Hashable, deque[Entry[Work]]] = field(default_factory=dict)


class Schedule(Generic[Record, Work]):
    """The unfinished events of a consumer. An entry from `take` must be passed to `finish` or `postpone`."""

    def __init__(self) -> None:
        self._partitions: dict[Partition, _Progress[Record, Work]] = {}
        self._numbers = count()
        self._ready: list[tuple[int, Entry[Work]]] = []  # a heap
        self._later: list[tuple[float, int, Entry[Work]]] = []  # a heap

    def __contains__(self, entry: Entry[Work]) -> bool:
        return entry.partition in self._partitions and entry in self._partitions[entry.partition].unfinished

    @property
    def ready(self) -> int:
        return len(self._ready)

    def sizes(self) -> dict[Partition, int]:
        return {partition: len(progress.unfinished) for partition, progress in self._partitions.items()}

    def held(self) -> int:
        """Return the number of events that wait for a retry, their own or that of an earlier one."""
        return sum(len(self._partitions[e.partition].by_key.get(e.key, (e,))) for *_, e in self._later)

    def add(self, partition: Partition, record: Record, work: Work | None, key: Hashable | None) -> None:
        if (progress := self._partitions.get(partition)) is None:
            progress = self._partitions[partition] = _Progress()
        before, progress.last = progress.last, record
        if work is None:
            return
        entry = Entry(work, partition, key, next(self._numbers))
        progress.unfinished[entry] = before
        queue = deque[Entry[Work]]() if key is None else progress.by_key.setdefault(key, deque())
        queue.append(entry)
        if len(queue) == 1:
            heapq.heappush(self._ready, (entry.number, entry))

    def take(self, limit: int, now: float) -> list[Entry[Work]]:
        while self._later and self._later[0][0] <= now:
            heapq.heappush(self._ready, heapq.heappop(self._later)[1:])
        return [heapq.heappop(self._ready)[1] for _ in range(min(limit, len(self._ready)))]

    def postpone(self, entry: Entry[Work], due: float) -> None:
        """Offer an event again at the time `due`. Later events of its key keep waiting."""
        if entry in self:
            heapq.heappush(self._later, (due, entry.number, entry))

    def finish(self, entry: Entry[Work]) -> None:
        if entry not in self:
            return
        progress = self._partitions[entry.partition]
        del progress.unfinished[entry]
        if entry.key is not None:
            queue = progress.by_key[entry.key]
            queue.popleft()
            if queue:
                heapq.heappush(self._ready, (queue[0].number, queue[0]))
            else:
                del progress.by_key[entry.key]

    def drop(self, partitions: Collection[Partition]) -> None:
        """Forget all about these partitions. Entries of theirs that were taken are ignored from now on."""
        for partition in partitions:
            self._partitions.pop(partition, None)
        self._ready = sorted(one for one in self._ready if one[-1] in self)
        self._later = sorted(one for one in self._later if one[-1] in self)

    def advance(self) -> list[Record]:
        """Return the record up to which a partition is finished, for those that moved since the last call."""
        moved = []
        for progress in self._partitions.values():
            record = next(iter(progress.unfinished.values()), progress.last)
            if record is not None and record is not progress.stored:
                progress.stored = record
                moved.append(record)
        return moved

    def seconds_until_due(self, now: float, longest: float) -> float:
        if self._ready:
            return 0.0
        return max(0.0, min(longest, self._later[0][0] - now)) if self._later else longest
