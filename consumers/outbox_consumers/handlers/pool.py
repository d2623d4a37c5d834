"""Let many handlers share few connections: each borrows one from its first statement to its commit.

A handler needs its `conn` before that. It gets a connection object of its own, whose libpq connection is a
stand-in until the first statement. psycopg takes the object's lock before every statement: the lock borrows.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import Any, cast

import psycopg
from psycopg import pq
from psycopg._cursor_base import BaseCursor
from psycopg._queries import PostgresQuery
from psycopg.adapt import Transformer

from outbox_connectors.shared.clients.drivers import Rows
from outbox_connectors.shared.clients.drivers.protocol import Values
from outbox_connectors.shared.service import background_thread
from outbox_consumers.handlers.connection import call_has_ended, cut_off
from outbox_consumers.handlers.plain import PlainTransaction
from outbox_consumers.handlers.runner import Runner
from outbox_consumers.handlers.session import ConsumerSession, Database, connect
from outbox_consumers.inbox.claims import cursor_of


class Pool:
    """Up to `size` connections, opened when they are needed and lent in the order of the requests."""

    def __init__(self, database: Database, size: int) -> None:
        self.database = database
        self._lock = threading.Lock()
        self._idle = [ConsumerSession(database) for _ in range(size)]
        self._requests: deque[Future[ConsumerSession]] = deque()
        self._stand_in: psycopg.Connection[Any] | None = None
        self._connecting = threading.Lock()
        self._closed = False

    def stand_in(self) -> psycopg.Connection[Any]:
        """Return a connection that can quote values and describe the server, and cannot send anything."""
        with self._connecting:
            if self._stand_in is None:
                self._stand_in = connect(self.database, "outbox consumer")
                cut_off(self._stand_in)
            return self._stand_in

    def request(self) -> Future[ConsumerSession]:
        """Ask for a session. Cancel the request, or pass its result to `give_back`."""
        request: Future[ConsumerSession] = Future()
        with self._lock:
            if self._idle:
                request.set_result(self._idle.pop())
            else:
                self._requests.append(request)
        return request

    def give_back(self, session: ConsumerSession, *, broken: bool) -> None:
        """Take a session back. If it broke, the idle ones have probably lost their server too."""
        with self._lock:
            if broken or self._closed:
                for one in (session, *self._idle):
                    one.close()
            while self._requests:
                if (request := self._requests.popleft()).set_running_or_notify_cancel():
                    request.set_result(session)
                    return
            self._idle.append(session)

    def close(self) -> None:
        """Close the connections: the idle ones now, the others when they are given back."""
        with self._lock:
            self._closed = True
            for session in self._idle:
                session.close()
        if self._stand_in is not None:
            self._stand_in.close()


class _Loan:
    """The connection object of one transaction, and its lock, for `with` and `async with`."""

    def __init__(self, pool: Pool) -> None:
        self.conn = cast(Any, object.__new__(_BorrowingConnection))
        own = {"lock": self, "wait": self._wait, "_autocommit": False, "_notice_handlers": []}
        vars(self.conn).update(vars(pool.stand_in()), _adapters=pool.stand_in().adapters, **own)
        self._pool = pool
        self._request: Future[ConsumerSession] | None = None
        self._opening: Future[psycopg.Connection[Any]] | None = None
        self._borrowed = self._ended = self._awaited = False
        self._lock, self._async_lock = threading.Lock(), asyncio.Lock()

    def __enter__(self) -> None:
        self._lock.acquire()
        try:
            if self._ended or not self._borrowed:
                self._adopt(self._open(self._requested().result()).result())
        except BaseException:
            self._lock.release()
            raise
        self._awaited = False

    def __exit__(self, *_: object) -> None:
        self._lock.release()

    async def __aenter__(self) -> None:
        await self._async_lock.acquire()
        try:
            if self._ended or not self._borrowed:
                self._adopt(await _result_of(self._open(await _result_of(self._requested()))))
        except BaseException:
            self._async_lock.release()
            raise
        self._awaited = True

    async def __aexit__(self, *_: object) -> None:
        self._async_lock.release()

    def end(self) -> bool:
        """Give the connection back, and return whether the database could be reached."""
        self._ended = True
        if self._request is None or self._request.cancel():
            return True
        session = self._request.result()
        if self._opening is not None:
            wait([self._opening])
            if not self._borrowed:  # a pooler's transaction has been begun for nothing
                session.rollback()
        broken = self._opening is not None and not session.usable()
        self.conn.pgconn = self._pool.stand_in().pgconn
        self._pool.give_back(session, broken=broken)
        return not broken

    def _requested(self) -> Future[ConsumerSession]:
        if self._ended:
            raise call_has_ended()
        self._request = self._request or self._pool.request()
        return self._request

    def _open(self, session: ConsumerSession) -> Future[psycopg.Connection[Any]]:
        """Connect if necessary, on another thread, since this one may run an event loop.

        A failure is kept: if a handler catches it, the claim raises it again.
        """
        if self._ended:
            raise call_has_ended()
        if self._opening is None and self._pool.database.pooler:
            self._opening = background_thread.start(lambda: session.begin().connection)
        elif self._opening is None and not session.usable():
            self._opening = background_thread.start(session.connection)
        elif self._opening is None:
            self._opening = Future()
            self._opening.set_result(session.connection())
        return self._opening

    def _adopt(self, lent: psycopg.Connection[Any]) -> None:
        if self._ended:
            raise call_has_ended()
        self.conn.pgconn, self.conn._prepared = lent.pgconn, lent._prepared
        lent._notice_handlers = self.conn._notice_handlers
        self._borrowed = True

    def _wait(self, steps: Any, *arguments: Any, **options: Any) -> Any:
        """Run a statement. Its cursor may have been created earlier, and would then use the stand-in."""
        frame = getattr(steps, "gi_frame", None)
        if frame is not None and isinstance(cursor := frame.f_locals.get("self"), BaseCursor):
            cursor._pgconn = self.conn.pgconn
        if not self._awaited:
            return psycopg.Connection.wait(self.conn, steps, *arguments, **options)
        # When it is cancelled, `wait` awaits other methods of the object.
        conn = object.__new__(_AsyncBorrowingConnection)
        conn.__dict__ = vars(self.conn)
        return psycopg.AsyncConnection.wait(conn, steps, *arguments, **options)


class _BorrowingConnection(psycopg.Connection[Any]):
    def __del__(self, *_: object) -> None:
        """Do not warn: the pool closes the connection."""


class _AsyncBorrowingConnection(psycopg.AsyncConnection[Any]):
    __del__ = _BorrowingConnection.__del__


async def _result_of(future: Future[Any]) -> Any:
    """Await a future of another thread. A cancellation leaves it alone, so that `end` finds its result."""
    if not future.done():
        loop, done = asyncio.get_running_loop(), asyncio.Event()

        def wake(_: object) -> None:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(done.set)

        future.add_done_callback(wake)
        await done.wait()
    return future.result()


class _PooledTransaction(PlainTransaction):
    """Waits for our own statements inside libpq.

    psycopg's cursor releases the GIL eight times for a statement. With many threads, each is a switch.
    """

    def execute(self, statement: bytes, values: Values, *, prepare: bool = False) -> Rows:
        if not self.begun:
            return super().execute(statement, values, prepare=prepare)
        adapter = Transformer(self.cursor)
        query = PostgresQuery(adapter)
        query.convert(statement, values)
        binary, pgconn = pq.Format.BINARY, self.connection.pgconn
        pgconn.send_query_params(query.query, query.params, query.types, query.formats, binary)
        result = _last_result(pgconn)
        adapter.set_pgresult(result)
        return adapter.load_rows(0, result.ntuples, tuple)


def _last_result(pgconn: pq.abc.PGconn) -> pq.abc.PGresult:
    """Raise the first error. libpq's `exec` gives the last, which hides why the server ended the session."""
    results = list(iter(pgconn.get_result, None))
    for result in results:
        if result.status == pq.ExecStatus.FATAL_ERROR:
            error = psycopg.errors.error_from_result(result)
            raise error if error.sqlstate else psycopg.OperationalError(str(error))
    return results[-1]


