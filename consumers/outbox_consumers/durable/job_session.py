"""The database session of one worker: a transaction begins with a handler's first statement, not before.

A slow handler spends most of its time waiting for other systems. Keeping a transaction open during that wait
would hold back vacuum and could trigger PostgreSQL's idle-in-transaction time-out.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any

import psycopg

from outbox_consumers.handlers.connection import HandlerConnection, HandlerCursor
from outbox_consumers.handlers.session import (
    ConsumerSession,
    Database,
    Status,
    _check,
    refuse_pooler,
)


class LazyConnection(HandlerConnection):
    """The connection passed to a job handler.

    The handler's writes are committed in the transaction that marks the job as done.
    """

    def begin(self) -> None:
        """Begin a transaction if none is open."""
        if self.pgconn.transaction_status == Status.IDLE:
            psycopg.Cursor(self).execute("SELECT")

    def wait_for(self, function: Callable[..., Coroutine[Any, Any, object]], argument: object) -> object:
        """Run an asynchronous handler to completion, on an AsyncConnection in the job's transaction.

        The job's transaction is begun first. That way, `async with conn.transaction()` in the handler creates
        a savepoint and cannot commit the handler's writes too early.
        """
        self.begin()
        return super().wait_for(function, argument)

    @contextmanager
    def transaction(
        self, savepoint_name: str | None = None, force_rollback: bool = False
    ) -> Iterator[psycopg.Transaction]:
        """Open a savepoint in the job's transaction, beginning that transaction first if necessary.

        If no transaction were open, psycopg would start one for this block and commit it at the end. The
        handler's writes would then be committed before the worker has checked that it still holds the job.
        """
        self.begin()
        with super().transaction(savepoint_name, force_rollback) as part:
            yield part


class WorkerSession(ConsumerSession):
    """The PostgreSQL session of a job worker. Not thread-safe.

    A transaction is not opened until its first SQL statement is executed.
    """

    def __init__(self, database: Database) -> None:
        super().__init__(database)
        self._where = database

    def connection(self) -> LazyConnection:
        """Return the open connection; connect if there is none or it is broken.

        Raises psycopg.OperationalError while the server cannot be reached.
        """
        conn = self._conn
        if not isinstance(conn, LazyConnection) or conn.closed:
            conn = self._conn = _connect(self._where)
        return conn


def _connect(database: Database) -> LazyConnection:
    settings = database.connection_settings("outbox worker")
    conn = LazyConnection.connect("", autocommit=True, cursor_factory=HandlerCursor, **settings)
    try:
        refuse_pooler(conn, settings)
        _check(conn, database)
        conn.autocommit = False
    except BaseException:
        conn.close()
        raise
    return conn
