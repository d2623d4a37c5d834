"""Read and change failed events on Django's connection, using the same code as `outboxctl dead-letters`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

import psycopg
from django.db import connections, transaction
from psycopg.pq import Format

from outbox_connectors.errors import AccessDenied, Failed
from outbox_connectors.shared.text.shell import outboxctl
from outbox_consumers.failures import administration, dead_letter, parked
from outbox_consumers.failures.dead_letter import PARKED, DeadLetterFilter
from outbox_pipeline.frameworks.django import tables

Entry: TypeAlias = dict[str, Any]  # a row of `administration.find`

_LIMIT_LOCK_WAIT: Final = "SET LOCAL lock_timeout = '5s'"  # a request must not wait for a handler


@dataclass(frozen=True, slots=True)
class FailedEvents:
    """Provides access to an inbox's dead letters, parked events or dead jobs within a transaction."""

    conn: psycopg.Connection[Any]
    table: str
    kind: str

    def find(self, wanted: DeadLetterFilter) -> list[Entry]:
        """Return the matching entries without their payloads, the oldest first."""
        with _use_psycopg_loaders(self.conn):
            return administration.find(self.conn, wanted, self.table, [self.kind])

    def read(self, position: int) -> Entry | None:
        """Return an entry with payload, headers and traceback, or None if it is gone."""
        entries = self.find(DeadLetterFilter(position=position))
        with _use_psycopg_loaders(self.conn):
            return next(administration.read_whole(self.conn, entries, self.table), None)

    def count(self, wanted: DeadLetterFilter) -> int:
        return dead_letter.count(self.conn, wanted, self.table, self.kind)

    def retry(self, entries: Sequence[Entry]) -> parked.Retried:
        """Schedule the entries for an immediate retry, apart from those that somebody else has changed."""
        if self.kind == PARKED:
            return parked.retry(self.conn, entries, self.table)
        return parked.Retried(administration.retry(self.conn, entries, self.table))

    def discard(self, entries: Sequence[Entry]) -> Sequence[Entry]:
        """Delete the entries and return them, apart from those that somebody else has changed."""
        discard = parked.discard if self.kind == PARKED else administration.discard
        return discard(self.conn, entries, self.table)


@contextmanager
def open_events(alias: str, table: str, kind: str) -> Iterator[FailedEvents]:
    """Yield the failed events of one kind inside `atomic()`.

    Rolls back and raises an OutboxError if a table or privilege is missing, or if an event is locked.
    """
    connection = connections[alias]
    tables.require_postgresql(connection)
    try:
        with transaction.atomic(alias):
            connection.connection.execute(_LIMIT_LOCK_WAIT)
            yield FailedEvents(connection.connection, table, kind)
    except psycopg.errors.UndefinedTable:
        raise Failed(f"the tables of the inbox {table} are missing", remedy="run manage.py migrate") from None
    except psycopg.errors.InsufficientPrivilege as error:
        grant = outboxctl("inbox init --grant <the project's role>")
        remedy = f"run {grant}"
        raise AccessDenied(str(error).splitlines()[0], remedy=remedy) from None
    except (psycopg.errors.LockNotAvailable, psycopg.errors.DeadlockDetected):
        raise Failed("a selected event is in use, so nothing was changed", remedy="try again") from None


@contextmanager
def _use_psycopg_loaders(conn: psycopg.Connection[Any]) -> Iterator[None]:
    """Temporarily restore psycopg's default loaders for jsonb and timestamptz.

    Django's loaders leave jsonb as text, and drop time zones without USE_TZ. Django's own cursors fail inside
    this block.
    """
    oids = [conn.adapters.types[name].oid for name in ("jsonb", "timestamptz")]
    djangos = {oid: conn.adapters.get_loader(oid, Format.TEXT) for oid in oids}
    _register(conn, {oid: psycopg.adapters.get_loader(oid, Format.TEXT) for oid in oids})
    try:
        yield
    finally:
        _register(conn, djangos)


def _register(conn: psycopg.Connection[Any], loaders: dict[int, Any]) -> None:
    for oid, loader in loaders.items():
        conn.adapters.register_loader(oid, loader)
