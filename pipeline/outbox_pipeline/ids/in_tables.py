"""Read event ids from tables in bulk. PostgreSQL concatenates thousands of ids into each result row."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import Any, Final, LiteralString

import psycopg
from psycopg import sql
from psycopg.rows import TupleRow

from outbox_connectors.definition import CaptureShard
from outbox_pipeline import sql as statements
from outbox_pipeline.errors import Failed
from outbox_pipeline.ids.spool import Spool
from outbox_pipeline.servers import shard_filter
from outbox_pipeline.servers.outbox_shape import OutboxShape, beside_parameters

Connection = psycopg.Connection[TupleRow]
PAGES: Final = 4096  # pages of 8 kB for each query, so that its result stays small


def read(
    conn: Connection,
    shape: OutboxShape,
    tables: Sequence[sql.Identifier],
    since: datetime | None,
    into: Spool,
    *,
    until: int | None = None,
    shard: CaptureShard | None = None,
) -> None:
    """Add the event ids of the rows in `tables` to the on-disk collection `into`.

    The tables must have the outbox's columns. Three optional filters select the rows:

    - `since`: only events that occurred at or after this time.
    - `until`: only rows up to this position, the number by which the outbox orders its rows.
    - `shard`: only the rows of this shard.

    All tables are read from one snapshot, in a read-only transaction of its own. Raises psycopg errors.
    """
    of_shard = beside_parameters(shard_filter.condition(shard, shape.columns.get("aggregate_id", "")))
    compose = partial(shape.statement, of_shard=of_shard)
    _read(conn, compose, "ids_read_rows", tables, {"since": since, "until": until}, into)


def read_of_types(
    conn: Connection,
    shape: OutboxShape,
    tables: Sequence[sql.Identifier],
    since: datetime | None,
    types: Sequence[str],
    into: Spool,
) -> None:
    """Add the event ids of the rows in `tables` to the on-disk collection `into`.

    Works like `read`, but selects only the event types in `types`. An empty `types` selects all.
    """
    _read(
        conn, shape.statement, "ids_read_rows_of_types", tables, {"since": since, "types": list(types)}, into
    )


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
