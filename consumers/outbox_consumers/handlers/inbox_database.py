"""Find out whether one of the application's connections leads to the inbox's database.

Addresses cannot tell, because of aliases and poolers. A system identifier cannot either, because a server
that was cloned from a snapshot keeps it. So the database's name and the server's start time are compared.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import Any, Final
from weakref import WeakKeyDictionary

from outbox_consumers.handlers.database import Database
from outbox_consumers.inbox.claims import cursor_of

_NAME: Final = "current_database()"
_START: Final = "EXTRACT(epoch FROM pg_catalog.pg_postmaster_start_time())::text"
READ_IDENTITY: Final = f"SELECT {_NAME}::text, {_START}"


class InboxDatabase:
    """`read_identity` returns the row of READ_IDENTITY from the inbox's database. It is rarely called."""

    def __init__(self, read_identity: Callable[[], tuple[str, ...]]) -> None:
        self._read_identity = read_identity
        self._name = ""
        self._by_start: dict[str, bool] = {}
        self._by_connection: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()

    @classmethod
    def of(cls, database: Database) -> InboxDatabase:
        def read_identity() -> tuple[str, ...]:
            with database.connect_briefly("outbox") as conn:
                return tuple(cursor_of(conn).execute(READ_IDENTITY).fetchall()[0])

        return cls(read_identity)

    def is_reached_by(self, connection: Any) -> bool:
        """Return whether a DB-API connection, or SQLAlchemy's proxy for one, leads to this database.

        The first call for a connection takes up to two round trips. Database errors propagate.
        """
        key = getattr(connection, "driver_connection", connection)
        if key not in self._by_connection:
            self._by_connection[key] = self._ask(connection)
        return self._by_connection[key]

    def _ask(self, connection: Any) -> bool:
        self._name = self._name or self._read_identity()[0]
        # The name comes first, because other servers that speak this protocol may lack the second function.
        if _select(connection, _NAME) != self._name:
            return False

        start = _select(connection, _START)
        if start not in self._by_start:
            self._by_start[start] = start == self._read_identity()[1]
        return self._by_start[start]


def _select(connection: Any, expression: str) -> str:
    with closing(connection.cursor()) as cursor:
        cursor.execute(f"SELECT {expression}")
        return str(cursor.fetchone()[0])
