"""The SQL statements that the pipeline sends to PostgreSQL, grouped into files by subject."""

from __future__ import annotations

from typing import LiteralString

from psycopg import sql

from outbox_connectors.definition import TableName
from outbox_connectors.shared.postgres import statements


def get(name: str, server_major: int = 0) -> LiteralString:
    """Return the newest variant of a statement that `server_major` supports. Raises KeyError if unknown."""
    return statements.read(__name__, name, server_major)


def compose(name: str, /, **places: object) -> sql.Composed:
    """Fill a statement's placeholders. A TableName is quoted, and any other plain value becomes a literal."""
    for place, value in places.items():
        if isinstance(value, TableName):
            places[place] = sql.Identifier(value.schema, value.name)
    return sql.SQL(get(name)).format(**places)
