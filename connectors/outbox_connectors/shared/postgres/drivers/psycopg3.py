"""The psycopg 3 adapter. It uses the standard cursors, regardless of the connection's factories."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

import psycopg
from psycopg import pq
from psycopg.adapt import Dumper
from psycopg.rows import tuple_row

from outbox_connectors.shared.postgres.drivers.protocol import PackedIds, Rows, Values, closed

_UUID_ARRAY_OID: Final = 2951
_WITH_ROWS: Final = re.compile(r"\A(--.*\n)*SELECT\b|\bRETURNING\b")
C = TypeVar("C", bound=psycopg.BaseConnection[Any])


class PackedIdsDumper(Dumper):
    """A psycopg adapter that sends a `PackedIds` value to PostgreSQL as a binary `uuid[]`."""

    format = pq.Format.BINARY
    oid = _UUID_ARRAY_OID

    def dump(self, obj: PackedIds) -> bytes:
        return obj


@dataclass
class _State(Generic[C]):
    connection: C

    @property
    def autocommit(self) -> bool:
        conn = self.connection
        return conn.autocommit and conn.pgconn.transaction_status == pq.TransactionStatus.IDLE

    @property
    def server_encoding(self) -> str:
        return self.connection.info.parameter_status("server_encoding") or ""


class _Blocking(_State[psycopg.Connection[Any]]):
    def execute(self, statement: str | bytes, values: Values) -> Rows:
        with psycopg.Cursor(self.connection, row_factory=tuple_row) as cursor:
            _prepare(cursor, values)
            cursor.execute(statement, values)
            return cursor.fetchall() if _has_rows(cursor, statement) else []


class _Asynchronous(_State[psycopg.AsyncConnection[Any]]):
    async def execute(self, statement: str | bytes, values: Values) -> Rows:
        async with psycopg.AsyncCursor(self.connection, row_factory=tuple_row) as cursor:
            _prepare(cursor, values)
            await cursor.execute(statement, values)
            return await cursor.fetchall() if _has_rows(cursor, statement) else []


def join(held: psycopg.Connection[Any]) -> _Blocking:
    """Adapt a Connection."""
    _check_open(held)
    return _Blocking(held)


async def join_async(held: psycopg.AsyncConnection[Any]) -> _Asynchronous:
    """Adapt an AsyncConnection."""
    if hasattr(held, "ensure_begun"):  # a handler's connection, on which a new cursor would block to do that
        await held.ensure_begun()
    _check_open(held)
    return _Asynchronous(held)


def _check_open(conn: psycopg.BaseConnection[Any]) -> None:
    if conn.closed and not conn.broken:  # a lost connection raises psycopg's error, which callers retry
        raise closed()


def _prepare(cursor: psycopg.Cursor[Any] | psycopg.AsyncCursor[Any], values: Values) -> None:
    if PackedIds in map(type, values.values()):
        cursor.adapters.register_dumper(PackedIds, PackedIdsDumper)


def _has_rows(cursor: psycopg.Cursor[Any] | psycopg.AsyncCursor[Any], statement: str | bytes) -> bool:
    if cursor.pgresult is not None:
        return cursor.pgresult.nfields > 0
    # In pipeline mode no result has arrived, and only a statement that has rows is worth waiting for.
    return bool(_WITH_ROWS.search(statement if isinstance(statement, str) else statement.decode()))
