"""Build a single migration statement that creates only the missing objects. Needs no server."""

from __future__ import annotations

from collections.abc import Iterable

from psycopg import sql

from outbox_connectors.shared.postgres import statements


def script(table: sql.Identifier, parts: Iterable[str]) -> str:
    """Return a DO block that runs `parts`, unless `table` exists and belongs to another role."""
    text = statements.read("outbox_connectors.shared.postgres", "migration_of_tables")
    return text.format(name=name_literal(table), statements="\n".join(parts)).strip()


def when(condition: str, text: str) -> str:
    """Return a part that runs the statements in `text` only if an SQL condition holds."""
    return f"IF {condition} THEN\n{text}\nEND IF;"


def when_missing(relation: sql.Identifier, text: str) -> str:
    """Return a part that runs the statements in `text` only if a relation does not exist.

    IF NOT EXISTS is not enough, because PostgreSQL takes its locks before it checks for existence.
    """
    return when(f"to_regclass({name_literal(relation)}) IS NULL", text)


def change_when(condition: str, text: str) -> str:
    """Return a statement that runs `text` if an SQL condition holds, and waits at most 1 s for a lock.

    Use it to change a table that is in use, because writers queue behind a statement that waits for a lock.
    """
    block = statements.read("outbox_connectors.shared.postgres", "migration_of_live_table")
    return f"{block.format(condition=condition, statements=text).strip()};"


def name_literal(name: sql.Identifier) -> str:
    """Return a quoted name as a string literal, which is what `to_regclass` takes."""
    return sql.quote(name.as_string(None))