class PooledSession(ConsumerSession):
    """A session that holds a connection only from the first statement of a transaction to its end."""

    def __init__(self, pool: Pool, runner: Runner) -> None:
        super().__init__(pool.database, runner=runner)
        self._pool = pool
        self._loan: _Loan | None = None
        self._reached = True

    def connection(self) -> psycopg.Connection[Any]:
        if self._loan is None or self._conn is None:
            self._reached = False
            self._loan = _Loan(self._pool)
            self._conn, self._reached = self._loan.conn, True
        return cast(psycopg.Connection[Any], self._loan.conn)

    def begin(self) -> psycopg.Cursor[Any]:
        """Return a cursor for own statements. The transaction begins with the first statement of anybody."""
        return cursor_of(self.connection())

    def transaction(self, *, shared: bool = False) -> PlainTransaction:
        return _PooledTransaction(self, shared=shared)

    def usable(self) -> bool:
        return self._reached

    def commit(self, first: bytes = b"", /) -> None:
        super().commit(first)
        self.close()

    def _last_tag(self, conn: psycopg.Connection[Any], statements: bytes) -> str | None:
        conn.pgconn.send_query(statements)
        return (_last_result(conn.pgconn).command_status or b"").decode()

    def rollback(self) -> None:
        """Roll back and give the connection back. Never raises."""
        super().rollback()
        self.close()

    def close(self) -> None:
        loan, self._loan, self._conn = self._loan, None, None
        if loan is not None:
            self._reached = loan.end()
