"""The database session of one worker: a transaction begins with a handler's first statement, not before.

A slow handler spends most of its time waiting for other systems. Keeping a transaction open during that wait
would hold back vacuum and could trigger PostgreSQL's idle-in-transaction time-out.
"""

from __future__ import annotations

from typing import Any

import psycopg

from outbox_consumers.handlers.session import ConsumerSession, Status, connect
from outbox_consumers.inbox.claims import cursor_of


class WorkerSession(ConsumerSession):
    """The PostgreSQL session of a job worker. Not thread-safe."""

    def connection(self) -> psycopg.Connection[Any]:
        """Return the open connection; connect if there is none or it is broken.

        The next transaction is READ COMMITTED, whatever a handler chose for the last one. Raises
        psycopg.OperationalError while the server cannot be reached.
        """
        conn = super().connection()
        if conn.isolation_level != psycopg.IsolationLevel.READ_COMMITTED and self.status() == Status.IDLE:
            conn.isolation_level = psycopg.IsolationLevel.READ_COMMITTED
        return conn

    def begin(self) -> psycopg.Cursor[Any]:
        """Return a cursor for the worker's own statements."""
        return cursor_of(self.connection())

    def _connect(self) -> psycopg.Connection[Any]:
        conn = connect(self.database, "outbox worker")
        conn.autocommit = False
        return conn
