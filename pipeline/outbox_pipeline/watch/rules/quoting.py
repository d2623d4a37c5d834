"""Quote names and values for SQL statements that a person will paste."""

from __future__ import annotations

from psycopg import sql

from outbox_pipeline.servers import shard_filter
from outbox_pipeline.watch.sources.sample import WatchedNames


def quoted(text: str) -> str:
    """Quote a value for a SQL statement that a person will paste."""
    return sql.Literal(text).as_string(None).strip()


def identifier(name: str) -> str:
    """Quote an SQL identifier unless it is a plain lowercase name."""
    plain = (
        name.isascii() and name.replace("_", "a").isalnum() and name == name.lower() and not name[0].isdigit()
    )
    return name if plain else '"' + name.replace('"', '""') + '"'


def table(name: str) -> str:
    """Quote `schema.table` for a SQL statement that a person will paste."""
    schema, _, relation = name.partition(".")
    return f"{identifier(schema)}.{identifier(relation)}"


def add_table(names: WatchedNames) -> str:
    """Return the statement that adds the outbox to the publication; for a shard, with its row filter."""
    row_filter = shard_filter.where(names.shard, names.key_column).as_string(None)
    return f"ALTER PUBLICATION {identifier(names.publication)} ADD TABLE {table(names.table)}{row_filter}"
