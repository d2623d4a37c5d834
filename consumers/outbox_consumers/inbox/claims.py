"""Claim events with one statement that inserts their ids into the inbox and returns the new ids.

The primary key (event_id, consumer) is the lock. If two transactions claim the same event, the second one
waits for the first. If the first transaction commits, the second inserts nothing. If the first rolls back,
the second claims the event (PostgreSQL docs, INSERT, in READ COMMITTED).

`claim` refuses the name of a `Consumer`. If a handler passed its events to a task that claims them under the
same name, every event would be a duplicate for the task, and its work would never be done.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any, Final, Literal, Protocol, TypeAlias, TypeVar, get_args, overload
from uuid import UUID

import psycopg
from psycopg import errors, pq
from psycopg.rows import tuple_row
from psycopg.sql import quote

from outbox_connectors.shared.postgres.drivers import (
    AsyncConnectionOrSession,
    ConnectionOrSession,
    PackedIds,
    Rows,
    Steps,
    join_transaction,
    join_transaction_async,
    must_be_awaited,
    run,
    run_async,
    sqlstate_of,
)
from outbox_connectors.shared.postgres.drivers.protocol import Values
from outbox_connectors.shared.postgres.drivers.psycopg3 import PackedIdsDumper
from outbox_connectors.shared.postgres.table_schemas import with_schema
from outbox_connectors.shared.text.shell import outboxctl
from outbox_consumers import sql
from outbox_consumers.errors import InboxUnusable, Stopped, UsageError
from outbox_consumers.event import Event
from outbox_consumers.event_ids import IdentityRules, is_placeholder, packed_uuid, scoped_id, unscoped_id
from outbox_consumers.inbox.missing_await import refuses_truth_test
from outbox_consumers.inbox.own_pipelines import own_pipeline
from outbox_consumers.inbox.retention import MARGIN, first_id, is_stale
from outbox_consumers.inbox.server_run import RunCheck
from outbox_consumers.records.mapped_event import as_message, read_event
from outbox_consumers.records.record_layout import RecordLayout, foreign_layout

DEFAULT_TABLE: Final = "inbox"
_MISSING: Final = (errors.UndefinedTable.sqlstate, errors.UndefinedColumn.sqlstate)

Id = TypeVar("Id", bound=UUID | str | bytes)
OnStale: TypeAlias = Literal["stop", "process", "skip"]


def cursor_of(conn: psycopg.Connection[Any]) -> psycopg.Cursor[tuple[Any, ...]]:
    """Open a cursor that returns tuples, regardless of the connection's row and cursor factories."""
    cursor = psycopg.Cursor(conn, row_factory=tuple_row)
    cursor.adapters.register_dumper(PackedIds, PackedIdsDumper)
    return cursor


@overload
def claim(
    conn: ConnectionOrSession,
    consumer: str,
    ids: Id | Iterable[Id],
    *,
    scope: str = ...,
    stale: OnStale = ...,
    table: str = ...,
    shared_name: bool = ...,
) -> set[Id]: ...
@overload
def claim(
    conn: ConnectionOrSession,
    consumer: str,
    ids: object,
    *,
    record: RecordLayout | str,
    scope: str = ...,
    stale: OnStale = ...,
    table: str = ...,
    shared_name: bool = ...,
) -> list[Event]: ...
def claim(
    conn: ConnectionOrSession,
    consumer: str,
    ids: Any,
    *,
    record: RecordLayout | str | None = None,
    scope: str = "",
    stale: OnStale = "stop",
    table: str = DEFAULT_TABLE,
    shared_name: bool = False,
) -> set[Any] | list[Event]:
    """Mark event ids as handled by `consumer`, and return those that are new.

    Call this in your own transaction, and process the new events in that same transaction. It never commits.
    After a rollback, the ids can be claimed again. If another transaction has claimed one of the ids, the
    call waits for it, up to the session's `lock_timeout`.

    If a `Consumer` passes the events to your code, use a different name for `consumer`, because that consumer
    has already claimed their ids.

    :param conn: A psycopg 3, psycopg2 or Django connection, or a SQLAlchemy Session or Connection. A Session
        is flushed first.
    :param consumer: Keep this name stable. Under a different name, every id is treated as new, and `claim`
        cannot detect the change. Do not derive it from something that may be renamed, such as a module or a
        host.
    :param ids: One id or an iterable of ids. An id is a UUID, a str, or the bytes of that str, as in a Kafka
        header; all three mean the same event. Each new id is returned once, in the form in which it first
        appeared.
    :param record: A RecordLayout or its name, if `ids` holds Kafka records of confluent-kafka or aiokafka.
        The result is then a list of the new events, in order, with the ids that `Consumer` would give them.
        The exception is a record without an id. It gets a different derived id, because `claim` does not know
        the id of the Kafka topic. A malformed record is returned as an event whose `data` raises Reject. If
        decoding fails for another reason, such as an unreachable schema registry, the error is raised and
        nothing is claimed.
    :param scope: A name for the source of the ids, because an id that is not a UUID, such as "42", may occur
        in several sources. `Consumer` uses the topic name. Without a scope, the id is stored as a UUIDv5 of
        its text alone.
    :param stale: What happens to an event that is older than the ids that the inbox still keeps, and so may
        already have been handled: "stop" raises Stopped and claims nothing, "process" treats the id as new,
        and "skip" treats it as a duplicate. The age comes from a UUIDv7, or else from a record's
        `occurred_at`.
    :param table: The inbox table, as `table` or `schema.table`.
    :param shared_name: Pass True while a `Consumer` with the same name replaces this code, and so does the
        same work.
    :raises UsageError: If `conn` is closed, not on PostgreSQL or outside a transaction, or if an id is a
        placeholder (empty, blank, `null`, the nil UUID). Also for a duplicate under the name of a `Consumer`
        with handlers, unless `shared_name` is true. Nothing is claimed then.
    :raises TypeError: For an id of another type.
    :raises InboxUnusable: If the inbox table is missing.
    """
    transaction = join_transaction(conn, "claim()")
    return run(
        transaction, claim_steps(consumer, ids, table, stale, record, scope, check_name=not shared_name)
    )


