"""Record the event types that a consumer has skipped because they are neither handled nor ignored.

Such an event leaves no row in the inbox, and Kafka does not deliver it again. Before its offset is stored,
its type is therefore saved in the group's row, with the earliest timestamp of the skipped records. The entry
remains after a restart, and after a handler is added. It is removed when the type is ignored, or when the
group is rewound far enough.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from math import inf
from typing import Any, Final
from urllib.parse import quote

import psycopg
from confluent_kafka import Message

from outbox_consumers import sql
from outbox_consumers.event import Event
from outbox_consumers.handlers.database import BookkeepingConnection
from outbox_consumers.handlers.routes import Routes
from outbox_consumers.identity import NIL
from outbox_consumers.inbox.claims import Inbox, OwnStatements, cursor_of
from outbox_consumers.loop.event_reader import RecordBatch
from outbox_consumers.processes.skipped_types import MAX_NAME_BYTES, MAX_TYPES, OTHER_TYPES

READ_SECONDS: Final = 5.0  # between two reads of the types that other processes have stored
MAX_UNSTORED_IDS: Final = 10_000  # of one type; they accumulate only during a database outage


def stored_name(event_type: bytes) -> str:
    """Return the name under which a type is stored. It is percent-encoded to fit any database encoding."""
    return quote(event_type[:MAX_NAME_BYTES])


def rewind_time(milliseconds: int, now: datetime) -> datetime:
    """Return the rewind time that redelivers a record with this timestamp, rounded down to seconds."""
    seconds = min(max(0, milliseconds) // 1000, int(now.timestamp()))
    return datetime.fromtimestamp(seconds, UTC)


class UnknownTypes:
    """One process's view of a consumer's unknown event types. Only the loop's thread uses it.

    `count` is the number of stored types, or None before they have been read.
    """

    def __init__(
        self,
        bookkeeping: BookkeepingConnection,
        inbox: Inbox,
        group: str,
        routes: Routes,
        identify: Callable[[Message], Event],
    ) -> None:
        self.count: int | None = None
        self._bookkeeping = bookkeeping
        self._consumer = bookkeeping.database.consumer
        self._table = bookkeeping.database.table
        self._inbox = inbox
        self._group = group
        self._routes = routes
        self._identify = identify
        self._stored: dict[str, int] = {}  # by type: the lowest timestamp, in milliseconds
        self._unstored: dict[str, dict[bytes, int]] = {}  # by type and event id: the timestamp
        self._next_read = 0.0

    @property
    def has_unstored(self) -> bool:
        """Whether `update` must succeed before any more offsets are stored."""
        return bool(self._unstored)

    def note(self, batch: RecordBatch) -> None:
        """Track skipped records that the stored entries do not cover yet. Does not query the database."""
        for index, event_type in batch.unhandled:
            if event_type in self._routes.ignored:
                continue

            record = batch.records[index]
            name = self._name_of(event_type)
            milliseconds = max(0, record.timestamp()[1])
            if milliseconds >= self._stored.get(name, inf):
                continue

            # No inbox has the nil UUID, so records beyond the limit count as never applied.
            times = self._unstored.setdefault(name, {})
            event_id = self._identify(record)._packed_id if len(times) < MAX_UNSTORED_IDS else NIL
            times[event_id] = min(milliseconds, times.get(event_id, milliseconds))

    def _name_of(self, event_type: bytes) -> str:
        name = stored_name(event_type)
        is_new = name not in self._stored and name not in self._unstored
        if is_new and len(self._stored) + len(self._unstored) >= MAX_TYPES:
            return OTHER_TYPES
        return name

    def update(self) -> None:
        """Store and commit the newly seen types, and remove the types that are now ignored.

        If there is nothing to store, this queries the database only every few seconds. The first call also
        records which types are ignored. Database errors propagate.
        """
        if not self._unstored and time.monotonic() < self._next_read:
            return

        conn = self._bookkeeping.connection()
        if self.count is None:
            self._record_ignored(conn)

        for name, times in self._unstored.items():
            self._store(conn, name, times)
        self._unstored.clear()

        stored = _read(conn, self._table, self._consumer)
        ignored = stored.keys() & map(stored_name, self._routes.ignored)
        _remove(conn, self._table, self._consumer, ignored)

        self._stored = {name: milliseconds for name, milliseconds in stored.items() if name not in ignored}
        self.count = len(self._stored)
        self._next_read = time.monotonic() + READ_SECONDS

    def _record_ignored(self, conn: psycopg.Connection[Any]) -> None:
        values = {"consumer": self._consumer, "types": sorted(map(stored_name, self._routes.ignored))}
        cursor_of(conn).execute(sql.of(self._table)["account_record_ignored"], values, prepare=False)

    def _store(self, conn: psycopg.Connection[Any], name: str, times: dict[bytes, int]) -> None:
        # After a rewind, the group also reads events that were applied by a handler which is gone now.
        known = self._inbox.find_known(OwnStatements(conn), list(times))
        skipped = [milliseconds for event_id, milliseconds in times.items() if event_id not in known]
        if skipped:
            values = {"consumer": self._consumer, "group": self._group, "type": name}
            statement = sql.of(self._table)["unknown_types_add"]
            cursor_of(conn).execute(statement, values | {"milliseconds": min(skipped)}, prepare=False)


def remove_rewound(
    conn: psycopg.Connection[Any], table: str, consumer: str, routes: Routes, moment: datetime
) -> None:
    """Remove an unknown type if a rewind to `moment` delivers all its skipped events to a handler."""
    handled = {stored_name(event_type) for event_type in routes.by_type if isinstance(event_type, bytes)}
    rewound = []
    for name, milliseconds in _read(conn, table, consumer).items():
        has_route = name in handled or routes.fallback is not None
        # The types beyond the limit have no names. The consumer stores those again that are still unknown.
        if (has_route or name == OTHER_TYPES) and milliseconds >= int(moment.timestamp() * 1000):
            rewound.append(name)
    _remove(conn, table, consumer, rewound)


def _read(conn: psycopg.Connection[Any], table: str, consumer: str) -> dict[str, int]:
    statement = sql.of(table)["unknown_types_read"]
    return dict(cursor_of(conn).execute(statement, {"consumer": consumer}, prepare=False).fetchall())


def _remove(conn: psycopg.Connection[Any], table: str, consumer: str, names: Iterable[str]) -> None:
    if types := list(names):
        statement = sql.of(table)["unknown_types_remove"]
        cursor_of(conn).execute(statement, {"consumer": consumer, "types": types}, prepare=False)
