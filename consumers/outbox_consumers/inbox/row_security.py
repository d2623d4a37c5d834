"""Restrict roles that share an inbox to the rows of their own consumers.

This uses PostgreSQL's row-level security. Each table gets a permissive policy that allows every row to every
role, so roles that are not restricted keep their access. Each restricted role also gets a restrictive policy,
which limits it to the rows of its consumers (PostgreSQL docs, CREATE POLICY).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from typing import Any, Final
from uuid import uuid4

import psycopg
from psycopg import errors
from psycopg.sql import SQL, Composable, Identifier, Literal

from outbox_connectors.shared.text.shell import outboxctl
from outbox_consumers import sql
from outbox_consumers.errors import InboxUnusable, UsageError
from outbox_consumers.inbox.claims import claim, cursor_of
from outbox_consumers.inbox.schema import Step

_SUFFIXES: Final = ("", "_dead_letter", "_job", "_journal", "_member", "_attempt", "_group", "_position")
# The statements that restrict a role, by the prefix of the policy's name.
_USUAL_POLICIES: Final = {"": "create_consumer_policy"}
_READABLE_BY_ALL: Final = {
    "": "create_group_policy",
    "update_": "create_group_update_policy",
    "delete_": "create_group_delete_policy",
}
_POLICIES_BY_SUFFIX: Final = {
    "_journal": {"": "create_journal_policy"},
    "_group": _READABLE_BY_ALL,
    "_position": _READABLE_BY_ALL,
}


def steps(table: str, roles: Sequence[str], consumers: Sequence[str], *, jobs: bool) -> tuple[Step, ...]:
    """Return the DDL steps that restrict `roles` to the inbox rows that belong to `consumers`.

    The steps create row-level security policies, replacing any that were created for these roles
    earlier. If `jobs` is true, the table of workers is restricted too. Returns no steps if
    `consumers` is empty.

    Three tables have different rules. In the journal, a role sees its own entries and all entries about
    expired ids. In the tables of groups and positions, it can read all rows, so that a renamed consumer can
    find its former name.
    """
    if not consumers:
        return ()

    planned: list[Step] = []
    for suffix in _SUFFIXES + (("_worker",) if jobs else ()):
        name = table + suffix
        ends = ("", sql.PARKED_SUFFIX) if suffix == "_job" else ("",)
        names = SQL(", ").join(Literal(consumer + end) for consumer in consumers for end in ends)

        statements = [*_replace_policy("create_open_policy", name, "outbox_all_roles")]
        for role in roles:
            for prefix, create in _POLICIES_BY_SUFFIX.get(suffix, _USUAL_POLICIES).items():
                statements += _replace_policy(
                    create, name, prefix + _policy_of(role), role=sql.role(role), consumers=names
                )
        statements.append(sql.compose("enable_row_security", table, table=sql.table(name)))
        planned.append(Step("policies", f"on {name}", b";\n".join(map(bytes.rstrip, statements)).decode()))
    return tuple(planned)


def check_roles(conn: psycopg.Connection[Any], table: str, roles: Sequence[str]) -> None:
    """Raise UsageError if any of the roles would bypass the inbox's row-level security policies."""
    values = {"roles": list(roles), "table": sql.table(table).as_string(None)}
    row = cursor_of(conn).execute(sql.get("find_unrestrictable_roles"), values).fetchone()
    if row:
        raise UsageError(
            f"role {row[0]} cannot be restricted: it has BYPASSRLS or the rights of the owner of {table}",
            remedy="run the consumer with a dedicated role",
        )


def check_consumer(conn: psycopg.Connection[Any], table: str, consumer: str) -> None:
    """Raise InboxUnusable if the session's role is not allowed to claim events for this consumer.

    The check makes a test claim and rolls it back.
    """
    cursor = cursor_of(conn)
    cursor.execute("BEGIN")
    try:
        claim(conn, consumer, [uuid4()], table=table)
    except errors.InsufficientPrivilege:
        raise InboxUnusable(
            f"this database role may not record events in {table} for the consumer {consumer!r}",
            remedy="connect with that consumer's role, or run "
            f"{outboxctl('inbox init --grant <this role>')} with one --consumer for each consumer that uses "
            "this role",
        ) from None
    finally:
        cursor.execute("ROLLBACK")


def _replace_policy(create: str, table: str, policy: str, **parts: Composable) -> Iterator[bytes]:
    for statement in ("drop_policy", create):
        yield sql.compose(statement, table, table=sql.table(table), policy=Identifier(policy), **parts)


def _policy_of(role: str) -> str:
    """Return the name of a role's row-level security policy.

    The name includes a hash of the role, so it stays unique even if PostgreSQL truncates it to 63 bytes.
    """
    return f"outbox_{hashlib.sha256(role.encode()).hexdigest()[:8]}_{role}"
