"""Write events into the outbox, in the same transaction as the application's data.

    with psycopg.connect("dbname=shop") as conn:
        conn.execute("INSERT INTO orders (id, total) VALUES (%s, %s)", (42, 99))
        outbox.add(conn, aggregate_type="order", aggregate_id="42", event_type="OrderPlaced",
                   payload={"total": 99})
    # both are committed here, or neither is

Nothing here commits, opens a connection or retries: the transaction is the caller's, and psycopg's errors
are raised unchanged. An event that could never be delivered raises an EventError (a ValueError) before the
database is touched. Ids are UUIDv7 and increase within a process, across threads too; a forked child
generates its own ids.

On a connection in autocommit mode an event would be committed separately from the application's data. The
functions therefore raise UsageError on such a connection, unless `conn.transaction()` is open. Pass
`allow_autocommit=True` if the event has no accompanying data.

For other database drivers, `statement(event(...))` returns the SQL and its parameters.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime
from functools import lru_cache
from operator import attrgetter
from typing import Any, Literal, LiteralString, NoReturn, TypeAlias, TypeVar, Unpack, overload
from uuid import UUID

import psycopg
from psycopg import sql
from psycopg.errors import DatatypeMismatch
from psycopg.pq import TransactionStatus
from uuid_utils.compat import uuid7

from outbox_connectors.definition import Payload, TableName
from outbox_connectors.event import Encoded, encode
from outbox_connectors.record import WRITTEN, EventFields, JsonText, OutboxEvent
from outbox_pipeline import inserts
from outbox_pipeline import sql as statements
from outbox_pipeline.errors import EventError, UsageError
from outbox_pipeline.outbox_table import OutboxTable, insertion, name_parts, parameters, relay_settings_name

__all__ = [
    "EventError",
    "JsonText",
    "OutboxEvent",
    "OutboxTable",
    "add",
    "add_async",
    "add_many",
    "add_many_async",
    "event",
    "new_id",
    "statement",
]

DEFAULT_TABLE = "public.outbox"
# The limits of a chunk, which takes one round trip. Larger chunks were not faster, and use more memory.
CHUNK_ROWS = 1000
CHUNK_BYTES = 4_000_000

Connection: TypeAlias = "psycopg.Connection[Any] | psycopg.AsyncConnection[Any]"
ParamStyle = Literal["pyformat", "format", "named", "qmark", "numeric", "numeric_dollar"]
_PLACEHOLDER = re.compile(r"%\((\w+)\)s")
_COLUMNS = tuple(column.name for column in WRITTEN)
_fields = attrgetter(*_COLUMNS)
_COMMENT = re.compile(r"^--.*$", re.M)


_F = TypeVar("_F", bound=Callable[..., object])


def _shows_event_fields(function: _F) -> _F:
    """Expand `**fields` in a function's signature, so that `help()` and completion list the event fields."""
    own = inspect.signature(function)
    fields = inspect.signature(OutboxEvent).parameters
    shown = {name: fields[name] for name in EventFields.__annotations__}
    shown |= {name: one for name, one in own.parameters.items() if one.kind is not one.VAR_KEYWORD}
    order = sorted(shown.values(), key=lambda one: (one.kind, one.default is not one.empty))
    function.__dict__["__signature__"] = own.replace(parameters=order)
    return function


def new_id() -> UUID:
    """Generate an event id: a UUIDv7, greater than every id that this process generated before."""
    return uuid7()


@_shows_event_fields
def event(
    *,
    event_id: UUID | None = None,
    occurred_at: datetime | None = None,
    **fields: Unpack[EventFields],
) -> OutboxEvent:
    """Create an event to pass to `add_many` or `statement`. See `add` for the fields."""
    return OutboxEvent(id=event_id or new_id(), occurred_at=occurred_at or datetime.now(UTC), **fields)


