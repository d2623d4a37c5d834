"""All SQL statements of the consumers, in one file for each topic."""

from __future__ import annotations

from typing import Final, LiteralString

from psycopg import sql

from outbox_connectors.shared.clients import statements

PARKED_SUFFIX: Final = " (parked)"  # follows the consumer's name in the job table's rows of parked events


def get(name: str, server_major: int = 0) -> LiteralString:
    """Return the text of the SQL statement `name`."""
    return statements.read(__name__, name, server_major)


def compose(name: str, **parts: sql.Composable) -> bytes:
    """Return the statement `name` with its `{placeholders}` filled in, as bytes that can be reused."""
    return sql.SQL(get(name)).format(**parts).as_bytes(None)


def table(name: str) -> sql.Identifier:
    """Quote `table` or `schema.table`."""
    return sql.Identifier(*name.split(".", 1))


def role(name: str) -> sql.Identifier:
    """Quote the name of a role."""
    return sql.Identifier(name)


def dead_letter(inbox: str) -> sql.Identifier:
    """Quote the name of an inbox's table of dead letters."""
    return table(f"{inbox}_dead_letter")


def job(inbox: str) -> sql.Identifier:
    """Quote the name of an inbox's table of jobs and parked events."""
    return table(f"{inbox}_job")


def journal(inbox: str) -> sql.Identifier:
    """Return the quoted name of an inbox's journal table."""
    return table(f"{inbox}_journal")


def tables(inbox: str) -> dict[str, sql.Identifier]:
    """Return the quoted names of an inbox's tables, keyed by their SQL placeholder names."""
    return {
        "inbox": table(inbox),
        "dead_letter": dead_letter(inbox),
        "job": job(inbox),
        "journal": journal(inbox),
        "member": table(f"{inbox}_member"),
        "attempt": table(f"{inbox}_attempt"),
        "group": table(f"{inbox}_group"),
    }
