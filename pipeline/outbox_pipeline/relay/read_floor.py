"""The read floor of a shard: the position below which no row is left and none can appear. Pure.

Deleted rows stay in the index as long as any transaction's snapshot may see them. Reading from the beginning
would scan all of them for each batch: after a transaction was left open for ten minutes, that is ten minutes
of events. So a worker remembers a position below which no row is left, and reads from there.

A row that is committed later must not be below that position. Its writer took the position from the sequence
while it held a lock on the outbox. So only transactions that hold such a lock after the sequence was read can
still commit a lower position. When all of these have ended, every row up to the sequence's position is either
visible or will never exist (PostgreSQL releases a lock after the commit is visible).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

# After this time a shard is read from the beginning again, for rows inserted by hand at an old position.
FORGET_SECONDS: Final = 60.0


@dataclass(frozen=True, slots=True)
class Horizon:
    """A snapshot of the outbox's sequence and its possible writers.

    `position` is the sequence's last value, or None if sessions preallocate values (CACHE). `writers` holds
    the transactions that could write to the outbox just after that value was read.
    """

    position: int | None
    writers: frozenset[str]


@dataclass(slots=True)
class ReadFloors:
    """The read floors of one session's shards. They are valid while the session holds the shards' locks."""

    _lowest: dict[int, int] = field(default_factory=dict)
    _candidate: Horizon | None = None
    _since: float = 0.0

    def of(self, shard: int) -> int:
        """Return the position from which the shard has to be read; 0 means from the beginning."""
        return self._lowest.get(shard, 0)

    def forget(self, shard: int | None = None) -> None:
        """Reset the read floor of one shard, or of all if `shard` is None.

        Another worker may have owned the shard meanwhile.
        """
        if shard is None:
            self._lowest.clear()
            self._candidate = None
        else:
            self._lowest.pop(shard, None)

    def settled(self, seen: Horizon, now: float) -> int | None:
        """Add a new horizon; return the position up to which no new row can appear, or None if unknown."""
        if now >= self._since + FORGET_SECONDS:
            self.forget()
            self._since = now
        candidate = self._candidate
        if candidate is not None and candidate.writers & seen.writers:
            return None
        self._candidate = seen
        return candidate.position if candidate is not None else None

    def raise_to(self, lowest: Mapping[int, int]) -> None:
        """Set the read floors to the shards' lowest positions, read after the call of `settled`."""
        self._lowest.update(lowest)
