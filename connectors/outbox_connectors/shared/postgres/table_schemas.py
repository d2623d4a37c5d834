"""Resolve this library's table names inside a handler, regardless of the handler's `search_path`.

At startup, a consumer looks up the schema of each table. During an attempt, unqualified table names resolve
to these schemas. Otherwise, a handler that selects a tenant's schema would not find the table, or would find
one with the same name that no worker reads.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar

# The schema of each table, by the table's name. Set in the context of an attempt.
table_schemas: ContextVar[Mapping[str, str] | None] = ContextVar("table_schemas", default=None)


def with_schema(table: str) -> str:
    """Qualify `table` with its schema inside a handler, if the schema is known. Otherwise return `table`."""
    schemas = table_schemas.get()
    if schemas is None or table not in schemas:
        return table
    return f"{schemas[table]}.{table}"
