"""Detect and shut down database connections that will never receive a response.

TCP keepalives find a dead host, but not a proxy that acknowledges packets and no longer forwards them. A long
wait alone proves nothing, so a new connection is used to check whether the server is still running the
statement.
"""

from __future__ import annotations

import logging
import os
import select
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeAlias

import psycopg
from psycopg import pq

from outbox_connectors.shared.service import background_thread
from outbox_consumers import sql
from outbox_consumers.handlers.database import Database
from outbox_consumers.inbox.own_pipelines import is_in_own_pipeline

log = logging.getLogger("outbox_consumers")

Connection: TypeAlias = psycopg.Connection[Any]

SILENT_SECONDS: Final = 15.0  # how long to wait for a response before checking on the server


class SilentConnections:
    """Checks the connections returned by `connections()` while other threads are using them."""

    def __init__(self, database: Database, connections: Callable[[], Iterable[Connection | None]]) -> None:
        self._database = database
        self._connections = connections
        self._waiting_since: dict[Connection, float] = {}
        self._next_question = 0.0

    def check(self, now: float) -> None:
        """Track the connections that await a response, and check any that are overdue. Does not block.

        A background thread queries the server, and shuts down the connections that have gone silent.
        """
        waiting = [conn for conn in self._connections() if conn is not None and _awaits_answer(conn)]
        self._waiting_since = {conn: self._waiting_since.get(conn, now) for conn in waiting}
        suspects = [conn for conn, since in self._waiting_since.items() if now - since >= SILENT_SECONDS]
        if suspects and now >= self._next_question:
            self._next_question = now + SILENT_SECONDS
            background_thread.start(partial(self._give_up_if_silent, suspects))

    def _give_up_if_silent(self, suspects: list[Connection]) -> None:
        """Shut down connections that are still waiting although their session is gone or has long been idle.

        Behind a pooler the sessions cannot be identified, so no connection is shut down.
        """
        try:
            with self._database.connect_briefly() as asking:
                common = {"own_pid": asking.info.backend_pid, "seconds": SILENT_SECONDS / 2}
                for conn in suspects:
                    values = {"pid": conn.info.backend_pid, **common}
                    answer = asking.execute(sql.get("is_session_silent"), values).fetchone()
                    if answer == (True,) and _awaits_answer(conn):
                        log.warning("closing a database connection that has gone silent")
                        shut_down(conn.fileno())
        except psycopg.Error as error:
            log.warning("cannot check an unresponsive database connection: %s", error)


def _awaits_answer(conn: Connection) -> bool:
    with suppress(psycopg.Error, OSError):  # it is closed
        pgconn = conn.pgconn
        is_sent = not pgconn.pipeline_status or is_in_own_pipeline(pgconn)
        if pgconn.transaction_status == pq.TransactionStatus.ACTIVE and is_sent:
            poller = select.poll()
            poller.register(pgconn.socket, select.POLLIN)
            return not poller.poll(0)
    return False


def shut_down(descriptor: int) -> None:
    """Shut down a socket that another thread or task uses. The driver then closes the lost connection."""
    with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as copy:
        copy.shutdown(socket.SHUT_RDWR)