@overload
async def claim_async(
    conn: AsyncConnectionOrSession,
    consumer: str,
    ids: Id | Iterable[Id],
    *,
    scope: str = ...,
    stale: OnStale = ...,
    table: str = ...,
    shared_name: bool = ...,
) -> set[Id]: ...
@overload
async def claim_async(
    conn: AsyncConnectionOrSession,
    consumer: str,
    ids: object,
    *,
    record: RecordLayout | str,
    scope: str = ...,
    stale: OnStale = ...,
    table: str = ...,
    shared_name: bool = ...,
) -> list[Event]: ...
@must_be_awaited
@refuses_truth_test
async def claim_async(
    conn: AsyncConnectionOrSession,
    consumer: str,
    ids: Any,
    *,
    record: RecordLayout | str | None = None,
    scope: str = "",
    stale: OnStale = "stop",
    table: str = DEFAULT_TABLE,
    shared_name: bool = False,
) -> set[Any] | list[Event]:
    """Asynchronous version of `claim`, for psycopg 3, asyncpg and SQLAlchemy.

    Writing `if claim_async(...)` without `await` raises UsageError, because every duplicate would otherwise
    be treated as a new event.
    """
    transaction = await join_transaction_async(conn, "claim_async()")
    steps = claim_steps(consumer, ids, table, stale, record, scope, check_name=not shared_name)
    return await run_async(transaction, steps)


@contextmanager
def hold_claims(
    conn: psycopg.Connection[Any], consumer: str, ids: Sequence[UUID], table: str
) -> Iterator[set[UUID]]:
    """Claim ids and yield the new ones. If the block raises an exception, the claims are undone.

    Like `claim`, it waits for another transaction's claim, raises Stopped for a stale id, and never commits.
    """
    fresh: set[Any] = set(run(join_transaction(conn, "claim()"), claim_steps(consumer, ids, table, "stop")))
    try:
        yield set(fresh)
    except BaseException:
        if fresh and conn.info.transaction_status == pq.TransactionStatus.INTRANS:
            cursor_of(conn).execute(*give_back_statement(consumer, table, fresh))
        raise


def inbox_missing(table: str, where: str = "") -> InboxUnusable:
    """Return the error for a missing inbox table."""
    return InboxUnusable(f"there is no table {table}", where=where, remedy=f"run {outboxctl('inbox init')}")


def inbox_incomplete(table: str, error: psycopg.Error, where: str = "") -> InboxUnusable:
    """Return the error for an inbox that lacks a column or one of its auxiliary tables."""
    return InboxUnusable(
        f"the tables of {table} are incomplete: {error.diag.message_primary}",
        where=where,
        remedy=f"run {outboxctl('inbox init')} as their owner",
    )


def stale_event(what: str) -> Stopped:
    """Return the error for a stale event that cannot be stored as a dead letter."""
    return Stopped(
        f"{what} is older than the inbox's retention window: it may have been handled before",
        remedy='set the policy stale="process" to handle such events, or stale="skip" to drop them',
    )


