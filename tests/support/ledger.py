"""The ledger by which tests judge delivery: what was committed against what arrived, by event id.

It shares no code with the product. An event arrives wherever a test looks: in a topic, in a queue, or as an
effect in a consumer's table. Times are epoch seconds.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping
from itertools import pairwise
from math import inf

Content = tuple[str, int]  # an event's aggregate, and its number within it


class Ledger:
    """The counts are properties. Several threads may use a ledger."""

    def __init__(
        self, written: Mapping[Hashable, Content | None] | None = None, doubtful: Collection[Hashable] = ()
    ) -> None:
        """`doubtful` events may or may not have been committed, so they may or may not arrive."""
        self._written = dict(written or {})
        self._doubtful = set(doubtful)
        self._committed_at: dict[Hashable, float] = {}
        self._first: dict[Hashable, tuple[Content | None, float]] = {}  # in the order of arrival
        self._lock = threading.Lock()
        self.arrivals = 0

    @classmethod
    def of_effects(
        cls, written: Mapping[Hashable, Content | None], effects: Iterable[tuple[Hashable, str, int]]
    ) -> Ledger:
        """Build a ledger from rows of id, aggregate and number, in the order in which they were applied."""
        ledger = cls(written)
        for event_id, aggregate, number in effects:
            ledger.arrive(event_id, content=(aggregate, number))
        return ledger

    def commit(self, event_id: Hashable, at: float) -> None:
        with self._lock:
            self._written[event_id], self._committed_at[event_id] = None, at

    def arrive(self, event_id: Hashable, at: float = 0.0, content: Content | None = None) -> None:
        """Note an arrival. Without `content`, the event is taken to be as it was written."""
        with self._lock:
            self.arrivals += 1
            self._first.setdefault(event_id, (content or self._written.get(event_id), at))

    @property
    def written(self) -> int:
        return len(self._written)

    @property
    def delivered(self) -> int:
        with self._lock:
            return len(self._first.keys() - self._doubtful)

    @property
    def missing_ids(self) -> set[Hashable]:
        with self._lock:
            return self._written.keys() - self._first.keys()

    @property
    def missing(self) -> int:
        return len(self.missing_ids)

    @property
    def duplicated(self) -> int:
        with self._lock:
            return self.arrivals - len(self._first)

    @property
    def unexpected(self) -> int:
        """The events that nobody wrote, or that arrived with the content of another."""
        with self._lock:
            return sum(
                event_id not in self._written or self._written[event_id] not in (None, content)
                for event_id, (content, _) in self._first.items()
                if event_id not in self._doubtful
            )

    @property
    def out_of_order(self) -> int:
        """The events whose first arrival came after that of a later event of their aggregate."""
        numbers = defaultdict(list)
        with self._lock:
            for aggregate, number in (content for content, _ in self._first.values() if content):
                numbers[aggregate].append(number)
        return sum(a >= b for found in numbers.values() for a, b in pairwise(found))

    @property
    def at_least_once(self) -> bool:
        return not (self.missing or self.unexpected or self.out_of_order)

    @property
    def clean(self) -> bool:
        return self.at_least_once and not self.duplicated

    def missing_at(self, at: float, for_seconds: float, tolerance: float = 0.0) -> list[Hashable]:
        """Return the events missing for so long at a moment, that were still missing `tolerance` later."""
        with self._lock:
            return [
                event_id
                for event_id, committed_at in self._committed_at.items()
                if committed_at < at - for_seconds
                and self._first.get(event_id, (None, inf))[1] > at + tolerance
            ]

    def __repr__(self) -> str:
        return (
            f"written {self.written:,}  delivered {self.delivered:,}  missing {self.missing}  "
            f"duplicated {self.duplicated}  unexpected {self.unexpected}  out of order {self.out_of_order}"
        )
