"""Write events into the outbox, in the same transaction as the application's data.

    with psycopg.connect("dbname=shop") as conn:
        conn.execute("INSERT INTO orders (id, total) VALUES (%s, %s)", (42, 99))
        outbox.add(conn, aggregate_type="order", aggregate_id="42", event_type="OrderPlaced",
                   payload={"total": 99})
    # both are committed here, or neither is

`conn` is a psycopg 3, psycopg2 or Django connection, or a SQLAlchemy Session or Connection. The functions
that end in `_async` take a psycopg AsyncConnection, an asyncpg connection, or a SQLAlchemy AsyncSession or
AsyncConnection. A session is flushed first, so that the aggregate's row is locked before its event is
written. For other drivers, `statement(event(...))` returns the SQL and its parameters.

These functions never commit, open a connection or retry. The caller controls the transaction, and errors from
the driver or ORM are raised unchanged. An event that could never be delivered raises an EventError (a
ValueError) before the database is touched. Ids are UUIDv7 and increase within a process, even across threads.
A forked child generates its own ids.

The functions raise UsageError outside a transaction, because the event would not be committed together with
the application's data. On a connection in autocommit mode, pass `allow_autocommit=True` if the event has no
accompanying data. Django's TestCase wraps each test in a transaction, which would hide a missing `atomic()`
block. In that case the functions issue a MissingAtomicWarning.
"""

from __future__ import annotations

import hashlib
import inspect
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from datetime import UTC, datetime
from functools import lru_cache
from operator import attrgetter
from typing import Any, Literal, LiteralString, TypeAlias, TypeVar, Unpack, overload
from uuid import UUID

from psycopg import errors, sql

from outbox_connectors.definition import Payload, TableName
from outbox_connectors.errors import EventError, UsageError
from outbox_connectors.event import Encoded, InvalidField, InvalidJson, encode
from outbox_connectors.event.cause import current_cause
from outbox_connectors.event.ids import new_id
from outbox_connectors.event.payload_classes import is_encoded, is_payload_class
from outbox_connectors.event.trace_context import current_traceparent
from outbox_connectors.record import WRITTEN, EventFields, JsonText, OutboxEvent
from outbox_connectors.shared.postgres.drivers import (
    AsyncConnectionOrSession,
    ConnectionOrSession,
    Rows,
    Steps,
    join_transaction,
    join_transaction_async,
    must_be_awaited,
    run,
    run_async,
    sqlstate_of,
)
from outbox_connectors.shared.postgres.table_schemas import with_schema
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import memory_outbox
from outbox_pipeline import sql as statements
from outbox_pipeline.outbox_table import (
    OutboxTable,
    dedup_table,
    insertion,
    name_parts,
    parameters,
    relay_settings_name,
)
from outbox_pipeline.sql import inserts

