"""Adapt SQL statements to an outbox table's actual column names and id type.

An existing outbox table may name its columns differently from the standard one. SQL templates therefore
contain placeholders, such as `{id}` or `{occurred_at}`. `OutboxShape.places` returns the SQL for each.

The ids in such a table may be UUIDs, numbers or text. To handle all three alike, commands convert every id to
16 bytes, called a packed id. A UUID is used as is, a number is left-padded with zeros, and text is reduced to
the first 16 bytes of its SHA-256 hash.

In the standard record format, the first header holds the id as a 36-character UUID. A differently configured
connector may put other headers first, use another header name, or encode the id as JSON.
"""

from __future__ import annotations

import json
import re
from binascii import unhexlify
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from enum import StrEnum
from hashlib import sha256
from typing import Final, LiteralString, Self
from uuid import UUID

from psycopg import sql
from psycopg.rows import tuple_row

from outbox_connectors.connector.config_view import INTEGER_TYPES, TableColumn
from outbox_connectors.connector.wire_form import header_names
from outbox_connectors.definition import Outbox, OutboxColumns, TableName
from outbox_connectors.errors import Refused, UsageError
from outbox_connectors.record import COLUMNS
from outbox_connectors.shared.kafka.record_headers import Headers
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection

EventId = UUID | int | str  # a value of the id column
ID_BYTES: Final = 16
EVERY_ROW: Final[Mapping[str, str]] = {"from_row": "(0,0)", "to_row": "(4294967295,0)"}
_TIME: Final = "timestamp with time zone"
_LOCAL_TIME: Final = "timestamp without time zone"
_TEXTS: Final = ("text", "character varying", "character", "numeric", "citext")
_AS_TEXT: Final = ("id", "aggregate_type", "aggregate_id", "event_type")  # compared with text values
_STANDARD: Final = {
    column.name: TableColumn(column.name, column.sql_type.replace("timestamptz", _TIME), column.nullable)
    for column in COLUMNS
}
_NUMBER: Final = re.compile(rb"-?\d{1,19}")

# How error messages describe each column.
_MEANING: Final[Mapping[str, str]] = {
    "id": "the id of an event",
    "aggregate_type": "the column that determines the topic",
    "aggregate_id": "the column that holds the record key",
    "event_type": "the type of an event",
    "payload": "the payload of an event",
    "occurred_at": "the time of an event",
}
_UUID: Final = re.compile(
    rb"(?:urn:uuid:)?\{?([0-9a-f]{8}(?:-?[0-9a-f]{4}){3}-?[0-9a-f]{12})\}?", re.IGNORECASE
)
_TIMESTAMP: Final = re.compile(rb"[+-]?\d{4,}-\d\d-\d\dT")


class IdKind(StrEnum):
    """The type of the values in an outbox's id column."""

    UUID = "uuid"
    NUMBER = "bigint"
    TEXT = "text"


