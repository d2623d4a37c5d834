"""Find existing tables and functions that would run code of an untrusted role in an administrator's session.

A role that may create objects in a schema can create a table with a name that we use, and give it a trigger
that runs with the rights of the session that writes. So existing tables and functions are used only if they
and everything they call belong to a trusted role: a superuser, the owner of the database or of the table's
schema, the session's own role, or a role whose rights it has as a member.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import psycopg
from psycopg import sql
from psycopg.rows import class_row

from outbox_connectors.definition import TableName
from outbox_connectors.errors import Refused
from outbox_pipeline import sql as statements

# The suffixes of the outbox's auxiliary tables, whose names begin with the outbox's name.
SUFFIXES = (
    "default",
    "road",
    "gap",
    "relay",
    "relay_batch",
    "dead_letter",
    "history",
    "history_default",
    "replay",
)


@dataclass(frozen=True, slots=True)
class Untrusted:
    """An object that we use and that belongs to an untrusted role, or would run code of such a role."""

    object: str
    owner: str
    what: str  # what the owner's code is; empty: the object itself

    @property
    def why(self) -> str:
        """The problem, without the object's name."""
        who = f"role {self.owner}, which is not trusted"
        return f"{self.what}, which belongs to {who}" if self.what else f"belongs to {who}"

    @property
    def remedy(self) -> str:
        """What to do next. Inspect the object before you change its owner: its code would be trusted then."""
        return "look at what it does; drop it, or let its owner be the owner of the database or of the schema"


def find_untrusted(
    conn: psycopg.Connection[Any], tables: Sequence[str], functions: Sequence[str] = ()
) -> list[Untrusted]:
    """Return those of the tables and functions that are not trusted. One query on catalogs, no lock.

    Names are quoted as in SQL. Ignores names that do not exist. Runs no code of other roles.
    """
    wanted = {"tables": list(tables), "functions": list(functions)}
    with psycopg.Cursor(conn, row_factory=class_row(Untrusted)) as cursor:
        return cursor.execute(statements.get("read_untrusted_objects"), wanted).fetchall()


def find_untrusted_of_outbox(
    conn: psycopg.Connection[Any], table: TableName, owner: str = ""
) -> list[Untrusted]:
    """Return the untrusted objects among an outbox table, its auxiliary tables and the relay's function.

    `owner` is an additional trusted role, named by `outbox.owner`.
    """
    names = (table.name, *(f"{table.name}_{suffix}" for suffix in SUFFIXES))
    wake = sql.Identifier(table.schema, f"{table.name}_wake_relay").as_string(None)
    found = find_untrusted(
        conn, [sql.Identifier(table.schema, name).as_string(None) for name in names], [f"{wake}()"]
    )
    return [one for one in found if one.owner != owner]


def refuse_first(found: Sequence[Untrusted]) -> None:
    """Raise Refused for the first of these objects, if any."""
    if found:
        raise Refused(found[0].why, where=found[0].object, remedy=found[0].remedy)