def claim_steps(
    consumer: str,
    given: Any,
    table: str,
    stale: OnStale,
    record: RecordLayout | str | None = None,
    scope: str = "",
    *,
    check_name: bool = False,
) -> Steps[set[Any] | list[Event]]:
    """Yield the statements of `claim`, and return its result.

    `run` or `run_async` executes each statement and sends its rows back, so all drivers share this code.

    If `check_name` is true and `consumer` is the name of a `Consumer` with handlers, a duplicate is an error.
    """
    if stale not in get_args(OnStale):
        raise UsageError(f"stale={stale!r} is not a valid policy", remedy="use stop, process or skip")
    if isinstance(given, Mapping):
        raise TypeError("claim() was given a mapping: pass the id itself, or a list of ids")

    many = isinstance(given, Iterable) and not isinstance(given, str | bytes | bytearray | memoryview)
    items = given if many else [given]

    # By packed id, the id or event as it was first given.
    wanted: dict[bytes, Any] = {}
    for item in items:
        if record is None:
            wanted.setdefault(_pack_id(item, scope), item)
        else:
            message = as_message(item)
            layout = foreign_layout(record)
            # The tombstone that follows a change event for a delete is neither claimed nor returned.
            if layout is None or not layout.holds_no_event(message.value()):
                event = read_event(message, IdentityRules(scope=scope or {}), layout)
                wanted.setdefault(event._packed_id, event)

    try:
        fresh = yield from _insert_ids(consumer, wanted, table, stale)
    except Exception as error:
        if sqlstate_of(error) in _MISSING:
            raise inbox_missing(table) from None
        raise

    if check_name and len(fresh) < len(wanted) and (yield from has_handlers(consumer, table)):
        if fresh:  # the caller may catch the error and commit
            yield _statement("give_back", consumer, table, list(fresh))
        raise shared_name_error(consumer)

    new = [item for packed, item in wanted.items() if packed in fresh]
    return set(new) if record is None else new


def _insert_ids(
    consumer: str, wanted: Mapping[bytes, object], table: str, stale: OnStale
) -> Steps[set[bytes]]:
    """Insert the packed ids, apply the policy `stale`, and return the ids that count as new.

    The insert waits for any open transaction that has claimed one of the ids.
    """
    if not wanted:
        return set()

    rows = yield _statement("claim", consumer, table, list(wanted))
    claimed = {row[0] for row in rows}
    if stale == "process":
        return claimed

    old = _possibly_stale({packed_id: wanted[packed_id] for packed_id in claimed})
    if not old:
        return claimed

    # An id that the inbox has forgotten looks new, although its event may have been handled.
    rows = yield sql.of(table)["read_window"], {"consumer": consumer}
    if not rows:
        return claimed
    window = rows[0][0]
    stale_ids = [packed_id for packed_id in old if _may_be_forgotten(packed_id, wanted[packed_id], window)]
    if not stale_ids:
        return claimed

    # The claims are undone here, because the caller may catch the error and commit.
    if stale == "stop":
        yield _statement("give_back", consumer, table, list(claimed))
        raise stale_event(f"event {UUID(bytes=stale_ids[0])}")
    yield _statement("give_back", consumer, table, stale_ids)
    return claimed.difference(stale_ids)


def give_back_statement(consumer: str, table: str, ids: Iterable[UUID]) -> tuple[bytes, dict[str, object]]:
    """Return the statement that releases claims, and its parameters."""
    return _statement("give_back", consumer, table, [event_id.bytes for event_id in ids])


def _statement(name: str, consumer: str, table: str, ids: Sequence[bytes]) -> tuple[bytes, dict[str, object]]:
    return sql.of(table)[name], {"consumer": consumer, "ids": PackedIds.of(ids)}


def _possibly_stale(events: Mapping[bytes, object]) -> list[bytes]:
    """Return the ids whose events are old enough to be stale. All ids are kept for at least MARGIN.

    Only these ids are checked against the retention window. The window is read after the claim, so it
    reflects any maintenance run that has deleted one of the ids.
    """
    limit = first_id(datetime.now(UTC) - MARGIN / 2).bytes
    return [packed_id for packed_id, event in events.items() if _is_older(packed_id, event, limit)]


def _is_older(packed_id: bytes, event: object, limit: bytes) -> bool:
    """Return whether an event is older than the UUIDv7 `limit`, by its id, or else by its `occurred_at`."""
    if packed_id[6] >> 4 == 7:
        return is_stale(packed_id, limit)
    at = _occurred_at(event)
    # An id that was derived from the record's position never returns after that record has expired.
    return at is not None and first_id(at).bytes < limit and isinstance(event, Event) and event.has_own_id