@dataclass(frozen=True, slots=True)
class OutboxShape:
    """The column layout of an outbox table, which may differ from this project's standard layout.

    `columns` maps each standard column name to the name used in this table, for example "event_type"
    to "type". Columns that the table lacks are left out.

    `live` describes every column of the table, keyed by the column's actual name. It is empty if the table
    has the standard layout. `header_columns` lists the header columns that the definition configures.
    """

    table: TableName
    columns: Mapping[str, str] = field(
        default_factory=lambda: {column.name: column.name for column in COLUMNS}
    )
    live: Mapping[str, TableColumn] = field(default_factory=dict)
    header_columns: tuple[str, ...] = ()

    @property
    def names(self) -> list[str]:
        """The actual names of all columns, in order."""
        return [*(self.live or self.columns), *self.header_columns]

    @property
    def id_kind(self) -> IdKind:
        """The kind of id that this outbox uses. Raises Refused if the id column's type is unsupported."""
        kind = self.type_of("id")
        if kind == "uuid":
            return IdKind.UUID
        if kind in INTEGER_TYPES:
            return IdKind.NUMBER
        if kind in _TEXTS:
            return IdKind.TEXT
        raise Refused(
            f"column {self.columns.get('id')} is of type {kind}, which is not supported for ids",
            where=f"table {self.table}",
            remedy="set outbox.columns.id to a column of type uuid, bigint, integer, text or varchar",
        )

    def places(self) -> dict[str, sql.Composable]:
        """Return the SQL to substitute for each `{placeholder}` in a statement template.

        Each standard column has a placeholder, such as `{aggregate_id}`. The others are `{table}`,
        `{id_type}`, `{packed_id}` (the id as 16 bytes) and `{ordered}` (whether the id sorts by creation
        time).
        """
        places: dict[str, sql.Composable] = {
            column.name: self._expression_for(column.name) for column in COLUMNS
        }
        places["table"] = sql.Identifier(self.table.schema, self.table.name)
        places["id_type"] = sql.SQL(self.id_kind.value)
        places["ordered"] = self._ordered(places["id"])
        places["packed_id"] = sql.SQL(_PACKED[self.id_kind]).format(id=places["id"])
        return places

    def variant(self, name: LiteralString) -> LiteralString:
        """Return `name` for a standard outbox, or `<name>_adopted` for a table with custom columns."""
        return f"{name}_adopted" if self.live else name

    def statement(self, name: LiteralString, **others: sql.Composable) -> sql.Composed:
        """Load a SQL template and fill in this outbox's table and columns."""
        return statements.compose(name, **{**self.places(), **others})

    def rows(self, texts: Sequence[str] = (), table: sql.Identifier | None = None) -> sql.Composable:
        """Return the SQL for a FROM clause that presents the outbox under the standard column names.

        The SQL is either the table's name or a subquery that renames the columns. The subquery can
        still use the table's indexes. Pass `table` to read another table with the same columns.

        To fetch extra columns, pass their names in `texts`. The SQL is then always a subquery. Its
        `headers` column holds the extra values as a JSON array, instead of the event's headers.
        """
        table = table or sql.Identifier(self.table.schema, self.table.name)
        if not self.live and not texts:
            return table
        query = self.statement("rows_by_contract_names", table=table, texts=column_list(texts))
        return sql.SQL("({})").format(query)

    def parse_id(self, text: str) -> EventId:
        """Convert a user-supplied id to the type of the id column. Raises UsageError if it is invalid."""
        kind = self.id_kind
        try:
            if kind is IdKind.UUID:
                return UUID(text)
            if kind is IdKind.NUMBER:
                return int(text)
            return text
        except ValueError:
            expected = "a UUID" if kind is IdKind.UUID else "a number"
            raise UsageError(f"id {text[:60]!r} is not {expected}") from None

    def require(self, command: str, *names: str) -> None:
        """Raise Refused if a column that `command` needs is missing or has an unsuitable type.

        To check for the position column, use `position_column.require`.
        """
        for name in names:
            if name not in self.columns:
                raise Refused(
                    f"{command} needs {_MEANING.get(name, name)}, but outbox.columns.{name} is not set",
                    where=f"table {self.table}",
                    remedy=f"set outbox.columns.{name} to one of: {', '.join(self.live)}",
                )

        is_no_timestamp = self.type_of("occurred_at") not in (_TIME, _LOCAL_TIME)
        if "occurred_at" in names and is_no_timestamp:
            raise Refused(
                f"{command} needs the time of an event, but column {self.columns['occurred_at']} is of type "
                f"{self.type_of('occurred_at')}",
                where=f"table {self.table}",
                remedy="set outbox.columns.occurred_at to a column of type timestamptz or timestamp",
            )

    def _ordered(self, column: sql.Composable) -> sql.Composable:
        """Build a SQL condition that is true if the id in `column` sorts by creation time.

        The condition holds for numbers and version 7 UUIDs, but not for other UUIDs or text ids.
        """
        if self.id_kind is IdKind.UUID:
            return sql.SQL("get_byte(uuid_send({id}), 6) >> 4 = 7").format(id=column)
        return sql.SQL("true" if self.id_kind is IdKind.NUMBER else "false")

    def type_of(self, name: str) -> str:
        """Return the base type of the column with this standard name, or "" if the table lacks it."""
        return _base_type(self.live or _STANDARD, self.columns.get(name))

    def _expression_for(self, name: LiteralString) -> sql.Composable:
        """Return the SQL for the column with this standard name, or NULL if the table lacks it.

        A time without a zone is taken to be UTC. A column that is compared with text values is cast to text.
        """
        column = self.columns.get(name)
        if column is None:
            return sql.SQL(_ABSENT.get(name, "NULL"))

        expression: sql.Composable = sql.SQL(name)
        if column != name:
            expression = beside_parameters(sql.Identifier(column))

        if name == "occurred_at" and self.type_of(name) == _LOCAL_TIME:
            return sql.SQL("({time} AT TIME ZONE 'UTC')").format(time=expression)
        is_text = self.type_of(name) in ("text", "character varying")
        if name in _AS_TEXT and not is_text and (name != "id" or self.id_kind is IdKind.TEXT):
            return sql.SQL("CAST({column} AS text)").format(column=expression)
        return expression


