"""Quote names and values for SQL statements that a person will paste."""

from __future__ import annotations

from psycopg import sql

from outbox_pipeline.servers import shard_filter
from outbox_pipeline.watch.sources.sample import WatchedNames

# The categories R and T of pg_get_keywords(), which need quotes to name a schema, table or publication.
_RESERVED_WORDS = """
all analyse analyze and any array as asc asymmetric authorization binary both case cast check collate
collation column concurrently constraint create cross current_catalog current_date current_role
current_schema current_time current_timestamp current_user default deferrable desc distinct do else end
except false fetch for foreign freeze from full grant group having ilike in initially inner intersect into
is isnull join lateral leading left like limit localtime localtimestamp natural not notnull null offset on
only or order outer overlaps placing primary references returning right select session_user similar some
symmetric system_user table tablesample then to trailing true union unique user using variadic verbose when
where window with
"""


def quoted(text: str) -> str:
    """Quote a value for a SQL statement that a person will paste."""
    return sql.Literal(text).as_string(None).strip()


def identifier(name: str) -> str:
    """Quote an SQL identifier if necessary."""
    plain = (
        name.isascii() and name.replace("_", "a").isalnum() and name == name.lower() and not name[0].isdigit()
    )
    return name if plain and name not in _RESERVED_WORDS.split() else '"' + name.replace('"', '""') + '"'


def table(name: str) -> str:
    """Quote `schema.table` for a SQL statement that a person will paste."""
    schema, _, relation = name.partition(".")
    return f"{identifier(schema)}.{identifier(relation)}"


def add_table(names: WatchedNames) -> str:
    """Return the SQL statement that adds the outbox table to the publication.

    If the pipeline is sharded, the statement includes the shard's row filter.
    """
    row_filter = shard_filter.where(names.shard, names.key_column).as_string(None)
    return f"ALTER PUBLICATION {identifier(names.publication)} ADD TABLE {table(names.table)}{row_filter}"
