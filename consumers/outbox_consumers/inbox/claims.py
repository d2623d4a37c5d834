"""Claim events with one statement that inserts their ids into the inbox and returns the new ids.

The primary key (event_id, consumer) is the lock. If two transactions claim the same event, the second one
waits for the first. If the first commits, the second gets nothing; if it rolls back, the second gets the
event (PostgreSQL docs, INSERT, in READ COMMITTED).
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Protocol, TypeVar, overload
from uuid import UUID

import psycopg
from psycopg import errors, pq
from psycopg.adapt import Dumper
from psycopg.rows import tuple_row

from outbox_consumers import sql
from outbox_consumers.errors import InboxUnusable, UsageError
from outbox_consumers.event import Event
from outbox_consumers.identity import IdentityRules, packed_uuid, says_nothing, scoped_id, unscoped_id
from outbox_consumers.records.mapped_event import as_message, read_event
from outbox_consumers.records.record_layout import RecordLayout, foreign_layout

DEFAULT_TABLE: Final = "inbox"
_UUID_OID: Final = 2950
_UUID_ARRAY_OID: Final = 2951
_SIXTEEN: Final = struct.pack("!i", 16)

Id = TypeVar("Id", UUID, str)


class PackedIds(bytes):
    """Event ids encoded as a `uuid[]` in PostgreSQL's binary format.

    In measurements, building this value was ten times faster than building a list of UUID objects.
    """

    @classmethod
    def of(cls, ids: Sequence[bytes]) -> PackedIds:
        """Pack ids of 16 bytes each."""
        head = struct.pack("!iiiii", 1, 0, _UUID_OID, len(ids), 1)
        return cls(head + _SIXTEEN + _SIXTEEN.join(ids)) if ids else cls(struct.pack("!iii", 0, 0, _UUID_OID))


class PackedIdsDumper(Dumper):
    """A psycopg adapter that sends a `PackedIds` value to PostgreSQL as a binary `uuid[]`."""

    format = pq.Format.BINARY
    oid = _UUID_ARRAY_OID

    def dump(self, obj: PackedIds) -> bytes:
        """Return the bytes unchanged, since they are already in PostgreSQL's binary format."""
        return obj


def cursor_of(conn: psycopg.Connection[Any]) -> psycopg.Cursor[tuple[Any, ...]]:
    """Open a cursor with tuple rows, whatever row or cursor factory the connection has."""
    cursor = psycopg.Cursor(conn, row_factory=tuple_row)
    cursor.adapters.register_dumper(PackedIds, PackedIdsDumper)
    return cursor


@overload
def claim(
    conn: psycopg.Connection[Any], consumer: str, ids: Iterable[Id], *, scope: str = ..., table: str = ...
) -> set[Id]: ...
@overload
def claim(
    conn: psycopg.Connection[Any],
    consumer: str,
    ids: Iterable[object],
    *,
    record: RecordLayout | str,
    scope: str = ...,
    table: str = ...,
) -> list[Event]: ...
def claim(
    conn: psycopg.Connection[Any],
    consumer: str,
    ids: Iterable[Any],
    *,
    record: RecordLayout | str | None = None,
    scope: str = "",
    table: str = DEFAULT_TABLE,
) -> set[Any] | list[Event]:
    """Mark event ids as handled by `consumer`, and return those that are new.

    Call this in your own transaction, and process the new events in that same transaction. It never commits.
    After a rollback, the ids can be claimed again. If another transaction has claimed one of the ids, the
    call waits for it, up to the session's `lock_timeout`.

    An id that is not a UUID, such as 42, may occur in several sources. Pass a name for the source as `scope`
    to keep them apart. `Consumer` uses the topic name. Without a scope, the id is stored as a UUIDv5 of its
    text alone.

    To claim Kafka records instead of ids, pass them as `ids` and give their format as `record` (a
    RecordLayout or its name). Records of confluent-kafka and aiokafka are accepted. The result is then a list
    of the new events, in order, with the ids that `Consumer` would give them. A malformed record is returned
    as an event whose `data` raises Reject. If decoding fails for another reason, such as an unreachable
    schema registry, the error is raised and nothing is claimed.

    Raises UsageError if no transaction is open on an autocommit connection, if `conn` is not a psycopg 3
    connection, or if an id is a placeholder (empty, blank, `null`, the nil UUID). Raises InboxUnusable if the
    inbox table is missing.
    """
    _check_transaction(conn, psycopg.Connection)
    if record is not None:
        events = _events(ids, record, scope)
        fresh = claim(conn, consumer, [event.id for event in events], table=table)
        return first_occurrences(events, {one.bytes for one in fresh})
    wanted = _by_packed_id(ids, scope)
    if not wanted:
        return set()
    try:
        cursor = cursor_of(conn).execute(*_claim(consumer, table, list(wanted)), binary=True)
        return {wanted[row[0]] for row in cursor}
    except errors.UndefinedTable:
        raise inbox_missing(table) from None


