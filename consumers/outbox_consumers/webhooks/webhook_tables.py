"""Define and query the tables that webhooks add to a durable inbox.

Each delivery is a row in the inbox's job table. Its consumer name is the constant CONSUMER, and its payload
is the request body. Its topic column holds the endpoint's name. Jobs are ordered per topic and key, so
deliveries are ordered per endpoint and key.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any, Final

import psycopg
from psycopg import errors
from psycopg.rows import dict_row
from psycopg.sql import SQL, Composable, Identifier, Literal

from outbox_connectors.errors import Refused
from outbox_connectors.shared.postgres.table_schemas import with_schema
from outbox_connectors.shared.text.quantities import some_of
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_consumers import sql
from outbox_consumers.errors import InboxDenied, InboxUnusable, UsageError
from outbox_consumers.inbox.claims import DEFAULT_TABLE
from outbox_consumers.inbox.schema import Step, index_name

CONSUMER: Final = sql.WEBHOOKS_CONSUMER
_INIT: Final = sentence("run {}", outboxctl("inbox init --webhooks"))


def placeholders(table: str) -> dict[str, Composable]:
    """Return the identifiers and literals to substitute into the webhook SQL templates."""
    parts = {"consumer": Literal(CONSUMER), "this_database": SQL(sql.get("webhook_this_database").strip())}
    return {kind: sql.table(name) for kind, name in sql.webhook_names(table).items()} | parts


@cache
def compose(name: str, table: str) -> bytes:
    """Load the SQL statement called `name` and fill in the names of the webhook tables."""
    return sql.compose(name, table, **placeholders(table))


def steps(table: str = DEFAULT_TABLE, roles: Sequence[str] = ()) -> tuple[Step, ...]:
    """Return the idempotent DDL steps that add webhook support to a durable inbox."""

    def step(kind: str, name: str, statement: str, **parts: Composable) -> Step:
        return Step(kind, name, sql.compose(statement, table, **placeholders(table), **parts).decode())

    endpoint, attempt, status = sql.webhook_names(table).values()
    by_endpoint, ready = (index_name(table, end) for end in ("webhook_by_endpoint", "job_webhook"))
    return (
        step("table", endpoint, "webhook_create_endpoint"),
        step("format", f"of {endpoint}", "webhook_record_database"),
        step("table", attempt, "webhook_create_attempt"),
        step("index", by_endpoint, "webhook_create_attempt_index", index=Identifier(by_endpoint)),
        step("index", ready, "webhook_create_ready_index", index=Identifier(ready)),
        step("view", status, "webhook_create_status"),
        *(step("rights", f"of {role} on {endpoint}", "webhook_grant", role=sql.role(role)) for role in roles),
    )


def move_step(table: str) -> Step:
    """Return the step that lets this database send to the endpoints of the database that it replaces."""
    return Step(
        "database", f"of {sql.webhook_names(table)['endpoint']}", compose("webhook_move", table).decode()
    )


def find_copied(conn: psycopg.Connection[Any], table: str) -> list[str]:
    """Return the endpoints to which this database must not send, because they were added in another one."""
    return [row["name"] for row in execute(conn, table, "webhook_find_copied")]


def copy_refusal(endpoints: Sequence[str]) -> Refused:
    """Return the error that explains why these endpoints get no requests."""
    return Refused(
        f"no webhooks are sent to {some_of(endpoints)}, because this database is a copy of the one in which "
        "these endpoints were added",
        remedy="if it replaces that database, after a move, restore or major upgrade, run "
        f"{outboxctl('inbox init --moved')}. If it is a copy for staging, remove these endpoints with "
        f"{outboxctl('webhooks remove')}",
    )


def execute(
    conn: psycopg.Connection[Any], table: str, statement: str, **values: object
) -> psycopg.Cursor[dict[str, Any]]:
    """Execute a named SQL statement on the webhook tables, and return the cursor.

    It is not prepared, because a query plan made for an empty table could stay in use after the table has
    grown.

    Raises InboxUnusable if the webhook tables are missing, and InboxDenied if a privilege is missing.
    """
    if conn.info.encoding == "ascii":  # psycopg would return text as bytes, which match no event type
        raise UsageError("the connection's encoding is SQL_ASCII", remedy="connect with client_encoding=UTF8")
    cursor = psycopg.Cursor(conn, row_factory=dict_row)
    try:
        return cursor.execute(compose(statement, with_schema(table)), values, prepare=False)
    except errors.UndefinedTable:
        raise InboxUnusable(f"{table} has no tables for webhooks", remedy=str(_INIT)) from None
    except errors.UndefinedColumn:
        raise InboxUnusable(
            f"the tables for webhooks of {table} are out of date", remedy=str(_INIT)
        ) from None
    except errors.InsufficientPrivilege as error:
        raise InboxDenied(str(error).splitlines()[0], remedy=f"{_INIT} --grant <this role>") from None
