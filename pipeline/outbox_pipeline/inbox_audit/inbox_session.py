"""Connect to a consumer's database, and explain the errors of a missing or forbidden inbox."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import psycopg

from outbox_connectors.errors import AccessDenied, Refused, UsageError
from outbox_connectors.shared.text.masking import Secret
from outbox_consumers import sql
from outbox_consumers.inbox import schema
from outbox_consumers.inbox.claims import inbox_incomplete, inbox_missing
from outbox_pipeline.servers import Connection, postgres
from outbox_pipeline.servers.postgres import trust


def location(conn: Connection) -> str:
    """Describe a connection's database name, host and port for use in messages."""
    return f"database {conn.info.dbname} at {conn.info.host}:{conn.info.port}"


def connect(dsn: str, command: str, table: str) -> Connection:
    """Connect to a consumer's database and check that its inbox tables are safe to use.

    A table is unsafe if an untrusted role owns it or has attached code to it, such as a trigger. That code
    would run with this session's privileges. Raises Refused for an unsafe table.

    `dsn` may point to a connection pooler. If `table` has no schema, it is looked up in the search_path.
    """
    if "%" in table:  # psycopg would take it for a placeholder, even within a quoted name
        raise UsageError(
            f"{table!r} cannot be the name of an inbox", remedy="use a name without a percent sign"
        )

    conn = postgres.connect(
        Secret(dsn), application_name=f"outboxctl {command}", pooler=True, given_as=postgres.CONSUMER_DSN
    )
    try:
        names = [*sql.tables(table).values(), sql.table(f"{table}_worker")]
        names += map(sql.table, sql.webhook_names(table).values())
        if untrusted := trust.find_untrusted(conn, [name.as_string(None) for name in names]):
            first = untrusted[0]
            remedy = f"connect as that role if it is the consumer's. Otherwise, {first.remedy}"
            raise Refused(first.why, where=first.object, remedy=remedy)
    except BaseException:
        conn.close()
        raise
    return conn


@contextmanager
def open_inbox_session(dsn: str, command: str, table: str) -> Iterator[Connection]:
    """Like `connect`, but convert errors about a missing inbox or privilege to one-line messages."""
    with connect(dsn, command, table) as conn, explaining_inbox_errors(conn, table):
        yield conn


@contextmanager
def explaining_inbox_errors(conn: Connection, table: str) -> Iterator[None]:
    """Convert database errors about a missing inbox or privilege to one-line messages."""
    try:
        yield
    except (psycopg.errors.UndefinedTable, psycopg.errors.UndefinedColumn) as error:
        if schema.find_missing_tables(conn, [table]):
            raise inbox_missing(table, location(conn)) from None
        raise inbox_incomplete(table, error, location(conn)) from None
    except psycopg.errors.InsufficientPrivilege as error:
        raise AccessDenied(
            str(error).splitlines()[0], remedy="run the command as the owner of the inbox"
        ) from None