@contextmanager
def preferring_indexes(conn: Connection) -> Iterator[None]:
    """Run the block in a transaction with sequential scans disabled.

    Use this to find the oldest or newest rows. Once space in the table has been reused, the planner's
    statistics no longer show that such rows are stored together.
    """
    with conn.transaction():
        conn.execute(statements.get("prefer_indexes"))
        yield


def beside_parameters(part: sql.Composable) -> sql.SQL:
    """Escape `%` as `%%` in a SQL fragment, so that psycopg does not treat it as a placeholder."""
    return sql.SQL(part.as_string(None).replace("%", "%%"))


def without_parameters(statement: sql.Composable) -> sql.Composed:
    """Prepare a statement for execution without parameters, by turning each `%%` back into `%`.

    psycopg undoes this escaping itself only when parameters are passed.
    """
    return sql.Composed([sql.SQL(statement.as_string(None).replace("%%", "%"))])


def column_list(names: Iterable[str]) -> sql.SQL:
    """Return a comma-separated list of quoted column names."""
    return beside_parameters(sql.SQL(", ").join(map(sql.Identifier, names)))


def _base_type(live: Mapping[str, TableColumn], name: str | None) -> str:
    return live[name].base_type if name and name in live else ""


def read(conn: Connection, outbox: Outbox) -> OutboxShape:
    """Map the standard outbox column names to the actual columns of the outbox table.

    This runs one query for a custom table, and none for a standard outbox. If the table has no `position`
    column but has a numeric id, rows are ordered by the id.

    Raises Refused if the custom table or a configured column does not exist.
    """
    return replace(read_table(conn, outbox.table, outbox.columns), header_columns=outbox.header_columns)


def read_planned(conn: Connection, outbox: Outbox) -> OutboxShape:
    """Return the column mapping that the outbox will have after `apply`.

    It differs from the current mapping only if `outbox.add_position` is set and the table has no `position`
    column yet.
    """
    shape = read(conn, outbox)
    if outbox.columns is None or not outbox.add_position or "position" in shape.live:
        return shape
    live = {**shape.live, "position": TableColumn("position", "bigint", nullable=False)}
    return adopted(outbox.table, outbox.columns, live)


def read_table(conn: Connection, table: TableName, columns: OutboxColumns | None) -> OutboxShape:
    """Return the mapping from the standard outbox column names to the actual columns of `table`."""
    if columns is None:
        return OutboxShape(table)
    return adopted(table, columns, read_columns(conn, table))


def read_columns(conn: Connection, table: TableName) -> dict[str, TableColumn]:
    """Return a table's columns in order, or an empty dict if the table does not exist. One catalog query."""
    name = sql.Identifier(table.schema, table.name).as_string(conn)
    rows = conn.cursor(row_factory=tuple_row).execute(statements.get("read_column_types"), {"table": name})
    return {row[0]: TableColumn(*row) for row in rows}


def adopted(table: TableName, columns: OutboxColumns, live: Mapping[str, TableColumn]) -> OutboxShape:
    """Build the column mapping for an application's existing outbox table. Pure.

    `columns` holds the column names from the definition, and `live` describes the table's actual columns.
    Raises Refused if `live` is empty or lacks a configured column.
    """
    if not live:
        raise Refused("there is no such table", where=f"table {table}", remedy="correct outbox.table")

    actual_names: dict[str, str] = {}
    for column in COLUMNS:
        configured: str = getattr(columns, column.name)
        if configured and configured not in live:
            raise Refused(
                f"there is no column {configured} (set in outbox.columns.{column.name})",
                where=f"table {table}",
                remedy=f"set outbox.columns.{column.name} to one of: {', '.join(live)}",
            )
        if configured or column.name in live:
            actual_names[column.name] = configured or column.name

    # Only a number can serve as the position. A numeric id stands in for a missing one.
    if _base_type(live, actual_names.get("position")) not in INTEGER_TYPES:
        actual_names.pop("position", None)
        if _base_type(live, actual_names.get("id")) in INTEGER_TYPES:
            actual_names["position"] = actual_names["id"]

    # A column that is merely called occurred_at counts only if it is a timestamp.
    if not columns.occurred_at and _base_type(live, actual_names.get("occurred_at")) not in (
        _TIME,
        _LOCAL_TIME,
    ):
        actual_names.pop("occurred_at", None)
    return OutboxShape(table, actual_names, live)


_PACKED: Final[Mapping[IdKind, LiteralString]] = {
    IdKind.UUID: "uuid_send({id})",
    IdKind.NUMBER: r"('\x0000000000000000'::bytea || int8send({id}))",
    IdKind.TEXT: "substring(sha256(convert_to({id}::text, 'UTF8')) FROM 1 FOR 16)",
}
_ABSENT: Final[Mapping[str, LiteralString]] = {
    "occurred_at": "NULL::timestamptz",
    "position": "NULL::bigint",
}