@_shows_event_fields
def add(
    conn: psycopg.Connection[Any],
    *,
    event_id: UUID | None = None,
    occurred_at: datetime | None = None,
    keep: bool = True,
    table: str | TableName | OutboxTable = DEFAULT_TABLE,
    allow_autocommit: bool = False,
    **fields: Unpack[EventFields],
) -> UUID:
    """Write one event in the caller's transaction and return the event's id. Never commits.

    `aggregate_type` selects the topic. `aggregate_id` becomes the key of the Kafka record. The events
    of one aggregate are delivered in commit order. `traceparent` is not taken from the current trace
    context, so pass it explicitly.

    `payload` is normally a JSON value. Wrap JSON that is already encoded in JsonText. Pass bytes if
    the payload column has type bytea, or None for a tombstone.

    `event_id` defaults to a new UUIDv7. Pass your own id to keep a retried request from writing the
    event twice: the primary key rejects the duplicate. `occurred_at` defaults to the current time on
    this machine.

    With `keep=False`, the row is inserted and then deleted in the same transaction. Debezium still
    reads the event from the WAL. The option is ignored if the outbox is set up for the relay, this
    project's own publisher, which reads the table instead of the WAL.

    `table` is the name of the outbox table. If the table has custom columns, pass an OutboxTable. If
    the table generates its own ids, the returned id is not the id of the row.

    Raises EventError for an invalid event, before any SQL is sent. Raises UsageError if `conn` is in
    autocommit mode outside a transaction, unless `allow_autocommit` is set. Also raises UsageError if
    the payload's type does not match its column; the transaction is then aborted. Other psycopg
    errors are raised unchanged.
    """
    one = event(event_id=event_id, occurred_at=occurred_at, **fields)
    query, values = _one(one, table)
    removal = None if keep else _removal([one.id], table)
    _check_connection(conn, psycopg.Connection, allow_autocommit)
    # psycopg.Cursor, because the connection's own cursor_factory may not support %(name)s.
    with psycopg.Cursor(conn) as cursor:
        try:
            cursor.execute(query, values)
        except DatatypeMismatch as error:
            _explain_mismatch(error)
        if removal:
            cursor.execute(*removal)
    return one.id


@_shows_event_fields
async def add_async(
    conn: psycopg.AsyncConnection[Any],
    *,
    event_id: UUID | None = None,
    occurred_at: datetime | None = None,
    keep: bool = True,
    table: str | TableName | OutboxTable = DEFAULT_TABLE,
    allow_autocommit: bool = False,
    **fields: Unpack[EventFields],
) -> UUID:
    """Write one event in the caller's transaction on an AsyncConnection; see `add`."""
    one = event(event_id=event_id, occurred_at=occurred_at, **fields)
    query, values = _one(one, table)
    removal = None if keep else _removal([one.id], table)
    _check_connection(conn, psycopg.AsyncConnection, allow_autocommit)
    async with psycopg.AsyncCursor(conn) as cursor:
        try:
            await cursor.execute(query, values)
        except DatatypeMismatch as error:
            _explain_mismatch(error)
        if removal:
            await cursor.execute(*removal)
    return one.id


def add_many(
    conn: psycopg.Connection[Any],
    events: Iterable[OutboxEvent],
    *,
    keep: bool = True,
    table: str | TableName | OutboxTable = DEFAULT_TABLE,
    allow_autocommit: bool = False,
) -> list[UUID]:
    """Write events to the outbox in the given order, and return their ids. Never commits.

    All events are loaded into memory and validated before any is sent, so pass no more than a few tens
    of thousands per call. They are then sent to PostgreSQL in chunks of 1,000.

    Raises EventError for the first invalid event. Raises UsageError in the same cases as `add`.
    """
    ids, chunks = _many(events, table)
    removal = None if keep else _removal(ids, table)
    _check_connection(conn, psycopg.Connection, allow_autocommit)
    with psycopg.Cursor(conn) as cursor:
        for query, values in chunks:
            try:
                cursor.execute(query, values)
            except DatatypeMismatch as error:
                _explain_mismatch(error)
        if removal:
            cursor.execute(*removal)
    return ids


async def add_many_async(
    conn: psycopg.AsyncConnection[Any],
    events: Iterable[OutboxEvent],
    *,
    keep: bool = True,
    table: str | TableName | OutboxTable = DEFAULT_TABLE,
    allow_autocommit: bool = False,
) -> list[UUID]:
    """Write events on an AsyncConnection; see `add_many`."""
    ids, chunks = _many(events, table)
    removal = None if keep else _removal(ids, table)
    _check_connection(conn, psycopg.AsyncConnection, allow_autocommit)
    async with psycopg.AsyncCursor(conn) as cursor:
        for query, values in chunks:
            try:
                await cursor.execute(query, values)
            except DatatypeMismatch as error:
                _explain_mismatch(error)
        if removal:
            await cursor.execute(*removal)
    return ids


