"""Track where to start scanning the outbox for each stripe, so that scans skip deleted rows. Pure.

Deleted rows stay in the index for as long as any snapshot can see them. If a transaction stays open for ten
minutes, a scan from the start of the index must skip ten minutes of deleted events for every batch. Workers
avoid this by remembering a "scan start" for each stripe: a position below which the stripe has no rows.
It never moves past a dead letter, which may be retried at its old position at any time.

It does move past the rows of aggregate types that wait for a retry, or each scan would read all of them.
Such a start applies only to scans that leave out those types. Any other scan starts from the beginning.

The scan start must never move past a row that is not committed yet. A worker finds a safe limit like this:

1. It reads the last value of the sequence that fills the `position` column, say 500.
2. It lists the transactions that hold a write lock on the outbox. A writer takes that lock before it uses the
   sequence, so only these transactions can still commit a row with a position up to 500.
3. It checks later that they have all ended. From then on, no new row can appear at a position up to 500,
   because PostgreSQL releases locks only after a commit is visible.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final

# After this time a stripe is read from the beginning again, in case rows have appeared at old positions:
# after TRUNCATE ... RESTART IDENTITY, or because somebody has put them back by hand.
FORGET_SECONDS: Final = 60.0


@dataclass(frozen=True, slots=True)
class Horizon:
    """A reading of the outbox's `position` sequence, and the transactions that were writing at that time.

    `position` is the sequence's last value. It is None if the value is unreliable, for example because
    sessions preallocate values (CACHE). `writers` holds the transactions that had a write lock on the outbox
    just after the reading.
    """

    position: int | None
    writers: frozenset[str]


@dataclass(slots=True)
class ScanStarts:
    """Remembers, for each stripe, where a relay worker starts scanning the outbox for new rows.

    A scan start is valid only while the worker holds the stripe's lock.
    """

    _lowest: dict[int, tuple[int, frozenset[str]]] = field(default_factory=dict)  # with the types passed over
    _candidate: Horizon | None = None
    _forget_at: float = 0.0

    def of(self, stripe: int, held_types: Collection[str] = ()) -> int:
        """Return where a scan of the stripe starts if it leaves out `held_types`; 0 is the beginning."""
        position, passed_over = self._lowest.get(stripe, (0, frozenset()))
        return position if passed_over.issubset(held_types) else 0

    def forget(self, stripe: int) -> None:
        """Make the next outbox scan for `stripe` start from the beginning.

        Call this when acquiring a stripe. Another worker may have owned the stripe in the meantime, so the
        remembered start position may be out of date.
        """
        self._lowest.pop(stripe, None)

    def expire(self, now: float) -> None:
        """Forget everything once it is old. Call this regularly, even while nothing is published."""
        if now >= self._forget_at:
            self._lowest.clear()
            self._candidate = None

    def settled(self, seen: Horizon, now: float) -> int | None:
        """Return an outbox position at or below which no new row can appear, or None if not yet known.

        Call this method repeatedly. The first call saves `seen`. Later calls return None until all writers in
        the saved reading have finished. The next call then returns the saved position and saves the new
        `seen`.
        """
        if not self._lowest:
            self._forget_at = now + FORGET_SECONDS

        candidate = self._candidate
        if candidate is not None and candidate.writers & seen.writers:
            return None

        self._candidate = seen
        return candidate.position if candidate is not None else None

    def raise_to(self, lowest: Mapping[int, int], passed_over: frozenset[str]) -> None:
        """Set, for each stripe in `lowest`, the outbox position at which future scans start.

        First call `settled`, which returns a position up to which no new row can appear. Only then query the
        position of each stripe's first row or dead letter. Pass that position, capped at the result of
        `settled` plus one. If you query first, a row could still be committed at a lower position, and scans
        would miss that row. `passed_over` holds the aggregate types that the query has left out.
        """
        self._lowest |= {stripe: (position, passed_over) for stripe, position in lowest.items()}
