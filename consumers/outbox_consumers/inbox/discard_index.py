"""The partial index of discarded ids, which lets `inbox status` count them without a full scan.

The index is identified by its predicate, not by its name, because renaming an inbox does not rename its
indexes. PostgreSQL chooses the name.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import psycopg
from psycopg.sql import SQL, Composed, Identifier, Literal

from outbox_connectors.shared.postgres import table_locks
from outbox_consumers import sql
from outbox_consumers.inbox.claims import cursor_of
from outbox_consumers.inbox.retention import read_partitions


def statement_for_small_inbox(table: str) -> str:
    """Return a statement that creates the index if it is missing and the inbox is small."""
    inbox = sql.table(table)
    parts = {"find": _find(inbox), "create": _create(inbox, concurrently=False)}
    return sql.compose("create_discard_index_if_small", table, **parts).decode()


def exists(conn: psycopg.Connection[Any], table: str) -> bool:
    """Return whether the index exists and is valid."""
    return any(is_valid for _, is_valid in cursor_of(conn).execute(_find(sql.table(table))))


def build(conn: psycopg.Connection[Any], table: str, on_progress: Callable[[str], None]) -> None:
    """Build the index if it is missing, without blocking claims. `conn` must be in autocommit mode.

    This waits indefinitely for older transactions. An invalid index left by an interrupted build is replaced.
    """
    if exists(conn, table):
        return
    on_progress(f"partial index of {table}: building it, which may wait for open transactions")

    inbox = sql.table(table)
    schema = table.split(".", 1)[:-1]
    partitions = read_partitions(conn, table)
    if not partitions:
        _build_concurrently(conn, schema, table.split(".", 1)[-1])
        return

    # A partitioned table cannot be indexed concurrently, but its index adopts those of its partitions.
    for partition in partitions:
        with suppress(psycopg.errors.UndefinedTable):  # the day has expired meanwhile
            _build_concurrently(conn, schema, partition.name)
    adopt = partial(conn.execute, _create(inbox, concurrently=False))
    table_locks.run(conn, [inbox], adopt, on_progress=on_progress)


def _build_concurrently(conn: psycopg.Connection[Any], schema: list[str], name: str) -> None:
    table = Identifier(*schema, name)
    for index, is_valid in cursor_of(conn).execute(_find(table)).fetchall():
        if is_valid:
            return
        conn.execute(SQL(sql.get("drop_invalid_index")).format(index=Identifier(*schema, index)))
    conn.execute(_create(table, concurrently=True))


def _find(table: Identifier) -> Composed:
    return SQL(sql.get("find_discard_index")).format(table_name=Literal(table.as_string(None)))


def _create(table: Identifier, *, concurrently: bool) -> Composed:
    option = SQL("CONCURRENTLY" if concurrently else "")
    return SQL(sql.get("create_discard_index")).format(concurrently=option, table=table)
