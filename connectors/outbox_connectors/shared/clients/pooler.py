"""Detect a connection pooler in transaction mode without changing any server session state.

The detection has two steps:

1. Is there a pooler? A pooler reports a process id at login that differs from `pg_backend_pid()` (observed
   with PgBouncer 1.18).
2. Is it in transaction mode? Session mode is as safe as a direct connection. To tell the modes apart, a
   second connection is opened. In session mode, each open connection keeps a PostgreSQL backend to itself. A
   backend that is shared or that changes therefore proves transaction mode.
"""

from __future__ import annotations

import selectors
from collections.abc import Callable
from contextlib import closing
from typing import Any, Final

import psycopg
from psycopg.pq import ExecStatus

_STATEMENT: Final = "SELECT pg_catalog.pg_backend_pid()"
_ATTEMPTS: Final = 5
_PATIENCE_SECONDS: Final = 3.0


def shares_sessions(
    conn: psycopg.Connection[Any], connect_again: Callable[[], psycopg.Connection[Any]]
) -> bool:
    """Return whether `conn` goes through a pooler in transaction or statement mode.

    `conn` must be a fresh connection in autocommit mode. The check takes one round trip if there is no pooler
    or proxy. Otherwise it calls `connect_again` to open a temporary second connection to the same server. It
    changes no settings, prepares no statements and takes no locks. Raises psycopg.Error.
    """
    serving = _serving(conn, None)
    if serving is None or serving == conn.info.backend_pid:
        return False
    with closing(connect_again()) as second:
        for _ in range(_ATTEMPTS):
            other = _serving(second, _PATIENCE_SECONDS)
            if other is None:  # the second client is waiting for a backend, which implies session mode
                return False
            if other == serving or _serving(conn, None) != serving:
                return True
    return False


def _is_ready(socket: int, event: int, timeout_seconds: float | None) -> bool:
    """Wait until a socket is ready for `event`, and return False on timeout.

    Uses a selector because select.select() fails in a process with more than 1,024 open files.
    """
    with selectors.DefaultSelector() as selector:
        selector.register(socket, event)
        return bool(selector.select(timeout_seconds))


def _serving(conn: psycopg.Connection[Any], patience_seconds: float | None) -> int | None:
    """Return the PID of the PostgreSQL backend that currently serves `conn`, or None on timeout."""
    protocol = conn.pgconn
    protocol.send_query(_STATEMENT.encode())
    while protocol.flush():
        _is_ready(protocol.socket, selectors.EVENT_WRITE, None)
    while protocol.is_busy():
        if not _is_ready(protocol.socket, selectors.EVENT_READ, patience_seconds):
            return None
        protocol.consume_input()
    results = list(iter(protocol.get_result, None))
    if not results or results[0].status != ExecStatus.TUPLES_OK:
        message = results[0].error_message.decode("utf-8", "replace") if results else "no answer"
        raise psycopg.OperationalError(message)
    return int(results[0].get_value(0, 0) or 0)