@overload
async def claim_async(
    conn: psycopg.AsyncConnection[Any],
    consumer: str,
    ids: Iterable[Id],
    *,
    scope: str = ...,
    table: str = ...,
) -> set[Id]: ...
@overload
async def claim_async(
    conn: psycopg.AsyncConnection[Any],
    consumer: str,
    ids: Iterable[object],
    *,
    record: RecordLayout | str,
    scope: str = ...,
    table: str = ...,
) -> list[Event]: ...
async def claim_async(
    conn: psycopg.AsyncConnection[Any],
    consumer: str,
    ids: Iterable[Any],
    *,
    record: RecordLayout | str | None = None,
    scope: str = "",
    table: str = DEFAULT_TABLE,
) -> set[Any] | list[Event]:
    """Mark events as handled and return the new ones. This is the asynchronous version of `claim`."""
    _check_transaction(conn, psycopg.AsyncConnection)
    if record is not None:
        events = _events(ids, record, scope)
        fresh = await claim_async(conn, consumer, [event.id for event in events], table=table)
        return first_occurrences(events, {one.bytes for one in fresh})
    wanted = _by_packed_id(ids, scope)
    if not wanted:
        return set()
    cursor = psycopg.AsyncCursor(conn, row_factory=tuple_row)
    cursor.adapters.register_dumper(PackedIds, PackedIdsDumper)
    try:
        await cursor.execute(*_claim(consumer, table, list(wanted)), binary=True)
        return {wanted[row[0]] for row in await cursor.fetchall()}
    except errors.UndefinedTable:
        raise inbox_missing(table) from None


def inbox_missing(table: str, where: str = "") -> InboxUnusable:
    """Return the error for a missing inbox table."""
    return InboxUnusable(f"there is no table {table}", where=where, remedy="run outboxctl inbox init")


def _claim(consumer: str, table: str, ids: Sequence[bytes]) -> tuple[bytes, dict[str, object]]:
    statement = sql.compose("claim", inbox=sql.table(table))
    return statement, {"consumer": consumer, "ids": PackedIds.of(ids)}


def _events(records: Iterable[object], record: RecordLayout | str, scope: str) -> list[Event]:
    naming, layout = IdentityRules(scope=scope or {}), foreign_layout(record)
    return [read_event(as_message(one), naming, layout) for one in records]


def _by_packed_id(ids: Iterable[Id], scope: str) -> dict[bytes, Id]:
    return {_packed(value, scope): value for value in ids}


def _packed(value: UUID | str, scope: str) -> bytes:
    if isinstance(value, UUID) and value.int:
        return value.bytes
    text = str(value).encode("utf-8", "backslashreplace")
    if says_nothing(text):
        raise UsageError(
            f"claim() was given the id {str(value)!r}, a placeholder that identifies nothing",
            remedy="pass an id that is different for every event",
        )
    return (packed_uuid(text) or scoped_id(scope, text)) if scope else unscoped_id(text)


def _check_transaction(
    conn: object, kind: type[psycopg.Connection[Any] | psycopg.AsyncConnection[Any]]
) -> None:
    name = "claim()" if kind is psycopg.Connection else "claim_async()"
    if not isinstance(conn, kind):
        raise UsageError(
            f"{name} was given a {type(conn).__module__}.{type(conn).__qualname__}, "
            f"not a psycopg.{kind.__name__}",
            remedy=_connection_inside(conn, kind),
        )
    if conn.autocommit and conn.info.transaction_status == pq.TransactionStatus.IDLE:
        raise UsageError(
            f"{name} was called outside a transaction: the claim would be committed without its effect",
            remedy="call it inside `with conn.transaction():`",
        )


