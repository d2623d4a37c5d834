"""Find the cursor class that a tool such as OpenTelemetry uses to trace psycopg's statements.

Such a tool wraps `connect` and passes a `cursor_factory`. A handler's connection is not made by `connect`.
"""

from __future__ import annotations

import asyncio
import logging
from concurrent.futures import Future

import psycopg

from outbox_connectors.shared.service import background_thread
from outbox_consumers.handlers.database import Database
from outbox_consumers.handlers.executor import wait_until_done
from outbox_consumers.handlers.pool import Pool
from outbox_consumers.handlers.transaction import Stopwatch

log = logging.getLogger("outbox_consumers")


class CursorFactories:
    """Finds the cursor classes that `connect` sets on synchronous and on asynchronous connections."""

    def __init__(self, database: Database, pool: Pool) -> None:
        self._database = database
        self._pool = pool
        self._for_tasks: Future[type | None] | None = None

    async def traced(self, asynchronous: bool, stopwatch: Stopwatch) -> type | None:
        """Return the tracing cursor class, or None if there is none. The pool must have connected.

        The pool's connections are synchronous. If they are traced, the first task opens one more connection
        for a moment, to find the asynchronous class.
        """
        if self._pool.cursor_factory is psycopg.Cursor:
            return None
        if not asynchronous:
            return self._pool.cursor_factory

        self._for_tasks = self._for_tasks or background_thread.start(lambda: asyncio.run(self._find()))
        if not self._for_tasks.done():
            with stopwatch.paused():
                await wait_until_done(self._for_tasks)
        return self._for_tasks.result()

    async def _find(self) -> type | None:
        try:
            settings = self._database.connection_settings("outbox tracing")
            async with await psycopg.AsyncConnection.connect("", **settings) as conn:
                return None if conn.cursor_factory is psycopg.AsyncCursor else conn.cursor_factory
        except Exception as error:
            reason = " ".join(str(error).split())
            log.warning("statements of asynchronous handlers are not traced until a restart: %s", reason)
            return None
