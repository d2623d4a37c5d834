"""Track each shard's scan start: the outbox position below which no row exists or can still appear. Pure.

Deleted rows stay in the index for as long as any snapshot can see them. If a transaction stays open for ten
minutes, a scan from the start of the index must skip ten minutes of deleted events for every batch. Workers
avoid this by starting at the scan start.

The scan start must never pass a row that has yet to be committed. A writer holds a lock on the outbox when it
takes a position from the sequence. The worker therefore reads the sequence first, then lists the transactions
that hold such a lock. Only these can still commit a lower position. Once they have all finished, every row up
to the sequence value is either visible or will never exist (PostgreSQL releases locks after the commit is
visible).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

# After this time a shard is read from the beginning again, for rows inserted by hand at an old position.
FORGET_SECONDS: Final = 60.0


@dataclass(frozen=True, slots=True)
class Horizon:
    """The value of the outbox's position sequence, and the transactions that were writing at the time.

    `position` is the sequence's last value, or None if sessions preallocate values (CACHE). `writers` holds
    the transactions that could write to the outbox just after that value was read.
    """

    position: int | None
    writers: frozenset[str]


@dataclass(slots=True)
class ScanStarts:
    """The outbox position at which a session starts scanning each of its shards.

    A shard's scan start is valid only while the session holds the shard's lock.
    """

    _lowest: dict[int, int] = field(default_factory=dict)
    _candidate: Horizon | None = None
    _since: float = 0.0

    def of(self, shard: int) -> int:
        """Return the position from which the shard has to be read; 0 means from the beginning."""
        return self._lowest.get(shard, 0)

    def forget(self, shard: int | None = None) -> None:
        """Reset the scan start of one shard, or of all if `shard` is None.

        Call this when acquiring a shard, because the scan start may be stale if another worker has owned it.
        """
        if shard is None:
            self._lowest.clear()
            self._candidate = None
        else:
            self._lowest.pop(shard, None)

    def settled(self, seen: Horizon, now: float) -> int | None:
        """Return the outbox position up to which no new row can appear, or None if it is not known yet.

        `seen` holds the current sequence value and the transactions that are writing now. A value saved by an
        earlier call is returned once all transactions saved with it have ended. `seen` is then saved instead.
        """
        if now >= self._since + FORGET_SECONDS:
            self.forget()
            self._since = now
        candidate = self._candidate
        if candidate is not None and candidate.writers & seen.writers:
            return None
        self._candidate = seen
        return candidate.position if candidate is not None else None

    def raise_to(self, lowest: Mapping[int, int]) -> None:
        """Make future scans of each shard start at its outbox position in `lowest` ({shard: position}).

        Call `settled` first, and only then query these positions. Otherwise a row could commit below them
        between the two steps, and scans would miss it.
        """
        self._lowest.update(lowest)
