"""Add up a table's committed rows and its records, to notice a loss while its topic goes on growing. No I/O.

The rows are a lower bound and the records an upper bound, so a shortfall has only three explanations: the
records are still on their way, they arrived before the statistics counted their rows, or they are lost.
"""

from __future__ import annotations

from typing import Final, NamedTuple

# A smaller shortfall may be noise: an INSERT ... ON CONFLICT that loses a race is counted, but not sent.
NOISE_SHARE: Final = 0.1
DOUBTFUL_ROWS: Final = 20  # with this shortfall, the table's changes are not said to have arrived
LOST_ROWS: Final = 100  # with this one, a loss is reported once the slot has passed the rows


class Tally(NamedTuple):
    """The sums of one table since they were last started. Times are in epoch seconds; 0 stands for never."""

    earlier: int = 0  # records from before the start whose rows may be counted after it
    rows: int = 0
    records: int = 0
    due: int = 0  # the rows that must have a record once the slot has passed `due_wal`
    due_wal: int = 0
    due_at: float = 0.0
    short_at: float = 0.0  # the previous sums ended with a shortfall

    @property
    def is_short(self) -> bool:
        """Whether clearly fewer records than rows were seen, for whatever reason."""
        return _exceeds(self.rows, self.records, DOUBTFUL_ROWS)


def with_due_rows(tally: Tally, at: float, wal_position: int) -> Tally:
    """Return the tally with its rows due at `wal_position`, if clearly too few of them have records.

    It is unchanged if rows are due already, or if late statistics or noise can explain the shortfall.
    """
    due = tally.rows - tally.earlier
    if tally.due or not _exceeds(due, tally.records, LOST_ROWS):
        return tally
    return tally._replace(due=due, due_wal=wal_position, due_at=at)


def lost_rows(tally: Tally) -> int:
    """Return how many of the due rows clearly have no record, given that the slot has passed them."""
    return tally.due - tally.records if _exceeds(tally.due, tally.records, LOST_ROWS) else 0


def _exceeds(rows: int, records: int, at_least: int) -> bool:
    """Return whether the rows outnumber the records by `at_least`, and by NOISE_SHARE of the rows."""
    return rows - records >= max(at_least, rows * NOISE_SHARE)
