"""Record the events that a consumer has passed because their types are neither handled nor ignored.

Such an event leaves no row in the inbox, so it is recorded before the position passes it:

- With unknown="defer", it becomes part of a debt of that position (see `progress`).
- With unknown="skip", its type is saved in the group's row, with the earliest timestamp of the skipped
  records. The entry remains after a handler is added, until the group is rewound far enough.

Ignoring a type removes both kinds of entry.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from datetime import UTC, datetime
from functools import reduce
from math import inf
from typing import Any, Final

import psycopg
from confluent_kafka import Message

from outbox_consumers import sql
from outbox_consumers.event import Event
from outbox_consumers.event_ids import NIL
from outbox_consumers.handlers.routes import Routes
from outbox_consumers.inbox.claims import Inbox, OwnStatements, cursor_of
from outbox_consumers.loop.event_reader import RecordBatch
from outbox_consumers.loop.group_member import partition_of
from outbox_consumers.loop.progress import SAVE_SECONDS, GroupProgress
from outbox_consumers.positions.position import Debt, Partition, ignored_names, stored_name
from outbox_consumers.positions.saved_positions import cancel_debts
from outbox_consumers.processes.skipped_types import MAX_TYPES, OTHER_TYPES

READ_SECONDS: Final = 5.0  # between two reads of the types that other processes have stored
MAX_UNCHECKED: Final = 10_000  # records of one type and partition; they accumulate only during an outage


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
        progress: GroupProgress,
        inbox: Inbox,
        group: str,
        routes: Routes,
        identify: Callable[[Message], Event],
    ) -> None:
        self.count: int | None = None
        self._progress = progress
        self._consumer = progress.bookkeeping.database.consumer
        self._table = progress.bookkeeping.database.table
        self._inbox = inbox
        self._group = group
        self._routes = routes
        self._identify = identify
        self._ignored = ignored_names(routes.ignored)
        self._skipped: dict[str, int] = {}  # by stored type: the lowest timestamp, in milliseconds
        # By partition and type: the id of each event that no entry covers yet, and where its record is.
        self._unchecked: dict[tuple[Partition, bytes], list[tuple[bytes, Debt]]] = {}
        self._next_read = 0.0

    @property
    def has_unstored(self) -> bool:
        """Whether `update` must succeed before any position advances."""
        return bool(self._unchecked)

    def note(self, batch: RecordBatch) -> None:
        """Track the records of unknown types. Does not query the database."""
        alike: defaultdict[tuple[Partition, bytes], list[Message]] = defaultdict(list)
        for index, event_type in batch.unhandled:
            if event_type not in self._routes.ignored:
                record = batch.records[index]
                alike[partition_of(record), event_type].append(record)

        for (partition, event_type), records in alike.items():
            if self._extend_entry(partition, event_type, _span_of(records)):
                continue

            unchecked = self._unchecked.setdefault((partition, event_type), [])
            unchecked += [(self._identify(record)._packed_id, _span_of([record])) for record in records]
            if len(unchecked) > MAX_UNCHECKED:  # no inbox has the nil UUID, so they count as never applied
                unchecked[:] = [(NIL, reduce(Debt.joined, (span for _, span in unchecked)))]

    def update(self) -> None:
        """Record the newly seen types, and remove the types that are now ignored. Commits.

        If there is nothing to record, this queries the database only every few seconds. The first call also
        stores which types are ignored. Database errors propagate.
        """
        if not self._unchecked and time.monotonic() < self._next_read:
            return

        conn = self._progress.bookkeeping.connection()
        if self.count is None:
            self._record_ignored(conn)
        pause = 2 * SAVE_SECONDS if self._unchecked else READ_SECONDS  # a new debt is read once it is saved
        self._record_unchecked(conn)

        skipped = _read(conn, self._table, self._consumer)
        _remove(conn, self._table, self._consumer, skipped.keys() & self._ignored)
        self._skipped = {name: since for name, since in skipped.items() if name not in self._ignored}

        rows = cursor_of(conn).execute(sql.of(self._table)["read_owed_types"], {"consumer": self._consumer})
        owed = {name for (name,) in rows} - self._ignored - self._progress.history.stored_types
        self.count = len(owed | self._skipped.keys())
        self._next_read = time.monotonic() + pause

    def _extend_entry(self, partition: Partition, event_type: bytes, span: Debt) -> bool:
        """Let an existing entry cover these records, and return whether there is one."""
        if not self._routes.defers_unknown:
            return span.since >= self._skipped.get(self._name_of_skipped(event_type), inf)

        if has_debt := self._progress.has_debt(partition, event_type):
            self._progress.add_debt(partition, event_type, span)
        return has_debt

    def _name_of_skipped(self, event_type: bytes) -> str:
        name = stored_name(event_type)
        return name if name in self._skipped or len(self._skipped) < MAX_TYPES else OTHER_TYPES

    def _record_ignored(self, conn: psycopg.Connection[Any]) -> None:
        values = {"consumer": self._consumer, "types": sorted(self._ignored)}
        cursor_of(conn).execute(sql.of(self._table)["account_record_ignored"], values, prepare=False)
        cancel_debts(conn, self._table, self._consumer, self._ignored)

    def _record_unchecked(self, conn: psycopg.Connection[Any]) -> None:
        if not self._unchecked:
            return

        # After a rewind, the group also reads events that were applied by a handler which is gone now.
        ids = [event_id for events in self._unchecked.values() for event_id, _ in events]
        applied = self._inbox.find_known(OwnStatements(conn), ids)
        for (partition, event_type), events in self._unchecked.items():
            if spans := [span for event_id, span in events if event_id not in applied]:
                self._record(conn, partition, event_type, reduce(Debt.joined, spans))
        self._unchecked.clear()

    def _record(
        self, conn: psycopg.Connection[Any], partition: Partition, event_type: bytes, span: Debt
    ) -> None:
        if self._routes.defers_unknown:
            if partition in self._progress.partitions:  # otherwise its next owner reads these records again
                self._progress.add_debt(partition, event_type, span)
        elif not self._extend_entry(partition, event_type, span):
            name = self._name_of_skipped(event_type)
            values = {
                "consumer": self._consumer,
                "group": self._group,
                "type": name,
                "milliseconds": span.since,
            }
            cursor_of(conn).execute(sql.of(self._table)["unknown_types_add"], values, prepare=False)
            self._skipped[name] = span.since


def _span_of(records: Sequence[Message]) -> Debt:
    """Return the range of some records of one partition, which must be in order."""
    since = min(record.timestamp()[1] for record in records)
    return Debt(records[0].offset() or 0, (records[-1].offset() or 0) + 1, max(0, since))


def remove_rewound(
    conn: psycopg.Connection[Any],
    table: str,
    consumer: str,
    routes: Routes,
    moment: datetime,
    only: Collection[str],
) -> None:
    """Remove an unknown type if a rewind to `moment` delivers all its skipped events to a handler.

    `only` has the stored names of the types to which the rewind is limited, if any.
    """
    handled = {stored_name(event_type) for event_type in routes.by_type if isinstance(event_type, bytes)}
    rewound = []
    for name, milliseconds in _read(conn, table, consumer).items():
        if only and name not in only:
            continue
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
