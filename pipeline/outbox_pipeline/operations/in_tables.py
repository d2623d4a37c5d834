"""Read event ids from tables in bulk. PostgreSQL concatenates thousands of ids into each result row."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import Any, Final, LiteralString

import psycopg
from psycopg import sql

from outbox_pipeline import sql as statements
from outbox_pipeline.errors import Failed
from outbox_pipeline.operations.spool import Spool
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.outbox_shape import OutboxShape

PAGES: Final = 4096  # pages of 8 kB for each query, so that its result stays small


def read(
    conn: Connection,
    shape: OutboxShape,
    tables: Sequence[sql.Identifier],
    since: datetime | None,
    types: Sequence[str],
    into: Spool,
) -> None:
    """Add the ids of the events in `tables` that occurred from `since` on and have one of `types` to `into`.

    An empty `types` selects all. The tables must have the outbox's columns, and are read from one snapshot.
    """
    _read(conn, shape.statement, "ids_read_rows", tables, {"since": since, "types": list(types)}, into)


def read_applied(conn: Connection, inbox: sql.Identifier, consumer: str | None, into: Spool) -> None:
    """Read the ids of the events that a consumer has applied. Raises Failed if the inbox does not exist."""
    try:
        _read(conn, _of_inbox, "ids_read_inbox", [inbox], {"consumer": consumer}, into)
    except (psycopg.errors.UndefinedTable, psycopg.errors.UndefinedColumn) as error:
        problem = error.diag.message_primary or "there is no such inbox"
        raise Failed(problem, remedy="name the inbox with --inbox-table") from error


def _of_inbox(name: LiteralString, *, table: sql.Composable) -> sql.Composed:
    return sql.SQL(statements.get(name)).format(inbox=table)


def _read(
    conn: Connection,
    compose: Callable[..., sql.Composed],
    name: LiteralString,
    tables: Sequence[sql.Identifier],
    values: Mapping[str, Any],
    into: Spool,
) -> None:
    """Read ids from `tables` into `into`, with one query per range of table pages.

    All queries share one snapshot, so that no row is read twice or missed.
    """
    with conn.transaction(), conn.cursor(binary=True) as cursor:
        cursor.execute(statements.get("audit_set_snapshot"))
        for table in tables:
            of = {"name": table.as_string(conn)}
            pages = cursor.execute(statements.get("ids_read_pages"), of).fetchone()
            query = compose(name, table=table)
            for page in range(0, pages[0] if pages else 0, PAGES):
                ends = {"from_row": f"({page},0)", "to_row": f"({page + PAGES},0)"}
                for bucket, packed in cursor.execute(query, {**values, **ends}, binary=True):
                    into.put(bucket, packed)
