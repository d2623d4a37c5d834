"""Back up a test's database, and restore it under the same name."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from psycopg.sql import SQL, Identifier

from fixtures.stack import Database
from support.kept_sessions import kept_session

_END_SESSIONS = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s"


@dataclass(slots=True)
class Backups:
    """A backup is a copy of the database on the same server. Taking or restoring one ends all sessions."""

    database: Database
    names: list[str] = field(default_factory=list)

    def take(self) -> str:
        """Return the name of a new backup."""
        name, source = f"backup_{uuid.uuid4().hex[:12]}", self.database.name
        self._run("ALTER DATABASE {} ALLOW_CONNECTIONS false", source)
        with kept_session(self.database.server.conninfo()) as conn:
            conn.execute(_END_SESSIONS, (source,))
        self._run("CREATE DATABASE {} TEMPLATE {}", name, source)
        self._run("ALTER DATABASE {} ALLOW_CONNECTIONS true", source)
        self.names.append(name)
        return name

    def restore(self, name: str) -> None:
        self._run("DROP DATABASE {} WITH (FORCE)", self.database.name)
        self._run("CREATE DATABASE {} TEMPLATE {}", self.database.name, name)

    def drop_all(self) -> None:
        while self.names:
            self._run("DROP DATABASE {} WITH (FORCE)", self.names.pop())

    def _run(self, statement: str, *names: str) -> None:
        with kept_session(self.database.server.conninfo()) as conn:
            conn.execute(SQL(statement).format(*map(Identifier, names)))


@contextmanager
def backups_of(database: Database) -> Iterator[Backups]:
    backups = Backups(database)
    try:
        yield backups
    finally:
        backups.drop_all()
