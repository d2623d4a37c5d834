"""Upgrade a table that was created by an earlier release. Used for both the outbox and the inbox.

The CREATE TABLE statement is the only description of a table. The columns that an existing table may lack
are listed last, one per line, below the comment in `MARKER`. An upgrade adds those that are missing.

To change one of our tables, add a line below that comment. The column must be nullable or have a constant
default, so that adding it rewrites no rows and the previous release can still write to the table.
`tests/architecture/test_table_upgrades.py` rejects every other change.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from psycopg import sql

from outbox_connectors.shared.postgres import statements
from outbox_connectors.shared.postgres.migration_script import change_when, name_literal

MARKER: Final = "-- An upgrade adds the following columns to an existing table."
_COLUMN: Final = re.compile(r"^    ([a-z_]+) (.+?),?$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class AddedColumn:
    """A column that a table lacks if an earlier release created it."""

    table: sql.Identifier
    name: str
    definition: str  # type, default and constraints, in SQL

    @property
    def statement(self) -> sql.Composed:
        """The statement that adds the column. It locks the table briefly, and only the owner may run it."""
        return _compose(
            "add_column", table=self.table, column=sql.Identifier(self.name), type=sql.SQL(self.definition)
        )

    @property
    def is_missing_query(self) -> sql.Composed:
        """A query that returns a row if the table exists without this column. It takes no lock."""
        return _compose(
            "find_table_without_column", table=sql.SQL(name_literal(self.table)), column=self.name
        )

    @property
    def migration(self) -> str:
        """A statement that adds the column if it is missing and the current role owns the table."""
        query = self.is_missing_query.as_string(None).strip()
        condition = f"EXISTS ({query} AND pg_has_role(relowner, 'USAGE'))"
        return change_when(condition, f"{self.statement.as_string(None).strip()};")


def original_columns(create_statement: str) -> list[str]:
    """Return the names of a table's original columns, in order, omitting columns that an upgrade adds."""
    return [name for name, _ in _COLUMN.findall(create_statement.partition(MARKER)[0])]


def added_columns(table: sql.Identifier, create_statement: str) -> list[AddedColumn]:
    """Return the columns that an upgrade adds to `table`, given the statement that creates it."""
    columns, _, _ = create_statement.partition(MARKER)[2].partition("\n)")
    return [AddedColumn(table, name, definition) for name, definition in _COLUMN.findall(columns)]


def _compose(name: str, **places: object) -> sql.Composed:
    return sql.SQL(statements.read("outbox_connectors.shared.postgres", name)).format(**places)
