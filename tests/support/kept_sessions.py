"""Database sessions that the helpers of tests reuse, because opening one costs more than most queries."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psycopg

_idle: defaultdict[str, list[psycopg.Connection[Any]]] = defaultdict(list)


@contextmanager
def kept_session(conninfo: str) -> Iterator[psycopg.Connection[Any]]:
    """Lend a session in autocommit mode. The block must not change its settings or leave locks behind.

    Sessions that a test has ended, for example by killing the server, are replaced. Thread-safe.
    """
    conn = _working(_idle[conninfo]) or psycopg.connect(conninfo, autocommit=True, prepare_threshold=None)
    try:
        yield conn
    except BaseException:
        conn.close()
        raise
    _idle[conninfo].append(conn)


def query(conninfo: str, statement: str, *values: object) -> list[tuple[Any, ...]]:
    """Run one statement in a kept session and return its rows."""
    with kept_session(conninfo) as conn:
        return conn.execute(statement, values or None).fetchall()


def close_sessions(conninfo: str | None = None) -> None:
    """Close the kept sessions to one database, or all of them."""
    for key in list(_idle) if conninfo is None else [conninfo]:
        for conn in _idle.pop(key, ()):
            conn.close()


def _working(idle: list[psycopg.Connection[Any]]) -> psycopg.Connection[Any] | None:
    while True:
        try:
            conn = idle.pop()
        except IndexError:
            return None
        try:
            conn.execute("")
        except psycopg.Error:
            conn.close()
        else:
            return conn