@overload
def statement(
    event: OutboxEvent,
    paramstyle: Literal["pyformat", "named"] = "pyformat",
    *,
    table: str | TableName | OutboxTable = DEFAULT_TABLE,
) -> tuple[str, dict[str, Any]]: ...
@overload
def statement(
    event: OutboxEvent,
    paramstyle: Literal["format", "qmark", "numeric", "numeric_dollar"],
    *,
    table: str | TableName | OutboxTable = DEFAULT_TABLE,
) -> tuple[str, tuple[Any, ...]]: ...
def statement(
    event: OutboxEvent,
    paramstyle: ParamStyle = "pyformat",
    *,
    table: str | TableName | OutboxTable = DEFAULT_TABLE,
) -> tuple[str, dict[str, Any] | tuple[Any, ...]]:
    """Return the INSERT of an event and its parameters, for a driver other than psycopg 3.

    `paramstyle` is the driver's placeholder style, as named in PEP 249. For `pyformat` and `named`, the
    parameters are a dict. For `format`, `qmark` and `numeric`, they are a tuple. The additional style
    `numeric_dollar` gives `$1` placeholders and a tuple, for asyncpg.

    The values are str, int, bytes, None or an aware datetime, which every driver can send. Execute the
    statement in the same transaction as the application's data. Raises EventError.

        cursor.execute(*outbox.statement(event))                # Django, psycopg2: inside atomic()
        text, values = outbox.statement(event, "named")
        session.execute(sqlalchemy.text(text), values)          # SQLAlchemy
    """
    text, values = _statement(event, table)
    if paramstyle not in ("pyformat", "format"):
        text = text.replace("%%", "%")
    names: list[str] = _PLACEHOLDER.findall(text)
    if paramstyle == "pyformat":
        return text, values
    numbers = iter(range(1, len(names) + 1))
    forms = {"format": "%s", "named": ":{name}", "qmark": "?", "numeric": ":{n}", "numeric_dollar": "${n}"}
    if paramstyle not in forms:
        raise UsageError(
            f"{paramstyle!r} is not a parameter style", remedy=f"use pyformat, {', '.join(forms)}"
        )
    form = forms[paramstyle]
    text = _PLACEHOLDER.sub(lambda found: form.format(name=found[1], n=next(numbers)), text)
    return text, values if paramstyle == "named" else tuple(values[name] for name in names)


def _statement(event: OutboxEvent, table: str | TableName | OutboxTable) -> tuple[str, dict[str, Any]]:
    """Return (SQL, parameters) for an event's INSERT.

    The SQL is a single line with `%(name)s` placeholders. Literal percent signs are doubled.
    """
    if isinstance(table, OutboxTable):
        return " ".join(_COMMENT.sub("", insertion(table)).split()), parameters(event, table)
    payload, values = _parameters(event)
    text = " ".join(_COMMENT.sub("", inserts.add_event(payload)).split())
    text = text.replace("{table}", _quoted(table))
    return text, {**values, "id": str(event.id)}


def _parameters(event: OutboxEvent) -> tuple[Payload | None, dict[str, Any]]:
    """Validate an event and return (payload type, INSERT parameters). The type is None for a tombstone."""
    encoded = encode(event)
    values = dict(zip(_COLUMNS, _fields(event), strict=True))
    values["headers"] = encoded.headers
    if encoded.payload is None:
        del values["payload"]
        return None, values
    values["payload"] = encoded.payload
    return (Payload.JSONB if isinstance(encoded.payload, str) else Payload.BYTEA), values


def _one(event: OutboxEvent, table: str | TableName | OutboxTable) -> tuple[sql.SQL, dict[str, Any]]:
    if isinstance(table, OutboxTable):
        return sql.SQL(insertion(table)), parameters(event, table)
    payload, values = _parameters(event)
    return _composed(inserts.add_event(payload), table), values


def _removal(ids: list[UUID], table: str | TableName | OutboxTable) -> tuple[sql.SQL, dict[str, Any]]:
    if isinstance(table, OutboxTable):
        raise UsageError(f"keep=False is not supported for table {table.name}", remedy="leave it out")
    *schema, name = name_parts(table)
    settings = sql.Identifier(*schema, relay_settings_name(name)).as_string(None)
    return _composed(statements.get("remove_events"), table), {"ids": ids, "relay_settings": settings}