def _may_be_forgotten(packed_id: bytes, event: object, window: bytes) -> bool:
    """Return whether the inbox may have removed an id. `window` is the UUIDv7 below which ids have expired.

    Other kinds of id can resemble an old UUIDv7. The result is therefore False if `event` is an Event that
    occurred at least MARGIN after the timestamp in `window`. The margin allows for the writer's clock.
    """
    at = _occurred_at(event)
    if at is None:
        return is_stale(packed_id, window)
    if packed_id[6] >> 4 == 7 and not is_stale(packed_id, window):
        return False
    return at.timestamp() - MARGIN.total_seconds() < int.from_bytes(window[:6]) / 1000


def _occurred_at(event: object) -> datetime | None:
    try:
        return event.occurred_at if isinstance(event, Event) else None
    except Exception:  # decoding errors are raised later, in the handler
        return None


def _pack_id(value: object, scope: str) -> bytes:
    if isinstance(value, UUID) and value.int:
        return value.bytes
    if not isinstance(value, UUID | str | bytes):
        raise TypeError(f"claim() takes ids as UUID, str or bytes, not {type(value).__name__}")

    text = value if isinstance(value, bytes) else str(value).encode("utf-8", "backslashreplace")
    # If the 16 bytes of a UUID were treated as text, they would map to a different id than the UUID.
    if (
        isinstance(value, bytes)
        and len(text) == 16
        and not text.decode(errors="surrogateescape").isprintable()
    ):
        raise TypeError("claim() treats bytes as text; pass a binary UUID as UUID(bytes=...)")
    if is_placeholder(text):
        raise UsageError(
            f"claim() was given the id {text.decode()!r}, a placeholder that cannot identify an event",
            remedy="pass an id that is different for every event",
        )

    if not scope:
        return unscoped_id(text)
    return packed_uuid(text) or scoped_id(scope, text)


class Statements(Protocol):
    """A transaction in which our statements run, on any driver."""

    @property
    def server_encoding(self) -> str:
        """The database's encoding, such as "UTF8"."""

    def execute(self, statement: str | bytes, values: Values, *, prepare: bool = False) -> Rows:
        """Execute a statement and return its rows. If `prepare` is true, its plan may be cached."""


class OwnStatements:
    """The `Statements` of a psycopg connection.

    It does not start a transaction. In autocommit mode, each statement outside a transaction commits
    immediately.
    """

    def __init__(self, conn: psycopg.Connection[Any]) -> None:
        self.cursor = cursor_of(conn)

    @property
    def server_encoding(self) -> str:
        return self.cursor.connection.info.parameter_status("server_encoding") or ""

    def execute(self, statement: str | bytes, values: Values, *, prepare: bool = False) -> Rows:
        cursor = self.cursor.execute(statement, values, prepare=None if prepare else False, binary=True)
        return cursor.fetchall() if cursor.pgresult is not None and cursor.pgresult.nfields else []

    def read_by_indexes(self, query: bytes, values: Values) -> Rows:
        """Execute a frequent query with a cached plan that uses indexes. Call it outside a transaction.

        The planner's settings are sent in the same pipeline. That is one round trip and one implicit
        transaction, so they apply to no other statement. Behind a pooler, the query is planned each time.
        """
        conn = self.cursor.connection
        if conn.prepare_threshold is None or not psycopg.capabilities.has_pipeline():
            return self.execute(query, values)

        with own_pipeline(conn.pgconn), conn.pipeline():
            cursor_of(conn).execute(sql.get("set_index_plans"), prepare=True)
            self.cursor.execute(query, values, prepare=True, binary=True)
        return self.cursor.fetchall()


