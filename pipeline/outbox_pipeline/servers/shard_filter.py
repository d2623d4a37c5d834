"""Build the SQL condition that selects a shard's rows, for publication row filters and queries. Pure.

A row's shard is determined by `hashtext(aggregate_id)` modulo the number of shards. `hashtext` is used for
three reasons:

- It is an immutable built-in function, the only kind that a row filter may call.
- It is cheap, and every slot evaluates its filter for every row.
- Its results are the same in every major version, because hash indexes store them and survive pg_upgrade.

The hash can be negative. A bit mask removes the sign, because `abs` would fail for -2**31.
"""

from __future__ import annotations

from typing import Final

from psycopg import sql

from outbox_connectors.definition import CaptureShard, Definition

OLDEST_POSTGRES: Final = 15  # the first version with row filters
KEY_TYPES: Final = ("text", "character varying")  # a row filter may not cast other types to text


def condition(shard: CaptureShard | None, key: str) -> sql.Composable:
    """Return the SQL condition on column `key` that selects a shard's rows, or `true` if `shard` is None."""
    return sql.SQL(_text(shard, sql.Identifier(key).as_string(None)) if shard else "true")


def where(shard: CaptureShard | None, key: str) -> sql.Composable:
    """Return the WHERE clause for a shard's publication, or empty SQL if `shard` is None."""
    return sql.SQL(" WHERE {}").format(condition(shard, key)) if shard else sql.SQL("")


def key_of(definition: Definition) -> str:
    """Return the name of the column whose hash decides the shard."""
    return definition.outbox.column("aggregate_id")


def matches(live: str | None, shard: CaptureShard | None, key: str) -> bool:
    """Return whether a row filter, as pg_get_expr prints it, selects exactly the rows of the shard."""
    if shard is None:
        return live is None
    names = (key, sql.Identifier(key).as_string(None))
    return any(live == _text(shard, value) for name in names for value in (name, f"({name})::text"))


def _text(shard: CaptureShard, value: str) -> str:
    return f"(((hashtext({value}) & 2147483647) % {shard.count}) = {shard.number - 1})"
