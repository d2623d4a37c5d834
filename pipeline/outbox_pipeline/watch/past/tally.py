"""Count a table's committed rows and its records, to detect a loss while the topic is still growing.

The row count is a lower bound, and the record count is an upper bound. A shortfall therefore has three
possible causes: records are still in flight, records arrived before the statistics counted their rows, or
records were lost. This module performs no I/O.
"""

from __future__ import annotations

from typing import Final, NamedTuple

# A smaller shortfall may be noise: an INSERT ... ON CONFLICT that loses a race is counted, but not sent.
NOISE_SHARE: Final = 0.1
DOUBTFUL_ROWS: Final = 20  # from this shortfall on, the table is no longer reported as delivered
LOST_ROWS: Final = 100  # from this shortfall on, a loss is reported once the slot has passed the rows


class Tally(NamedTuple):
    """One table's row and record counts since the last reset. Times are epoch seconds, or 0 if unset."""

    earlier: int = 0  # records from before the start whose rows may be counted after it
    rows: int = 0
    records: int = 0
    due: int = 0  # the rows that must have a record once the slot has passed `due_wal`
    due_wal: int = 0
    due_at: float = 0.0
    short_at: float = 0.0  # when the previous tally was reset with a shortfall

    @property
    def is_short(self) -> bool:
        """Whether significantly fewer records than rows were counted, for any reason."""
        return _exceeds(self.rows, self.records, DOUBTFUL_ROWS)


def with_due_rows(tally: Tally, at: float, wal_position: int) -> Tally:
    """If the tally has significantly fewer records than rows, mark the rows as due.

    Due rows must have a record in Kafka once the slot has passed `wal_position`.

    The tally is returned unchanged if rows are already due, or if delayed statistics or noise can explain the
    shortfall.
    """
    due = tally.rows - tally.earlier
    if tally.due or not _exceeds(due, tally.records, LOST_ROWS):
        return tally
    return tally._replace(due=due, due_wal=wal_position, due_at=at)


def lost_rows(tally: Tally) -> int:
    """Return the number of rows that were lost, or 0 if the shortfall is insignificant.

    Call this only after the slot has advanced past `tally.due_wal`.
    """
    return tally.due - tally.records if _exceeds(tally.due, tally.records, LOST_ROWS) else 0


def _exceeds(rows: int, records: int, at_least: int) -> bool:
    return rows - records >= max(at_least, rows * NOISE_SHARE)
