"""The outbox's auxiliary tables, each named `<outbox>_<suffix>`.

Upgrades, migrations, the Alembic filter and the ownership check all use this list.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from psycopg import sql

from outbox_connectors.definition import TableName
from outbox_connectors.shared.postgres import table_upgrades
from outbox_connectors.shared.postgres.table_upgrades import AddedColumn
from outbox_pipeline import sql as statements

# The tables that exist from the start: suffix -> the statements that create the table and its indexes.
CREATED: Final[Mapping[str, tuple[str, ...]]] = {
    "heartbeat": ("heartbeat_create",),
    "checkpoint": ("checkpoint_create",),
    "dedup": ("dedup_create", "dedup_create_index"),
    "gap": ("gap_create",),
    "write_off": ("write_off_create",),
}
# All tables that define their own columns: suffix -> the CREATE TABLE statement. Tables that are not in
# CREATED are created on demand.
CREATE_STATEMENTS: Final[Mapping[str, str]] = {
    **{suffix: names[0] for suffix, names in CREATED.items()},
    "publisher": "publisher_create_table",
    "relay": "relay_create_settings",
    "relay_batch": "relay_create_batch",
    "dead_letter": "relay_create_dead_letter",
    "history": "relay_create_history",
    "replay": "replay_create_log",
}
SUFFIXES: Final = ("default", *CREATE_STATEMENTS, "history_default")


def name(outbox: TableName, suffix: str) -> TableName:
    """Return the name of one of the outbox's auxiliary tables."""
    return TableName(outbox.schema, f"{outbox.name}_{suffix}")


def ddl(outbox: TableName, suffix: str) -> tuple[sql.Composed, ...]:
    """Return the statements that create one of the tables in CREATED.

    In the templates, `{table}` is that table, and a suffix such as `{gap}` is the table with that suffix.
    """
    places = {other: sql.Identifier(outbox.schema, name(outbox, other).name) for other in SUFFIXES}
    places["table"] = places[suffix]
    return tuple(statements.compose(statement, **places) for statement in CREATED[suffix])


def original_columns(suffix: str) -> list[str]:
    """Return the columns that a table has in every release, in order."""
    return table_upgrades.original_columns(statements.get(CREATE_STATEMENTS[suffix]))


def added_columns(outbox: TableName, suffix: str) -> list[AddedColumn]:
    """Return the columns that may be missing from a table created by an earlier release."""
    table = sql.Identifier(outbox.schema, name(outbox, suffix).name)
    return table_upgrades.added_columns(table, statements.get(CREATE_STATEMENTS[suffix]))
