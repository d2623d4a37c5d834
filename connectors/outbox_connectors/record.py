"""The contract: the exact formats of an event, its outbox row and the resulting Kafka record.

A row can be published either by the Debezium connector or by the relay, and both must produce the same
record. This module contains everything they have to agree on, and nothing else.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import StrEnum
from typing import Final, LiteralString, NamedTuple, Required, TypeAlias, TypedDict
from uuid import UUID

# Lists and string-keyed mappings of scalars, as `json.dumps` takes them.
Json: TypeAlias = "bool | int | float | str | Sequence[Json] | Mapping[str, Json] | None"
# The value of a header column. It is stored and sent as text; None leaves it unset.
HeaderValue: TypeAlias = str | int | UUID | None


@dataclass(frozen=True, slots=True)
class JsonText:
    """A JSON value that is already encoded. It is not converted, so numbers keep their full precision."""

    text: str


class Place(StrEnum):
    """Where an outbox column ends up in the Kafka record: topic name, key, value, header or nowhere."""

    TOPIC = "topic"
    KEY = "key"
    VALUE = "value"
    HEADER = "header"
    NOWHERE = "nowhere"


@dataclass(frozen=True, slots=True)
class Column:
    """A column of the outbox table and its place in the record."""

    name: LiteralString
    sql_type: LiteralString
    nullable: bool
    place: Place
    meaning: str

    @property
    def unset(self) -> LiteralString | None:
        """The text that is sent if this optional header is not set, or None for other columns."""
        if self.place is not Place.HEADER or not self.nullable:
            return None
        return "{}" if self.sql_type == "jsonb" else ""

    @property
    def default(self) -> LiteralString | None:
        """The DEFAULT of an optional header's column, as PostgreSQL prints it; None for every other column.

        Debezium sends the default in place of NULL, even for rows written before the default was added
        (measured on 2.7.4 and 3.7.1). A header can therefore never be null.
        """
        return None if self.unset is None else f"'{self.unset}'::{self.sql_type}"


COLUMNS: Final = (
    Column("id", "uuid", False, Place.HEADER, "UUIDv7 set by the writer; the deduplication key"),
    Column("aggregate_type", "text", False, Place.TOPIC, "determines the topic"),
    Column("aggregate_id", "text", False, Place.KEY, "order is kept per aggregate"),
    Column("event_type", "text", False, Place.HEADER, "chooses the handler"),
    Column("event_version", "integer", False, Place.HEADER, "version of the payload's shape"),
    Column("payload", "jsonb", True, Place.VALUE, "jsonb or bytea; NULL is a tombstone"),
    Column("occurred_at", "timestamptz", False, Place.HEADER, "when it happened, by the writer's clock"),
    Column("position", "bigint", False, Place.NOWHERE, "identity; the order the relay reads in"),
    Column("traceparent", "text", True, Place.HEADER, "W3C trace context"),
    Column("correlation_id", "text", True, Place.HEADER, "the business process this belongs to"),
    Column("causation_id", "text", True, Place.HEADER, "the message that caused this one"),
    Column("headers", "jsonb", True, Place.HEADER, "the application's own headers, one JSON document"),
)

# The columns that a writer sets, in their order; the server generates `position`.
WRITTEN: Final = tuple(c for c in COLUMNS if c.name != "position")
# Every record starts with these headers, in this order. Many readers fail on nulls, so none is null.
# Kafka Connect cannot omit a header based on its value, so an unset header is empty.
HEADERS: Final[tuple[str, ...]] = tuple(c.name for c in COLUMNS if c.place is Place.HEADER)
# After HEADERS come this one, the columns of `outbox.header_columns`, and the content type.
AGGREGATE_TYPE_HEADER: Final = "aggregate_type"
# Tombstones have no content type, because a reader would try to parse the missing value.
CONTENT_TYPE_HEADER: Final = "content-type"
JSON_CONTENT: Final = "application/json"
BINARY_CONTENT: Final = "application/octet-stream"
# The optional text columns. Each becomes a separate header, and all have the same size limit.
TRACE_TEXTS: Final = tuple(c.name for c in COLUMNS if c.nullable and c.sql_type == "text")

# The length leaves room for the name of the column's CHECK constraint.
HEADER_COLUMN_PATTERN: Final = r"[a-z][a-z0-9_]{0,47}"
_TAKEN_NAMES: Final = frozenset(
    (
        *(column.name for column in COLUMNS),
        *("tableoid", "xmin", "cmin", "xmax", "cmax", "ctid"),  # PostgreSQL's system columns
        # Additional columns that the relay's tables and statements use.
        *("attempts", "blocks", "bytes_before", "cause", "failed_at", "microseconds", "relayed_at"),
    )
)


def header_column(name: LiteralString) -> Column:
    """Describe a column of `outbox.header_columns`."""
    return Column(name, "text", True, Place.HEADER, "a header of the application")


def is_header_column(name: str) -> bool:
    """Return whether `name` can be declared in `outbox.header_columns`."""
    return name not in _TAKEN_NAMES and re.fullmatch(HEADER_COLUMN_PATTERN, name) is not None


def header_column_texts(headers: Iterable[tuple[str, str | bytes | None]]) -> dict[str, str]:
    """Return the non-empty headers whose names are valid for a header column. Never raises."""
    return {
        name: value if isinstance(value, str) else value.decode(errors="backslashreplace")
        for name, value in headers
        if value and is_header_column(name)
    }


# -- Limits ------------------------------------------------------------------------------------------
# A row that Kafka rejects stops the connector permanently, and later rows may already have overtaken it
# (measured on Debezium 3.7.0.Final). So it must be impossible to write a row that cannot be delivered:
# the table's CHECK constraints and `event.validate` enforce the same numbers. All sizes are UTF-8 bytes.

# A topic name in Kafka has at most 249 characters of this pattern; "." and ".." are not allowed.
MAX_TOPIC: Final = 249
AGGREGATE_TYPE_PATTERN: Final = r"^[a-zA-Z0-9._-]+$"
# Leaves 49 characters to the rest of the topic template ("outbox.event." has 13).
MAX_AGGREGATE_TYPE: Final = 200
MAX_AGGREGATE_ID: Final = 1024
MAX_EVENT_TYPE: Final = 255
# Each of TRACE_TEXTS and of the header columns.
MAX_TRACE_TEXT: Final = 255
MAX_HEADER_COLUMNS: Final = 16
MAX_HEADERS_BYTES: Final = 16_384
# Producer's max.request.size (1,048,576, counted before compression) and the topic's max.message.bytes
# (1,048,588, counted after it) both bound key, value, headers and framing together. The fields above
# and the framing take less than 26,000 of the 48,576 bytes that a payload of this size leaves.
MAX_PAYLOAD_BYTES: Final = 1_000_000
# The broker's default for a topic's max.message.bytes. With a lower limit, a valid event may be refused.
DEFAULT_TOPIC_LIMIT_BYTES: Final = 1_048_588
# `integer` in PostgreSQL.
MIN_EVENT_VERSION: Final = -(2**31)
MAX_EVENT_VERSION: Final = 2**31 - 1


@dataclass(frozen=True, slots=True, kw_only=True)
class OutboxEvent:
    """An event that an application writes to the outbox.

    :param id: The event's id, which `outbox.add` calls `event_id`.

    See `outbox.add` for the other parameters.
    """

    id: UUID
    aggregate_type: str
    aggregate_id: str
    event_type: str
    payload: object
    occurred_at: datetime
    event_version: int = 1
    traceparent: str | None = None
    correlation_id: str | None = None
    causation_id: str | None = None
    headers: Json | JsonText = None
    header_columns: Mapping[str, HeaderValue] = field(default_factory=dict)


class EventFields(TypedDict, total=False):
    """The keyword arguments common to all functions that create an OutboxEvent.

    The event's id, timestamp and payload are not among these arguments.
    """

    aggregate_type: Required[str]
    aggregate_id: Required[str | int | UUID]
    event_type: str
    event_version: int
    headers: Json | JsonText
    header_columns: Mapping[str, HeaderValue]
    correlation_id: str | None
    causation_id: str | None
    traceparent: str | None


@dataclass(frozen=True, slots=True)
class Record:
    """A Kafka record as a consumer receives it. The key determines its partition (`partition_of`)."""

    topic: str
    key: bytes | None  # never None in the contract
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]
    timestamp_ms: int = 0  # 0: the time at which it is produced


class Row(NamedTuple):
    """An outbox row as text, as PostgreSQL prints it with `TimeZone=UTC` and `DateStyle=ISO`.

    `payload` is a string for a jsonb column and bytes for a bytea column. The table's `position` column is
    left out, because it does not appear in the Kafka record. `header_values` holds the values of
    `outbox.header_columns`, in order.
    """

    id: str
    aggregate_type: str
    aggregate_id: str
    event_type: str
    event_version: str
    payload: str | bytes | None
    occurred_at: str
    traceparent: str | None
    correlation_id: str | None
    causation_id: str | None
    headers: str | None
    header_values: Sequence[str | None] = ()


_JSON_CONTENT: Final = (CONTENT_TYPE_HEADER, JSON_CONTENT.encode())
_BINARY_CONTENT: Final = (CONTENT_TYPE_HEADER, BINARY_CONTENT.encode())


def row_record(row: Row, topic: str, header_columns: Sequence[str] = ()) -> Record:
    """Build the record of a row, identical byte for byte to what the connector produces from it."""
    # Spelled out instead of a loop over HEADERS, which is slower: the relay does this for every row.
    headers = [
        ("id", row.id.encode()),
        ("event_type", row.event_type.encode()),
        ("event_version", row.event_version.encode()),
        ("occurred_at", wire_time(row.occurred_at).encode()),
        ("traceparent", (row.traceparent or "").encode()),
        ("correlation_id", (row.correlation_id or "").encode()),
        ("causation_id", (row.causation_id or "").encode()),
        ("headers", (row.headers or "{}").encode()),
        (AGGREGATE_TYPE_HEADER, row.aggregate_type.encode()),
    ]
    if header_columns:
        for name, text in zip(header_columns, row.header_values, strict=True):
            headers.append((name, (text or "").encode()))

    value = row.payload
    if isinstance(value, str):
        value = value.encode()
        headers.append(_JSON_CONTENT)
    elif value is not None:
        headers.append(_BINARY_CONTENT)
    return Record(topic, row.aggregate_id.encode(), value, tuple(headers))


_TIMESTAMP = re.compile(
    r"(?P<year>\d{4,})-(?P<day>\d\d-\d\d) (?P<time>\d\d:\d\d:\d\d)(?:\.(?P<fraction>\d{1,6}))?"
    r"\+00(?P<bc> BC)?"
)


def wire_time(printed: str) -> str:
    """Convert PostgreSQL's text for a timestamptz to the format of the `occurred_at` header.

    Raises ValueError unless `printed` is in UTC and in the ISO date style.

    The result has six fractional digits and ends in `Z`. Special cases follow Debezium's
    ZonedTimestamp:

    - Years after 9999 get a plus sign.
    - 1 BC is year 0, and earlier years are negative: 44 BC is -0043.
    - `infinity` and `-infinity` are returned unchanged.
    """
    if printed in ("infinity", "-infinity"):
        return printed
    match = _TIMESTAMP.fullmatch(printed)
    if match is None:
        raise ValueError(f"not a timestamptz in UTC and ISO style: {printed!r}")

    year = int(match["year"])
    if match["bc"]:
        year = 1 - year
    if year < 0:
        sign = "-"
    elif year > 9999:
        sign = "+"
    else:
        sign = ""

    fraction = (match["fraction"] or "").ljust(6, "0")
    return f"{sign}{abs(year):04d}-{match['day']}T{match['time']}.{fraction}Z"


def time_text(moment: datetime) -> str:
    """Format an aware datetime as in the `occurred_at` header."""
    return moment.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ").rjust(27, "0")


def collision_key(name: str) -> str:
    """Return the key that Kafka uses to detect colliding topic names. Two topics cannot share a key."""
    return name.replace(".", "_")


def partition_of(key: bytes, partitions: int) -> int:
    """Compute the partition of a key as Kafka's Java producer does (and librdkafka's `murmur2_random`)."""
    return (murmur2(key) & 0x7FFFFFFF) % partitions


def murmur2(data: bytes) -> int:
    """Compute the hash of `org.apache.kafka.common.utils.Utils.murmur2`, as an unsigned 32-bit number."""
    m = 0x5BD1E995
    mask = 0xFFFFFFFF
    h = (0x9747B28C ^ len(data)) & mask
    whole = len(data) & ~3
    for at in range(0, whole, 4):
        k = int.from_bytes(data[at : at + 4], "little") * m & mask
        k = (k ^ (k >> 24)) * m & mask
        h = (h * m & mask) ^ k
    if whole < len(data):
        h = (h ^ int.from_bytes(data[whole:], "little")) * m & mask
    h = (h ^ (h >> 13)) * m & mask
    return h ^ (h >> 15)
