"""Tell rows that were deleted as they were written (`keep=False`) from rollbacks. No I/O.

Both leave a position without a row. PostgreSQL's statistics and the records without a row tell them apart.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from outbox_pipeline.reconciliation.position_set import PositionSet

WINDOW_SECONDS: Final = 60.0
UNKEPT_SECONDS: Final = 600.0  # how long the finding lasts while rows are kept again


def exceeds_pruning(
    deleted: int, *, rows: PositionSet, old: PositionSet, dead_letters: PositionSet, last: int
) -> bool:
    """Return whether PostgreSQL has counted more `deleted` rows than pruning explains.

    `rows` are those in the outbox, and the `old` ones have reached the retention. Pruning explains the empty
    positions before the first young row. The count also includes deletions that were rolled back, so a later
    position, up to the sequence's `last` one, must really be empty.
    """
    if not rows:
        return False
    young = rows - old
    pruned_until = young.first - 1 if young else rows.last
    later_rows = rows - rows.up_to(pruned_until)
    set_aside = dead_letters - dead_letters.up_to(pruned_until)
    explained = pruned_until - len(rows.up_to(pruned_until)) + len(set_aside)
    return deleted > explained and last - pruned_until > len(later_rows | set_aside)


@dataclass(slots=True)
class DeletionCounts:
    """What has happened since the time `since`, when PostgreSQL's counters had the values `*_before`."""

    since: float = 0.0
    deleted_before: int = 0
    live_before: int = 0
    positions: int = 0  # that the sequence gave out
    rows: int = 0  # at these positions
    offsets: int = 0  # that were read or passed
    found: int = 0  # rows whose records were among these
    unkept_at: float | None = None  # when rows were last seen to be deleted before they could be compared

    def shows_unkept_rows(self, deleted: int, live: int) -> bool:
        """Return whether about as many rows were deleted as positions and records have no row."""
        gone = deleted - self.deleted_before
        if not 0 < gone <= 2 * (self.positions - self.rows):
            return False
        if self.rows:
            return gone <= 2 * (self.offsets - self.found)
        # Without rows the topics may not be known. A rollback beside a deletion makes the table shrink.
        return live + gone > self.live_before

    def note_counters(self, deleted: int, live: int, at: float, *, relayed: bool) -> None:
        """Take PostgreSQL's counts of deleted and of live rows."""
        first_pass = not self.since and self.rows  # its empty positions are those of pruned rows
        if not first_pass and not relayed and self.shows_unkept_rows(deleted, live):
            self.unkept_at = at
        elif self.unkept_at and (relayed or (self.rows and at > self.unkept_at + UNKEPT_SECONDS)):
            self.unkept_at = None
        if at > self.since + WINDOW_SECONDS and (self.positions or deleted != self.deleted_before):
            self._begin(at, deleted, live)
        elif not self.since:
            self.since = at

    def note_pruned(self, count: int, deleted: int, live: int, at: float) -> None:
        """Keep `count` rows that had been compared from being taken for unkept rows."""
        self._begin(at, deleted + count, max(0, live - count))  # the statistics may not show them yet
        if self.unkept_at and self.unkept_at > at - WINDOW_SECONDS:
            self.unkept_at = None

    def _begin(self, at: float, deleted: int, live: int) -> None:
        self.since = at
        self.deleted_before = deleted
        self.live_before = live
        self.positions = self.rows = self.offsets = self.found = 0