def _connection_inside(conn: object, kind: type[object]) -> str:
    """Return advice for a caller who passed something other than a psycopg 3 connection.

    The advice depends on what `conn` is, for example a SQLAlchemy session or a psycopg2 connection.
    """
    module = type(conn).__module__.partition(".")[0]
    if module == "psycopg2":
        return "open the connection with psycopg 3"
    if module == "sqlalchemy":
        inside = "session.connection().connection" if hasattr(conn, "get_bind") else "conn.connection"
        return f"pass {inside}.driver_connection, and use an engine URL with postgresql+psycopg://"
    if isinstance(getattr(conn, "connection", None), kind):
        return "pass its .connection"
    return "pass psycopg 3's own connection"


class Claims(Protocol):
    """The interface through which the consumer loop claims events in the inbox."""

    careful: bool  # whether the next claim expects duplicates

    def claim(self, cursor: psycopg.Cursor[Any], events: Sequence[Event]) -> Sequence[Event]:
        """Record the events in the inbox table, and return the new ones in their original order.

        An event that was already in the inbox is a duplicate and is left out.
        """
        ...

    def give_back(self, cursor: psycopg.Cursor[Any], events: Sequence[Event]) -> None:
        """Remove unhandled events from the inbox, so that they do not count as duplicates later."""
        ...


def _begin(cursor: psycopg.Cursor[Any]) -> None:
    cursor.execute("BEGIN")


class Inbox:
    """Detects duplicate events for one consumer by inserting their ids into the inbox table.

    This insert is called a claim. Normally it is a plain INSERT, which fails on a duplicate. While the
    `careful` flag is set, it is an INSERT ... ON CONFLICT, which skips duplicates but is twice as
    expensive.

    The flag is set at the start and whenever a duplicate is found. The caller also sets it after a
    rebalance, because Kafka then redelivers records. A batch without duplicates clears the flag.
    """

    def __init__(
        self, consumer: str, table: str, begin: Callable[[psycopg.Cursor[Any]], None] = _begin
    ) -> None:
        inbox = sql.table(table)
        self.careful = True
        self._begin = begin
        self._consumer = consumer
        self._claim_new = sql.compose("claim_new", inbox=inbox)
        self._claim = sql.compose("claim", inbox=inbox)
        self._give_back = sql.compose("give_back", inbox=inbox)

    def claim(self, cursor: psycopg.Cursor[Any], events: Sequence[Event]) -> Sequence[Event]:
        """Claim a batch of events and return the ones that are not duplicates.

        This must be the first operation in the transaction, because it may roll the transaction back. When no
        duplicates are expected, it tries a plain INSERT, which is faster. If that hits a duplicate, it rolls
        back, begins a new transaction and uses INSERT ... ON CONFLICT.
        """
        values = self._values(events)
        if not self.careful:
            try:
                cursor.execute(self._claim_new, values)
                return events
            except errors.UniqueViolation:
                cursor.execute("ROLLBACK")
                self._begin(cursor)
                self.careful = True
        cursor.execute(self._claim, values, binary=True)
        if cursor.rowcount == len(events):
            self.careful = False
            return events
        return first_occurrences(events, {row[0] for row in cursor})

    def give_back(self, cursor: psycopg.Cursor[Any], events: Sequence[Event]) -> None:
        """Delete the ids of claimed but unhandled events from the inbox, so they can be claimed again."""
        cursor.execute(self._give_back, self._values(events))

    def _values(self, events: Sequence[Event]) -> dict[str, object]:
        ids = PackedIds.of([event.packed_id for event in events])
        return {"consumer": self._consumer, "ids": ids}


def first_occurrences(events: Sequence[Event], fresh: set[bytes]) -> list[Event]:
    """Return the events whose id is in `fresh`, keeping only the first event for each id."""
    left = set(fresh)
    kept = []
    for event in events:
        if event.packed_id in left:
            left.discard(event.packed_id)
            kept.append(event)
    return kept