def _many(
    events: Iterable[OutboxEvent], table: str | TableName | OutboxTable
) -> tuple[list[UUID], Iterator[tuple[sql.SQL, dict[str, Any]]]]:
    """Validate all events, and return their ids and an iterator of (INSERT statement, parameters) pairs."""
    if isinstance(table, OutboxTable):
        pairs = [(one.id, _one(one, table)) for one in events]
        return [event_id for event_id, _ in pairs], (statement for _, statement in pairs)
    checked = [(event, encode(event)) for event in events]
    has_text = any(isinstance(encoded.payload, str) for _, encoded in checked)
    has_bytes = any(isinstance(encoded.payload, bytes) for _, encoded in checked)
    if has_text and has_bytes:
        raise EventError(
            "some payloads are JSON and some are bytes, but a table holds one kind",
            remedy="write them with one call for each table",
        )
    ids = [event.id for event, _ in checked]
    payload = Payload.JSONB if has_text else Payload.BYTEA if has_bytes else None
    query = _composed(inserts.add_events(payload), table)
    return ids, ((query, _columns(part)) for part in _chunks(checked))


def _chunks(checked: list[tuple[OutboxEvent, Encoded]]) -> Iterator[list[tuple[OutboxEvent, Encoded]]]:
    part: list[tuple[OutboxEvent, Encoded]] = []
    size = 0
    for pair in checked:
        part.append(pair)
        size += len(pair[1].payload or "") + len(pair[1].headers or "")
        if len(part) == CHUNK_ROWS or size > CHUNK_BYTES:
            yield part
            part, size = [], 0
    if part:
        yield part


def _columns(part: list[tuple[OutboxEvent, Encoded]]) -> dict[str, Any]:
    rows = (_fields(event) for event, _ in part)
    columns = dict(zip(_COLUMNS, map(list, zip(*rows, strict=True)), strict=True))
    columns["payload"] = [encoded.payload for _, encoded in part]
    columns["headers"] = [encoded.headers for _, encoded in part]
    return columns


@lru_cache(maxsize=64)
def _composed(text: LiteralString, table: str | TableName) -> sql.SQL:
    # As one SQL object: psycopg would join the parts of a Composed at every execution.
    return sql.SQL(sql.SQL(text).format(table=sql.SQL(_quoted(table))).as_string(None))


def _quoted(table: str | TableName) -> str:
    """Quote a table name, doubling percent signs so that the driver does not treat them as placeholders."""
    return sql.Identifier(*name_parts(table)).as_string(None).replace("%", "%%")


def _explain_mismatch(error: DatatypeMismatch) -> NoReturn:
    """Raise UsageError if `error` was caused by a payload of the wrong type. Otherwise re-raise `error`."""
    # The server's message names the column's type first, then the value's type. The error raised here is
    # not an EventError, because that would tell the caller that the transaction is still usable.
    match re.findall(r"\b(?:bytea|jsonb)\b", error.diag.message_primary or ""):
        case ["bytea", "jsonb"]:
            problem = "the payload is JSON, but the outbox stores bytea"
            remedy = "pass bytes, such as json.dumps(payload).encode()"
        case ["jsonb", "bytea"]:
            problem = "the payload is bytes, but the outbox stores jsonb"
            remedy = "pass a JSON value, or a JsonText if it is encoded already"
        case _:
            raise error
    raise UsageError(problem, remedy=f"roll back, and {remedy}") from error


def _check_connection(conn: object, kind: type[Connection], allow_autocommit: bool) -> None:
    """Raise UsageError for a connection of the wrong type, or in autocommit mode outside a transaction."""
    if not isinstance(conn, kind):
        raise UsageError(
            f"conn is a {type(conn).__module__}.{type(conn).__qualname__}, not a psycopg.{kind.__name__}",
            remedy="pass the driver's own connection, or execute outbox.statement()",
        )
    if conn.autocommit and not allow_autocommit and conn.info.transaction_status == TransactionStatus.IDLE:
        raise UsageError(
            "the connection is in autocommit mode, so the event would be committed without its data",
            remedy="open conn.transaction() around both writes, or pass allow_autocommit=True",
        )
