"""The connection passed to handlers as `conn`, which prevents them from committing or rolling back."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import lru_cache
from typing import Any, Final, Self

import psycopg
from psycopg.abc import Params

from outbox_consumers.errors import TransactionEndedByHandler

_PREFIX_LENGTH: Final = 40  # characters; enough for the first three words of a statement


class HandlerCursor(psycopg.Cursor[Any]):
    """A cursor that refuses statements that end the consumer's transaction."""

    def execute(
        self,
        query: Any,
        params: Params | None = None,
        *,
        prepare: bool | None = None,
        binary: bool | None = None,
    ) -> Self:
        """Execute a statement. Raises TransactionEndedByHandler if it would end the transaction."""
        if ends_transaction(query):
            raise transaction_ended()
        super().execute(query, params, prepare=prepare, binary=binary)
        return self


class HandlerConnection(psycopg.Connection[Any]):
    """A psycopg connection that prevents a handler from committing or rolling back the transaction."""

    _async_view: AsyncView | None = None
    _reused_cursor: psycopg.Cursor[Any] | None = None

    @property
    def reused_cursor(self) -> psycopg.Cursor[Any]:
        """The cursor shared by all calls to handlers registered with `cursor=True`."""
        if self._reused_cursor is None or self._reused_cursor.closed:
            self._reused_cursor = self.cursor()
        return self._reused_cursor

    def commit(self) -> None:
        """Raise TransactionEndedByHandler: the consumer commits after the handler has returned."""
        raise transaction_ended()

    def rollback(self) -> None:
        """Always raise TransactionEndedByHandler, because a handler must not end the transaction.

        A handler that wants its writes rolled back should raise an exception instead.
        """
        raise transaction_ended()

    def wait_for(self, function: Callable[..., Coroutine[Any, Any, object]], argument: object) -> object:
        """Call the async handler `function` and block until it finishes.

        The handler receives an AsyncConnection that shares this connection's transaction.
        """
        if self._async_view is None:
            self._async_view = AsyncView(self)
        return self._async_view.wait_for(function, argument)

    def close(self) -> None:
        """Close the connection and the event loop of its asynchronous handlers."""
        super().close()
        if self._async_view is not None:
            self._async_view.close()
            self._async_view = None


class AsyncHandlerCursor(psycopg.AsyncCursor[Any]):
    """The asynchronous counterpart of HandlerCursor."""

    async def execute(
        self,
        query: Any,
        params: Params | None = None,
        *,
        prepare: bool | None = None,
        binary: bool | None = None,
    ) -> Self:
        """Execute a statement. Raises TransactionEndedByHandler if it would end the transaction."""
        if ends_transaction(query):
            raise transaction_ended()
        await super().execute(query, params, prepare=prepare, binary=binary)
        return self


class AsyncHandlerConnection(psycopg.AsyncConnection[Any]):
    """The asynchronous counterpart of HandlerConnection."""

    async def commit(self) -> None:
        """Raise TransactionEndedByHandler: the consumer commits after the handler has returned."""
        raise transaction_ended()

    async def rollback(self) -> None:
        """Raise TransactionEndedByHandler, because a handler must not end the transaction itself.

        A handler that wants a rollback should raise an exception instead.
        """
        raise transaction_ended()


class AsyncView:
    """Lets async handlers use the consumer's synchronous database connection.

    A handler's writes must be in the same transaction as the consumer's insert into the inbox. This
    class therefore wraps the consumer's libpq connection in an AsyncConnection. The synchronous
    connection and the AsyncConnection are never used at the same time.

    The event loop runs only during a handler call. If a handler leaves an asyncio task unfinished, the
    task is suspended when the handler returns.
    """

    def __init__(self, conn: HandlerConnection) -> None:
        self._loop = asyncio.new_event_loop()
        self._conn = AsyncHandlerConnection(conn.pgconn)
        self._conn.cursor_factory = AsyncHandlerCursor
        # Both connections would give their prepared statements the same names.
        self._conn.prepare_threshold = None

    def wait_for(self, function: Callable[..., Coroutine[Any, Any, object]], argument: object) -> object:
        """Run the handler in this thread to completion."""
        return self._loop.run_until_complete(function(self._conn, argument))

    def close(self) -> None:
        """Close the asyncio event loop. The database connection stays open."""
        self._loop.run_until_complete(self._loop.shutdown_asyncgens())
        self._loop.close()


def transaction_ended() -> TransactionEndedByHandler:
    """Return the error for a handler that tried to end the transaction."""
    return TransactionEndedByHandler(
        "a handler tried to end the transaction, which holds the claims of other events too",
        remedy="return from the handler to commit, raise an exception to roll back, "
        "or use `with conn.transaction():` for a savepoint",
    )


def ends_transaction(query: object) -> bool:
    """Return whether the statement would commit, roll back or restart the transaction.

    Only the first three words are checked, so a COMMIT that follows a comment or another statement is missed.
    The consumer detects that case later, when it finds that the transaction is no longer open.
    """
    if isinstance(query, psycopg.sql.SQL):
        query = query.as_string(None)
    if isinstance(query, bytes):
        query = query.lstrip()[:_PREFIX_LENGTH].decode(errors="replace")
    return isinstance(query, str) and _ends_transaction(query.lstrip()[:_PREFIX_LENGTH])


@lru_cache(maxsize=1024)  # called for every statement of every event: 0.3 instead of 3 us
def _ends_transaction(beginning: str) -> bool:
    words = beginning.split(None, 3)
    if not words:
        return False
    first = words[0].rstrip(";").lower()
    second = words[1].lower() if len(words) > 1 else ""
    if first == "rollback":
        third = words[2].lower() if len(words) > 2 else ""
        return (third if second in ("work", "transaction") else second) != "to"
    if first == "prepare":
        return second == "transaction"
    return first in ("commit", "abort", "end")
