"""The tables beside the outbox, each named `<outbox>_<suffix>`.

This is the one list of them. Migrations, `outboxctl ddl`, Alembic's filter and the check of owners follow it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from psycopg import sql

from outbox_connectors.definition import TableName
from outbox_pipeline import sql as statements

# The tables that exist from the start: suffix -> the statements that create the table and its indexes.
CREATED: Final[Mapping[str, tuple[str, ...]]] = {
    "heartbeat": ("heartbeat_create",),
    "checkpoint": ("checkpoint_create",),
    "dedup": ("dedup_create", "dedup_create_index"),
    "gap": ("gap_create",),
    "write_off": ("write_off_create",),
}
# The tables that a command creates when it needs them.
_ON_DEMAND: Final = (
    "publisher",
    "relay",
    "relay_batch",
    "dead_letter",
    "history",
    "history_default",
    "replay",
)
SUFFIXES: Final = ("default", *CREATED, *_ON_DEMAND)


def name(outbox: TableName, suffix: str) -> TableName:
    """Return the name of one of the outbox's auxiliary tables."""
    return TableName(outbox.schema, f"{outbox.name}_{suffix}")


def ddl(outbox: TableName, suffix: str) -> tuple[sql.Composed, ...]:
    """Return the statements that create a table of CREATED.

    In them `{table}` is that table, and any suffix, such as `{gap}`, is the table of that suffix.
    """
    places = {other: sql.Identifier(outbox.schema, name(outbox, other).name) for other in SUFFIXES}
    places["table"] = places[suffix]
    return tuple(statements.compose(statement, **places) for statement in CREATED[suffix])


def columns(suffix: str) -> list[str]:
    """Return the columns of a table of CREATED, in order."""
    return re.findall(r"^    ([a-z_]+) ", statements.get(CREATED[suffix][0]), re.MULTILINE)