class Inbox:
    """The ids of a consumer's events, whether handled, parked, queued as jobs or stored as dead letters."""

    def __init__(self, consumer: str, table: str) -> None:
        self._sql = sql.of(table)
        self._consumer = consumer
        self._quoted_consumer = quote(consumer)

    def find_handled(self, statements: Statements, events: Sequence[Event]) -> set[bytes]:
        """Return the ids of the given events that are already in the inbox. Takes no lock."""
        return self.find_known(statements, [event._packed_id for event in events])

    def find_known(self, statements: Statements, ids: Sequence[bytes]) -> set[bytes]:
        """Return the packed ids that are in the inbox. Takes no lock."""
        return {row[0] for row in statements.execute(self._sql["seen_events"], self._search_values(ids))}

    def look_up(self, statements: OwnStatements, events: Sequence[Event]) -> tuple[set[bytes], bool]:
        """Return the ids that are already in the inbox, and whether the consumer has any parked events.

        This takes one round trip.
        """
        values = self._search_values([event._packed_id for event in events])
        values["parked"] = self._consumer + sql.PARKED_SUFFIX
        found = {row[0] for row in statements.read_by_indexes(self._sql["look_up"], values)}
        return found - {None}, None in found

    def _search_values(self, ids: Sequence[bytes]) -> dict[str, object]:
        bounds = {"lowest": UUID(bytes=min(ids)), "highest": UUID(bytes=max(ids))}
        return {"consumer": self._consumer, "ids": PackedIds.of(ids), **bounds}

    def renew(self, statements: Statements, duplicates: Iterable[bytes]) -> None:
        """Set `received_at` of these ids to now, because Kafka may hold a newer copy of their events.

        UUIDv7 ids are not renewed, because their events are recognised as stale after the ids expire. Rows
        that are locked or less than 12 hours old are skipped too.
        """
        now = first_id(datetime.now(UTC)).bytes
        if ids := [packed for packed in duplicates if not is_stale(packed, now)]:
            statements.execute(self._sql["renew_ids"], {"consumer": self._consumer, "ids": PackedIds.of(ids)})

    def find_stale(self, statements: Statements, events: Sequence[Event]) -> list[Event]:
        """Return the events that are so old that their ids may have been removed from the inbox."""
        old = set(_possibly_stale({event._packed_id: event for event in events}))
        if not old:
            return []

        windows = statements.execute(self._sql["read_window"], {"consumer": self._consumer}, prepare=True)
        if not windows:
            return []

        window = windows[0][0] or b""
        candidates = (event for event in events if event._packed_id in old)
        return [event for event in candidates if _may_be_forgotten(event._packed_id, event, window)]

    def claim(self, transaction: Statements, events: Sequence[Event]) -> Sequence[Event]:
        """Claim events, and return those that are not duplicates.

        This waits for any open transaction that has claimed one of the events. Stale events are treated as
        new.
        """
        return run(transaction, self.claim_steps(events))

    def claim_steps(self, events: Sequence[Event]) -> Steps[Sequence[Event]]:
        """Yield the statement that claims the events, and return the new events without duplicates."""
        rows = yield self._sql["claim"], self._values(events)
        if len(rows) == len(events):
            return events
        return first_occurrences(events, {row[0] for row in rows})

    def claim_one_statement(self, event: Event, check: RunCheck | None = None) -> str:
        """Return a statement without parameters that claims an event, and fails if it is a duplicate."""
        consumer = check.around(self._quoted_consumer) if check else self._quoted_consumer
        values = {"consumer": consumer, "id": f"'{event._packed_id.hex()}'"}
        return self._sql["claim_one"].decode() % values

    def claim_all_statement(self, events: Sequence[Event]) -> tuple[bytes, Values]:
        """Return a statement that claims the events, and its parameters. It fails on any duplicate."""
        return self._sql["claim_new"], self._values(events)

    def _values(self, events: Sequence[Event]) -> dict[str, object]:
        ids = PackedIds.of([event._packed_id for event in events])
        return {"consumer": self._consumer, "ids": ids}


def first_occurrences(events: Sequence[Event], fresh: set[bytes]) -> list[Event]:
    """Return the events whose id is in `fresh`, keeping only the first event for each id."""
    left = set(fresh)
    kept = []
    for event in events:
        if event._packed_id in left:
            left.discard(event._packed_id)
            kept.append(event)
    return kept


def has_handlers(consumer: str, table: str) -> Steps[bool]:
    """Return whether the inbox lists handlers for a name, or False if this role cannot read that.

    The catalog is queried first, so that a missing table or privilege does not abort the transaction.
    """
    statements = sql.of(table)
    group_table = sql.tables(with_schema(table))["group"].as_string(None)
    if not (yield statements["may_find_handlers"], {"table": group_table}):
        return False
    return bool((yield statements["find_handlers"], {"consumer": consumer}))


def shared_name_error(consumer: str) -> UsageError:
    """Return the error for a duplicate under the name of a consumer with handlers."""
    return UsageError(
        f"claim() met a duplicate under the name {consumer!r}, which belongs to a Consumer with handlers. "
        "If that Consumer hands its events to this code, the work would never be done",
        remedy="pass a separate name. If the Consumer is replacing this code, pass shared_name=True",
    )
