"""Sample a large table, so that routine queries do not have to read all of it.

The inbox has no index on `received_at`. A B-tree index would make a batch of claims about 50% more expensive.
Once table space is reused, a BRIN index would add about 20%, and a search for old rows would match every
block range.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

import psycopg
from psycopg.rows import tuple_row
from psycopg.sql import SQL, Composable

from outbox_consumers import sql

MIN_PERCENT: Final = 1.0


@dataclass(frozen=True, slots=True)
class BlockSample:
    """A percentage of a table's blocks. All statements that use the same sample read the same blocks."""

    percent: float
    seed: int = 0

    @property
    def is_whole(self) -> bool:
        return self.percent >= 100

    @property
    def clause(self) -> Composable:
        """The sampling clause that follows the table name in a query."""
        if self.is_whole:
            return SQL("")  # TABLESAMPLE would rule out the indexes
        return SQL("TABLESAMPLE SYSTEM ({}) REPEATABLE ({})").format(self.percent, self.seed)

    def extrapolate(self, rows: int) -> int:
        """Estimate the number of rows in the table from the number in the sample."""
        return round(rows * 100 / self.percent)


WHOLE_TABLE: Final = BlockSample(100)


def choose_sample(conn: psycopg.Connection[Any], table: str, min_blocks: int, seed: int = 0) -> BlockSample:
    """Return a sample of `min_blocks` blocks or MIN_PERCENT, whichever is more, up to the whole table."""
    values = {"table": sql.table(table).as_string(None)}
    ((blocks,),) = psycopg.Cursor(conn, row_factory=tuple_row).execute(sql.get("count_blocks"), values)
    if blocks <= min_blocks:
        return WHOLE_TABLE
    return BlockSample(max(MIN_PERCENT, 100 * min_blocks / blocks), seed)