def packed(kind: IdKind, text: bytes) -> bytes | None:
    """Convert an event id, as read from a Kafka record, to 16 bytes. Returns None if it is not valid."""
    if kind is IdKind.UUID:
        match = _UUID.fullmatch(text)
        return unhexlify(match[1].replace(b"-", b"")) if match else None

    if kind is IdKind.NUMBER:
        if not _NUMBER.fullmatch(text):
            return None
        number = int(text)
        fits_bigint = -(2**63) <= number < 2**63
        return bytes(8) + number.to_bytes(8, "big", signed=True) if fits_bigint else None

    return sha256(text).digest()[:ID_BYTES] if text else None


def packed_value(kind: IdKind, value: EventId) -> bytes:
    """Convert an event id, as read from the outbox, to the 16 bytes by which commands compare ids."""
    if isinstance(value, UUID):
        return value.bytes
    return packed(kind, str(value).encode()) or b""


def read_text_ids(conn: Connection, shape: OutboxShape, ids: Sequence[bytes]) -> dict[bytes, str]:
    """Scan the outbox for the text ids whose 16-byte hashes are `ids`, and return `{hash: text id}`."""
    query = shape.statement("ids_find_packed")
    return {bytes(digest): text for digest, text in conn.execute(query, {"ids": list(ids)})} if ids else {}


def id_text(kind: IdKind, id_bytes: bytes, known: Mapping[bytes, str]) -> str:
    """Format a packed event id (see `packed_value`) for display.

    For a text id, the bytes are only a hash, and `known` maps hashes to their texts.
    """
    if kind is IdKind.UUID:
        return str(UUID(bytes=id_bytes))
    if kind is IdKind.NUMBER:
        return str(int.from_bytes(id_bytes[8:], "big", signed=True))
    return known.get(id_bytes, f"(SHA-256 {id_bytes.hex()}...)")


@dataclass(frozen=True, slots=True)
class HeaderNames:
    """The names of the record headers that may hold an event's id and its timestamp.

    Each tuple lists the most likely name first.
    """

    id: tuple[str, ...] = ("id",)
    occurred_at: tuple[str, ...] = ("occurred_at",)
    id_kind: IdKind = IdKind.UUID  # how the ids of the outbox become 16 bytes

    @classmethod
    def of(cls, config: Mapping[str, str], shape: OutboxShape) -> Self:
        """Derive the header names from a connector's configuration and the outbox's column names."""
        id_column, time_column = (shape.columns.get(name) for name in ("id", "occurred_at"))
        return cls(
            tuple(dict.fromkeys(("id", *header_names(config, id_column)))) if id_column else (),
            header_names(config, time_column) if time_column else (),
            shape.id_kind,
        )


def packed_id(headers: Headers, names: HeaderNames) -> bytes | None:
    """Return the event id in `headers` packed into 16 bytes, or None if there is no valid id header."""
    for wanted in names.id:
        for name, value in headers:
            if name == wanted and (id_bytes := packed(names.id_kind, unwrapped(value))):
                return id_bytes
    return None


def header_id_text(headers: Headers, names: HeaderNames) -> bytes | None:
    """Return the event id in `headers` as valid input for the id column, or None if there is none."""
    if names.id_kind is IdKind.UUID:
        id_bytes = packed_id(headers, names)
        return id_bytes and id_bytes.hex().encode()
    texts = (unwrapped(value) for wanted in names.id for name, value in headers if name == wanted)
    return next((text for text in texts if packed(names.id_kind, text)), None)


def occurred_before(headers: Headers, names: HeaderNames, since: bytes) -> bool:
    """Return whether the event's timestamp header is earlier than `since`.

    `since` is an ISO 8601 timestamp formatted like the header. Returns False if no header holds a timestamp
    in that format.
    """
    for wanted in names.occurred_at:
        for name, value in headers:
            if name == wanted and _TIMESTAMP.match(text := unwrapped(value)):
                return text < since
    return False


def unwrapped(value: str | bytes | None) -> bytes:
    """Strip JSON quotes and any JsonConverter schema envelope from a header value or key."""
    raw = value.encode() if isinstance(value, str) else value or b""
    raw = raw.strip()
    if raw[:1] not in (b'"', b"{"):
        return raw

    try:
        parsed = json.loads(raw)
    except (ValueError, RecursionError):
        return raw

    if isinstance(parsed, dict):
        parsed = parsed.get("payload")
    if isinstance(parsed, int):
        return str(parsed).encode()
    return parsed.strip().encode("utf-8", "replace") if isinstance(parsed, str) else b""
