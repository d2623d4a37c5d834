"""Find our tables from within a handler, whatever `search_path` it has set.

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
    """Return `schema.table` in a handler whose consumer has found the table, and otherwise `table`."""
    schemas = table_schemas.get()
    if schemas is None or table not in schemas:
        return table
    return f"{schemas[table]}.{table}"