__all__ = [
    "EventError",
    "JsonText",
    "OutboxEvent",
    "OutboxTable",
    "UsageError",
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

Table: TypeAlias = str | TableName | OutboxTable
_Statement: TypeAlias = tuple[str, dict[str, Any]]
ParamStyle = Literal["pyformat", "format", "named", "qmark", "numeric", "numeric_dollar"]
_PLACEHOLDER = re.compile(r"%\((\w+)\)[st]")
_COLUMNS = tuple(column.name for column in WRITTEN)
_fields = attrgetter(*_COLUMNS)
_COMMENT = re.compile(r"^--.*$", re.M)
_MISMATCHES: dict[tuple[str, ...], tuple[str, str]] = {
    ("bytea", "jsonb"): (
        "the payload is JSON, but the outbox stores bytea",
        "pass bytes, such as json.dumps(payload).encode()",
    ),
    ("jsonb", "bytea"): (
        "the payload is bytes, but the outbox stores jsonb",
        "pass a JSON value, or a JsonText if it is encoded already",
    ),
}

_F = TypeVar("_F", bound=Callable[..., object])


def _shows_event_fields(function: _F) -> _F:
    """Expand `**fields` in a function's signature, so that `help()` and completion list the event fields."""
    own = inspect.signature(function)
    fields = inspect.signature(OutboxEvent).parameters

    shown = {name: fields[name] for name in EventFields.__annotations__}
    shown["aggregate_id"] = shown["aggregate_id"].replace(annotation="str | int | UUID")
    shown["event_type"] = shown["event_type"].replace(default="")
    shown["header_columns"] = shown["header_columns"].replace(default={})
    shown |= {
        name: parameter
        for name, parameter in own.parameters.items()
        if parameter.kind is not parameter.VAR_KEYWORD
    }

    # A signature must list its parameters by kind. Within a kind, the required ones come first.
    order = sorted(
        shown.values(), key=lambda parameter: (parameter.kind, parameter.default is not parameter.empty)
    )
    function.__dict__["__signature__"] = own.replace(parameters=order)
    return function


@_shows_event_fields
def event(
    payload: object,
    *,
    event_id: UUID | None = None,
    occurred_at: datetime | None = None,
    **fields: Unpack[EventFields],
) -> OutboxEvent:
    """Create an event to pass to `add_many` or `statement`. See `add` for the fields."""
    given: dict[str, Any] = dict(fields)
    if "event_type" not in given:
        if not is_payload_class(type(payload)):
            raise InvalidField(
                "event_type is missing",
                remedy="pass event_type, or use a payload class named after the event type",
            )
        given["event_type"] = type(payload).__name__

    aggregate_id = given.get("aggregate_id", "")
    if aggregate_id is None:
        raise InvalidField(
            "aggregate_id is None", remedy="if the database assigns the id, flush or save the object first"
        )
    if isinstance(aggregate_id, int | UUID) and not isinstance(aggregate_id, bool):
        given["aggregate_id"] = str(aggregate_id)

    for name, value in (("payload", payload), ("headers", given.get("headers"))):
        if is_encoded(value):
            raise InvalidJson(
                f"{name} is a string that holds JSON, which would be encoded twice",
                remedy="pass the value itself, or wrap the string in JsonText",
            )

    return OutboxEvent(
        id=event_id or new_id(), occurred_at=occurred_at or datetime.now(UTC), payload=payload, **given
    )


@overload
def add(
    conn: ConnectionOrSession,
    payload: object,
    *,
    dedup_key: None = None,
    event_id: UUID | None = None,
    occurred_at: datetime | None = None,
    keep: bool = True,
    table: Table = DEFAULT_TABLE,
    allow_autocommit: bool = False,
    **fields: Unpack[EventFields],
) -> UUID: ...
@overload
def add(
    conn: ConnectionOrSession,
    payload: object,
    *,
    dedup_key: str | UUID | None,
    event_id: UUID | None = None,
    occurred_at: datetime | None = None,
    keep: bool = True,
    table: Table = DEFAULT_TABLE,
    allow_autocommit: bool = False,
    **fields: Unpack[EventFields],
) -> UUID | None: ...
@_shows_event_fields
def add(
    conn: ConnectionOrSession,
    payload: object,
    *,
    dedup_key: str | UUID | None = None,
    event_id: UUID | None = None,
    occurred_at: datetime | None = None,
    keep: bool = True,
    table: Table = DEFAULT_TABLE,
    allow_autocommit: bool = False,
    **fields: Unpack[EventFields],
) -> UUID | None:
    """Write one event in the caller's transaction and return the event's id. Never commits.

    The events of one aggregate are delivered in commit order. With the relay, this holds only if one
    transaction at a time writes the aggregate, so lock the aggregate's row first.

    :param conn: A psycopg 3, psycopg2 or Django connection, or a SQLAlchemy Session or Connection.
    :param payload: A JSON value, or an instance of a dataclass, pydantic model or msgspec struct. Decimal,
        UUID and datetime become strings. Wrap encoded JSON in JsonText. Pass bytes for a bytea column, or
        None for a tombstone.
    :param aggregate_type: Selects the topic. A type with a dot must be listed in `kafka.aggregates`, or a
        check constraint rejects the row with the driver's error.
    :param aggregate_id: The key of the Kafka record.
    :param event_type: Defaults to the class name if `payload` is such an instance.
    :param event_version: The payload's version.
    :param headers: Sent as a single JSON document.
    :param header_columns: Values for the definition's `outbox.header_columns`. Each is a str, int or UUID of
        at most 255 bytes, and becomes a separate Kafka header.
    :param correlation_id: In a handler, defaults to the handled event's correlation id, or else its id.
    :param causation_id: In a handler, defaults to the handled event's id. Neither default applies in a batch
        handler.
    :param traceparent: Defaults to OpenTelemetry's current span. Pass "" to leave any of these three unset.
    :param dedup_key: Keeps a retried request from writing its event twice. If an event with the same key,
        aggregate type and event type was written before, nothing is written and the result is None. The
        transaction remains usable: roll it back to undo the rest of the request. A key is remembered for
        `outbox.retention` (7 days by default) or longer. The call waits for any open transaction that has
        used the same key.
    :param event_id: Defaults to a new UUIDv7. Your own id does not make a retry safe, because the table may
        accept a duplicate id.
    :param occurred_at: Defaults to the current time on this machine.
    :param keep: If False, the row is inserted and then deleted in the same transaction. Debezium still reads
        it from the WAL. PostgreSQL rejects the DELETE unless the definition has `outbox.rows: deleted`.
        Ignored if the outbox is set up for the relay, which reads the table.
    :param table: The table's name, or an OutboxTable if it has custom columns. If the table generates its own
        ids, the returned id is not the row's.
    :param allow_autocommit: Accept an autocommit connection without a transaction.
    :raises EventError: For an invalid event, before any SQL is sent.
    :raises UsageError: If `conn` is closed, not on PostgreSQL or outside a transaction. Also if the payload's
        type does not match its column, or if a header column or the table of dedup keys is missing; the
        transaction is then aborted.
    """
    new_event = event(payload, event_id=event_id, occurred_at=occurred_at, **fields)
    steps = _steps_for_one(conn, new_event, dedup_key, keep, table)
    transaction = join_transaction(conn, "outbox.add()", **_transaction_rules(allow_autocommit))
    return run(transaction, steps)


@overload
async def add_async(
    conn: AsyncConnectionOrSession,
    payload: object,
    *,
    dedup_key: None = None,
    event_id: UUID | None = None,
    occurred_at: datetime | None = None,
    keep: bool = True,
    table: Table = DEFAULT_TABLE,
    allow_autocommit: bool = False,
    **fields: Unpack[EventFields],
) -> UUID: ...
@overload
async def add_async(
    conn: AsyncConnectionOrSession,
    payload: object,
    *,
    dedup_key: str | UUID | None,
    event_id: UUID | None = None,
    occurred_at: datetime | None = None,
    keep: bool = True,
    table: Table = DEFAULT_TABLE,
    allow_autocommit: bool = False,
    **fields: Unpack[EventFields],
) -> UUID | None: ...
@_shows_event_fields
@must_be_awaited
async def add_async(
    conn: AsyncConnectionOrSession,
    payload: object,
    *,
    dedup_key: str | UUID | None = None,
    event_id: UUID | None = None,
    occurred_at: datetime | None = None,
    keep: bool = True,
    table: Table = DEFAULT_TABLE,
    allow_autocommit: bool = False,
    **fields: Unpack[EventFields],
) -> UUID | None:
    """Write one event in the transaction of an asynchronous connection or session; see `add`."""
    new_event = event(payload, event_id=event_id, occurred_at=occurred_at, **fields)
    steps = _steps_for_one(conn, new_event, dedup_key, keep, table)
    transaction = await join_transaction_async(
        conn, "outbox.add_async()", **_transaction_rules(allow_autocommit)
    )
    return await run_async(transaction, steps)


def add_many(
    conn: ConnectionOrSession,
    events: Iterable[OutboxEvent],
    *,
    keep: bool = True,
    table: Table = DEFAULT_TABLE,
    allow_autocommit: bool = False,
) -> list[UUID]:
    """Write events to the outbox in the given order, and return their ids. Never commits.

    Events are sent in chunks of up to 1,000, or one by one if `table` is an OutboxTable.

    :param events: All are loaded into memory and validated before any is sent, so pass no more than a few
        tens of thousands per call.
    :raises EventError: For the first invalid event.

    See `add` for the other parameters and for UsageError.
    """
    steps = _steps_for_many(conn, events, keep, table)
    transaction = join_transaction(conn, "outbox.add_many()", **_transaction_rules(allow_autocommit))
    return run(transaction, steps)


@must_be_awaited
async def add_many_async(
    conn: AsyncConnectionOrSession,
    events: Iterable[OutboxEvent],
    *,
    keep: bool = True,
    table: Table = DEFAULT_TABLE,
    allow_autocommit: bool = False,
) -> list[UUID]:
    """Write events in the transaction of an asynchronous connection or session; see `add_many`."""
    steps = _steps_for_many(conn, events, keep, table)
    transaction = await join_transaction_async(
        conn, "outbox.add_many_async()", **_transaction_rules(allow_autocommit)
    )
    return await run_async(transaction, steps)


@overload
def statement(
    event: OutboxEvent,
    paramstyle: Literal["pyformat", "named"] = "pyformat",
    *,
    table: Table = DEFAULT_TABLE,
) -> tuple[str, dict[str, Any]]: ...
@overload
def statement(
    event: OutboxEvent,
    paramstyle: Literal["format", "qmark", "numeric", "numeric_dollar"],
    *,
    table: Table = DEFAULT_TABLE,
) -> tuple[str, tuple[Any, ...]]: ...
def statement(
    event: OutboxEvent,
    paramstyle: ParamStyle = "pyformat",
    *,
    table: Table = DEFAULT_TABLE,
) -> tuple[str, dict[str, Any] | tuple[Any, ...]]:
    """Return an event's INSERT statement and parameters, for drivers that `add` does not support.

        cursor.execute(*outbox.statement(event, "format"))      # pg8000

    The values are str, int, bytes, None or an aware datetime, which every driver can send. Execute the
    statement in the transaction that changes the application's data.

    :param event: An event created with `event()`.
    :param paramstyle: The driver's placeholder style, as named in PEP 249, or `numeric_dollar` for asyncpg's
        `$1`. The parameters are a dict for `pyformat` and `named`, and otherwise a tuple.
    :param table: As for `add`.
    :raises EventError: If the event is invalid.
    """
    text, values = _build_insert(_in_context(event, table), _with_known_schema(table))
    text = " ".join(_COMMENT.sub("", text).split())
    if "id" in values:
        values["id"] = str(event.id)
    if paramstyle not in ("pyformat", "format"):
        text = text.replace("%%", "%")  # only those two styles escape a percent sign

    names: list[str] = _PLACEHOLDER.findall(text)
    if paramstyle == "pyformat":
        return _PLACEHOLDER.sub(r"%(\1)s", text), values

    numbers = iter(range(1, len(names) + 1))
    forms = {"format": "%s", "named": ":{name}", "qmark": "?", "numeric": ":{n}", "numeric_dollar": "${n}"}
    if paramstyle not in forms:
        raise UsageError(
            f"{paramstyle!r} is not a parameter style", remedy=f"use pyformat, {', '.join(forms)}"
        )

    form = forms[paramstyle]
    text = _PLACEHOLDER.sub(lambda match: form.format(name=match[1], n=next(numbers)), text)
    if paramstyle == "named":
        return text, values
    return text, tuple(values[name] for name in names)


def _transaction_rules(allow_autocommit: bool) -> dict[str, bool]:
    return {
        "allow_autocommit": allow_autocommit,
        "allow_sqlite": memory_outbox.is_started(),  # only while a test collects the events
        "expect_commit": True,  # a SQLAlchemy session raises an error if it closes without commit or rollback
    }


def _in_context(event: OutboxEvent, table: Table) -> OutboxEvent:
    """Fill in the event's unset tracing fields from the current span and the event being handled."""
    inherited: dict[str, Any] = {}
    if traceparent := current_traceparent():
        inherited["traceparent"] = traceparent
    if cause := current_cause():
        inherited["correlation_id"] = cause.correlation_id
        inherited["causation_id"] = cause.causation_id

    for name in tuple(inherited):
        has_column = not isinstance(table, OutboxTable) or name in table.columns
        if getattr(event, name) is not None or not has_column:
            del inherited[name]
    return replace(event, **inherited) if inherited else event


def _with_known_schema(table: Table) -> Table:
    """Qualify a bare table name with its schema, if the running consumer has already looked it up."""
    if isinstance(table, str):
        return with_schema(table)
    if isinstance(table, OutboxTable) and isinstance(table.name, str):
        name = with_schema(table.name)
        return table if name == table.name else replace(table, name=name)
    return table


def _build_insert(event: OutboxEvent, table: Table, once: bool = False) -> _Statement:
    """Validate an event, and return its INSERT with the parameters.

    With `once`, the statement also stores the parameter `key_hash` in the table of dedup keys. If that key
    already exists, no event is inserted and no row is returned.
    """
    if isinstance(table, OutboxTable):
        values = parameters(event, table)
        return insertion(table, once, tuple(event.header_columns)), values

    encoded = encode(event)
    values = dict(zip(_COLUMNS, _fields(event), strict=True))
    values["headers"] = encoded.headers
    for name, text in encoded.header_columns.items():
        values[inserts.header_parameter(name)] = text

    if encoded.payload is None:
        payload = None
        del values["payload"]
    else:
        payload = Payload.JSONB if isinstance(encoded.payload, str) else Payload.BYTEA
        values["payload"] = encoded.payload

    return _compose(inserts.add_event(payload, once, tuple(encoded.header_columns)), table), values


def _build_removal(ids: list[UUID], table: Table) -> _Statement:
    """Return the DELETE for `keep=False`. It deletes nothing if the outbox is set up for the relay."""
    if isinstance(table, OutboxTable):
        raise UsageError(f"keep=False is not supported for table {table.name}", remedy="leave it out")

    *schema, name = name_parts(table)
    settings = sql.Identifier(*schema, relay_settings_name(name)).as_string(None)
    return _compose(statements.get("remove_events"), table), {"ids": ids, "relay_settings": settings}


def _steps_for_one(
    conn: object, event: OutboxEvent, dedup_key: object, keep: bool, table: Table
) -> Steps[UUID | None]:
    """Validate an event immediately, and return the steps that write it.

    The steps are a generator that yields statements and receives their result rows, so that `run` and
    `run_async` can share the same code. The generator is an inner function, because validation would
    otherwise be deferred until the first iteration.
    """
    table = _with_known_schema(table)
    event = _in_context(event, table)

    text, values = _build_insert(event, table, once=dedup_key is not None)
    if dedup_key is not None:
        values["key_hash"] = _key_hash(event, dedup_key)
    removal = None if keep else _build_removal([event.id], table)

    def steps() -> Steps[UUID | None]:
        rows = yield from _execute_insert((text, values))
        if dedup_key is not None and not rows:
            return None  # the key is known, so nothing was inserted
        if removal:
            yield removal
        return event.id

    if memory_outbox.is_started():
        # A test collects the event. The steps still run on PostgreSQL, but not on SQLite.
        return memory_outbox.collect_one(conn, event, values.get("key_hash"), steps())
    return steps()


def _key_hash(event: OutboxEvent, key: object) -> bytes:
    """Hash a dedup key for storage. The aggregate id is excluded, because a retry may get a new one."""
    if not isinstance(key, str | UUID) or not str(key).strip():
        what = "empty" if isinstance(key, str) else f"a {type(key).__name__}"
        raise InvalidField(
            f"dedup_key is {what}",
            remedy="pass None, or a string or UUID that identifies this request and its retries",
        )

    scoped = f"{event.aggregate_type}\0{event.event_type}\0{key}"
    return hashlib.sha256(scoped.encode(errors="surrogatepass")).digest()


def _steps_for_many(
    conn: object, events: Iterable[OutboxEvent], keep: bool, table: Table
) -> Steps[list[UUID]]:
    """Validate all events immediately, and return the steps that write them."""
    table = _with_known_schema(table)
    events = [_in_context(event, table) for event in events]
    ids = [event.id for event in events]

    insertions: Iterable[_Statement]
    if isinstance(table, OutboxTable):
        insertions = [_build_insert(event, table) for event in events]
    else:
        insertions = _build_bulk_inserts(events, table)
    removal = None if keep else _build_removal(ids, table)

    def steps() -> Steps[list[UUID]]:
        for insert in insertions:
            yield from _execute_insert(insert)
        if removal:
            yield removal
        return ids

    if memory_outbox.is_started():
        # A test collects the events. The steps still run on PostgreSQL, but not on SQLite.
        return memory_outbox.collect_many(conn, events, steps())
    return steps()


def _build_bulk_inserts(events: list[OutboxEvent], table: str | TableName) -> Iterator[_Statement]:
    checked = [(event, encode(event)) for event in events]
    has_text = any(isinstance(encoded.payload, str) for _, encoded in checked)
    has_bytes = any(isinstance(encoded.payload, bytes) for _, encoded in checked)
    if has_text and has_bytes:
        raise EventError(
            "some payloads are JSON and some are bytes, but a table stores only one kind",
            remedy="make a separate call for each table",
        )

    payload = None  # only tombstones
    if has_text:
        payload = Payload.JSONB
    elif has_bytes:
        payload = Payload.BYTEA

    header_columns = tuple(sorted({name for _, encoded in checked for name in encoded.header_columns}))
    query = _compose(inserts.add_events(payload, header_columns), table)
    return ((query, _columns(chunk, header_columns)) for chunk in _chunks(checked))


def _chunks(checked: list[tuple[OutboxEvent, Encoded]]) -> Iterator[list[tuple[OutboxEvent, Encoded]]]:
    chunk: list[tuple[OutboxEvent, Encoded]] = []
    size = 0
    for event, encoded in checked:
        chunk.append((event, encoded))
        size += len(encoded.payload or "") + len(encoded.headers or "")
        if len(chunk) == CHUNK_ROWS or size > CHUNK_BYTES:
            yield chunk
            chunk = []
            size = 0

    if chunk:
        yield chunk


def _columns(chunk: list[tuple[OutboxEvent, Encoded]], header_columns: Iterable[str]) -> dict[str, Any]:
    rows = (_fields(event) for event, _ in chunk)
    columns = dict(zip(_COLUMNS, map(list, zip(*rows, strict=True)), strict=True))
    columns["payload"] = [encoded.payload for _, encoded in chunk]
    columns["headers"] = [encoded.headers for _, encoded in chunk]
    for name in header_columns:
        columns[inserts.header_parameter(name)] = [encoded.header_columns.get(name) for _, encoded in chunk]
    return columns


@lru_cache(maxsize=64)
def _compose(text: LiteralString, table: str | TableName) -> str:
    """Fill in the tables' names, doubling percent signs so that they are not taken for placeholders."""
    names = {"table": sql.Identifier(*name_parts(table)), "dedup": dedup_table(table)}
    return text.format(**{place: name.as_string(None).replace("%", "%%") for place, name in names.items()})


def _has_header_columns(insert: _Statement) -> bool:
    return any(name.startswith(inserts.header_parameter("")) for name in insert[1])


def _execute_insert(insert: _Statement) -> Steps[Rows]:
    """Execute an INSERT, converting some unhelpful server errors to a UsageError with a remedy."""
    try:
        return (yield insert)
    except Exception as error:
        # Not an EventError, because that would tell the caller that the transaction is still usable.
        state = sqlstate_of(error)
        message = str(error).partition("\n")[0]

        if state == errors.UndefinedTable.sqlstate and "_dedup" in message:
            raise UsageError(
                "the table of dedup keys does not exist",
                remedy=f"run {outboxctl('apply')}, or your migrations",
            ) from error

        if state == errors.UndefinedColumn.sqlstate and _has_header_columns(insert):
            remedy = (
                f"roll back, declare the column in outbox.header_columns, and run {outboxctl('apply')} or "
                "your migrations"
            )
            raise UsageError(f"a header column is missing: {message}", remedy=remedy) from error

        # The server's message names the column's type first, then the value's type.
        types = tuple(re.findall(r"\b(?:bytea|jsonb)\b", message))
        if state != errors.DatatypeMismatch.sqlstate or types not in _MISMATCHES:
            raise
        problem, remedy = _MISMATCHES[types]
        raise UsageError(problem, remedy=f"roll back, and {remedy}") from error
