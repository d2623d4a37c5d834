"""Find tables and functions that would run an untrusted role's code in an administrator's session.

Any role with CREATE on a schema can create a table under one of our names and attach a trigger to it. The
trigger then runs with the privileges of whoever writes to the table. Existing tables and functions are
therefore used only if they, and everything they call, are owned by a trusted role.

The trusted roles are superusers, the database owner, the owner of the table's schema, the session's own role,
and any role whose privileges the session inherits. `GuardedConnection` applies the check to every statement.
Call this module's functions directly only to fail early, or to skip an untrusted table.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final, Self

import psycopg
from psycopg import sql
from psycopg.rows import class_row, tuple_row

from outbox_connectors.definition import Definition, Outbox, TableName
from outbox_connectors.errors import Refused
from outbox_pipeline import sql as statements
from outbox_pipeline.servers.postgres.auxiliary_tables import SUFFIXES


@dataclass(frozen=True, slots=True)
class TrustPolicy:
    """Which roles a session trusts. `owner` is an additional trusted role, from `outbox.owner`.

    `named_by_operator` is False if the database and table come from a connector's configuration. The author
    of that configuration could own both, so the database and schema owners are then only partly trusted.
    Only their plain tables can be used, and only if reading the table would run none of their code.
    """

    owner: str = ""
    named_by_operator: bool = True

    @classmethod
    def of(cls, definition: Definition) -> Self:
        return cls(named_by_operator=False) if definition.observed else cls(definition.outbox.owner)


NAMED_BY_OPERATOR: Final = TrustPolicy()
NAMED_BY_CONNECTOR: Final = TrustPolicy(named_by_operator=False)


@dataclass(frozen=True, slots=True)
class Untrusted:
    """A table or function that an untrusted role owns, or that would run such a role's code."""

    object: str
    owner: str
    what: str  # describes the untrusted code; empty if `owner` owns the object itself

    @property
    def why(self) -> str:
        """The reason the object is untrusted, such as "belongs to role eve, which is not trusted"."""
        who = f"role {self.owner}, which is not trusted"
        return f"{self.what}, which belongs to {who}" if self.what else f"belongs to {who}"

    @property
    def remedy(self) -> str:
        return "review its code, then drop it or transfer it to the owner of the database or schema"

    @property
    def remedy_in_outbox(self) -> str:
        """The remedy for an outbox object, which also suggests trusting its owner through `outbox.owner`."""
        return f"{self.remedy}; if your migrations run as {self.owner}, set outbox.owner to that role"


@dataclass(frozen=True, slots=True)
class CheckedTables:
    """The result of `check`: the tables that exist, and the untrusted objects that were found."""

    existing: list[str]
    untrusted: list[Untrusted]


def find_untrusted(
    conn: psycopg.Connection[Any],
    tables: Sequence[str],
    policy: TrustPolicy = NAMED_BY_OPERATOR,
    functions: Sequence[str] = (),
) -> list[Untrusted]:
    """Find the tables and functions that belong to an untrusted role or would run its code.

    `tables` and `functions` must be quoted as in SQL, and are ignored if they do not exist. The check is a
    single catalog query. It takes no lock and does not run code owned by other roles.
    """
    return check(conn, tables, policy, functions).untrusted


def check(
    conn: psycopg.Connection[Any],
    tables: Sequence[str],
    policy: TrustPolicy,
    functions: Sequence[str] = (),
    *,
    repeated: bool = False,
) -> CheckedTables:
    """Like `find_untrusted`, but also report which of the tables exist, using the same snapshot.

    With `repeated`, the query is prepared for these tables, because planning takes most of its time.
    """
    wanted = {
        "tables": list(tables),
        "functions": list(functions),
        "named_by_operator": policy.named_by_operator,
    }
    query = statements.get("read_untrusted_objects")
    with _disable_jit(conn), conn.cursor(row_factory=tuple_row) as cursor:
        if repeated:  # a prepared statement with parameters would still be planned anew each time
            literals = {name: sql.Literal(value).as_string(conn) for name, value in wanted.items()}
            cursor.execute((query % literals).encode(conn.info.encoding), prepare=True)
        else:
            cursor.execute(query, wanted)
        ((existing, untrusted),) = cursor.fetchall()
    return CheckedTables(existing, [Untrusted(*row) for row in untrusted if row[1] != policy.owner])


@contextmanager
def _disable_jit(conn: psycopg.Connection[Any]) -> Iterator[None]:
    """Run the block in a transaction without JIT, if the session may be behind a pooler.

    `connect` marks such a session with `prepare_threshold = None`. All other sessions already have JIT turned
    off, so they need no transaction.
    """
    if conn.prepare_threshold is not None:
        yield
        return
    with conn.transaction():
        conn.execute(statements.get("set_jit_off"), {"local": True})
        yield


def find_untrusted_of_outbox(
    conn: psycopg.Connection[Any], table: TableName, policy: TrustPolicy = NAMED_BY_OPERATOR
) -> list[Untrusted]:
    """Return the outbox's database objects that could run code written by an untrusted role."""
    names = (table.name, *(f"{table.name}_{suffix}" for suffix in SUFFIXES))
    tables = [sql.Identifier(table.schema, name).as_string(None) for name in names]
    functions = [
        sql.Identifier(table.schema, f"{table.name}_{trigger}").as_string(None) + "()"
        for trigger in ("wake_relay", "keep_rows")
    ]
    return find_untrusted(conn, tables, policy, functions if policy.named_by_operator else [])


def refuse_first(untrusted: Sequence[Untrusted]) -> None:
    """Raise Refused if `untrusted` lists any database objects. The error names the first one."""
    if untrusted:
        raise Refused(untrusted[0].why, where=untrusted[0].object, remedy=untrusted[0].remedy)


def refuse_untrusted(conn: psycopg.Connection[Any], outbox: Outbox) -> None:
    """Raise Refused if `find_untrusted_of_outbox` finds anything."""
    if untrusted := find_untrusted_of_outbox(conn, outbox.table, TrustPolicy(outbox.owner)):
        raise Refused(untrusted[0].why, where=untrusted[0].object, remedy=untrusted[0].remedy_in_outbox)


def refuse_overloads(conn: psycopg.Connection[Any]) -> None:
    """Raise Refused if an untrusted role has a function or operator in `search_path` with a built-in name.

    PostgreSQL prefers such an overload if its argument types match better (CVE-2018-1058).
    """
    with conn.cursor(row_factory=class_row(Untrusted)) as cursor:
        refuse_first(cursor.execute(statements.get("read_untrusted_overloads")).fetchall())
