"""Validate events before they reach the database, and format JSON as PostgreSQL's jsonb does.

`validate` rejects an event if it could not be delivered, or if its payload could not be decoded back into the
payload's class.
The limits are defined in the module `record`. The outbox table enforces the same limits with CHECK
constraints, for applications that insert rows without this library.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import MAXYEAR, MINYEAR, UTC, datetime
from decimal import Decimal, InvalidOperation
from typing import Any, Final, TypeAlias
from uuid import UUID

from outbox_connectors import record
from outbox_connectors.definition import Payload
from outbox_connectors.errors import EventError
from outbox_connectors.event.payload_classes import InvalidPayload, check_round_trip, to_json
from outbox_connectors.record import Json, JsonText, OutboxEvent, Record, Row

_AGGREGATE_TYPE = re.compile(record.AGGREGATE_TYPE_PATTERN)
# Python's json module prints the same blanks and escapes as jsonb. Only exponents differ: jsonb prints
# numbers without them, which makes a number longer by less than _GROWTH characters; 5e-324 grows most.
_EXPONENT = re.compile(r"e[+-](?<=\de.)")  # a pattern that starts with a letter is searched much faster
_GROWTH: Final = 350
_FAR: Final = 2  # a value is measured exactly only up to this multiple of its limit
_LEAST_PER_MEMBER: Final = len("0, ")
_LONGEST_ESCAPE: Final = len("\\u0041")
# jsonb keeps numbers as `numeric`: PostgreSQL docs, Numeric Types.
_MAX_WEIGHT: Final = 131_071
_MAX_SCALE: Final = 16_383
_UNFIT: Final = "a number does not fit PostgreSQL's numeric"


class UnsafeAggregateType(EventError):
    """Raised when an event's aggregate type cannot be used in a Kafka topic name."""


class InvalidText(EventError):
    """A string that PostgreSQL or Kafka cannot store, or an empty string where a value is required."""


class InvalidJson(EventError):
    """Raised for a value that cannot be stored as jsonb."""


class InvalidField(EventError):
    """A field of the wrong type or out of range."""


class TooLarge(EventError):
    """A field that would make the record larger than Kafka accepts."""


@dataclass(frozen=True, slots=True)
class Encoded:
    """The encoded payload and headers of an event: text for jsonb, bytes for bytea."""

    payload: str | bytes | None
    headers: str | None
    header_columns: Mapping[str, str] = field(default_factory=dict)  # an unset one is empty


def validate(event: OutboxEvent, payload: Payload | None = None) -> None:
    """Raise EventError for an event that could never be delivered. No I/O.

    `payload` is the type of the outbox's payload column. If it is None, both JSON and bytes are accepted.
    """
    encode(event, payload)


def encode(event: OutboxEvent, payload: Payload | None = None) -> Encoded:
    """Validate an event and return its payload and headers, encoded for the INSERT.

    `payload` is the type of the outbox's payload column. If it is None, both JSON and bytes are accepted.
    Raises EventError if the event could never be delivered.
    """
    _check_id(event.id)
    _check_aggregate_type(event.aggregate_type)
    _check_text("aggregate_id", event.aggregate_id, record.MAX_AGGREGATE_ID)
    _check_text("event_type", event.event_type, record.MAX_EVENT_TYPE)
    _check_version(event.event_version)
    _check_moment(event.occurred_at)
    for name in record.TRACE_TEXTS:
        value = getattr(event, name)
        if value is not None:
            _check_text(name, value, record.MAX_TRACE_TEXT, empty=True)

    headers = None
    if event.headers is not None:
        headers = json_text("headers", event.headers, record.MAX_HEADERS_BYTES)
    return Encoded(_payload(event.payload, payload), headers, header_texts(event.header_columns))


def header_texts(header_columns: object) -> dict[str, str]:
    """Return the values of an event's `header_columns` as text. Raises EventError if an entry is invalid.

    Does not check whether the columns exist in the outbox.
    """
    if not isinstance(header_columns, Mapping):
        raise InvalidField(f"header_columns must be a mapping, not {type(header_columns).__name__}")

    texts = {}
    for name, value in header_columns.items():
        if not isinstance(name, str) or not record.is_header_column(name):
            raise InvalidField(
                f"{name!r} cannot be the name of a header column", remedy="use one of outbox.header_columns"
            )

        if value is None:
            texts[name] = ""
        elif isinstance(value, str):
            texts[name] = value
        elif isinstance(value, int | UUID) and not isinstance(value, bool):
            texts[name] = str(value)
        else:
            raise InvalidField(
                f"header_columns[{name!r}] must be str, int or UUID, not {type(value).__name__}"
            )
        _check_text(f"header_columns[{name!r}]", texts[name], record.MAX_TRACE_TEXT, empty=True)
    return texts


def _payload(value: object, kind: Payload | None) -> str | bytes | None:
    """Check a payload against the column's type `kind`, if known, and encode it. None is a tombstone."""
    if value is None:
        return None

    if isinstance(value, (bytes, bytearray, memoryview)):
        if kind is Payload.JSONB:
            raise InvalidField("payload is bytes, but the outbox holds jsonb", remedy="pass a JSON value")
        raw = bytes(value)
        _check_size("payload", len(raw), record.MAX_PAYLOAD_BYTES)
        return raw

    if kind is Payload.BYTEA:
        raise InvalidField(
            f"payload is {type(value).__name__}, but the outbox holds bytea", remedy="pass bytes or None"
        )
    return json_text("payload", value, record.MAX_PAYLOAD_BYTES)


def _check_id(value: object) -> None:
    if not isinstance(value, UUID):
        raise InvalidField(f"id must be a uuid.UUID, not {type(value).__name__}")


def _check_aggregate_type(value: object) -> None:
    if not isinstance(value, str):
        raise InvalidField(f"aggregate_type must be str, not {type(value).__name__}")
    if len(value) > record.MAX_AGGREGATE_TYPE:
        raise TooLarge(
            f"aggregate_type has {len(value)} characters, the limit is {record.MAX_AGGREGATE_TYPE}"
        )
    if value in (".", "..") or not _AGGREGATE_TYPE.fullmatch(value):
        raise UnsafeAggregateType(
            f"aggregate_type {value!r} cannot be part of a topic name",
            remedy="use letters, digits, '.', '_' and '-'",
        )


def _check_text(name: str, value: object, limit: int, *, empty: bool = False) -> None:
    """Raise EventError unless `value` is a string that PostgreSQL can store, of at most `limit` bytes.

    An empty string is rejected unless `empty` is true.
    """
    if not isinstance(value, str):
        raise InvalidField(f"{name} must be str, not {type(value).__name__}")
    if not value and not empty:
        raise InvalidText(f"{name} is empty")
    if "\0" in value:
        raise InvalidText(f"{name} contains a NUL character, which PostgreSQL's text cannot hold")
    _check_size(name, len(_utf8(name, value)), limit)


def _check_version(value: object) -> None:
    if not isinstance(value, int) or isinstance(value, bool):
        raise InvalidField(f"event_version must be int, not {type(value).__name__}")
    if not record.MIN_EVENT_VERSION <= value <= record.MAX_EVENT_VERSION:
        raise InvalidField(f"event_version {value} does not fit PostgreSQL's integer")


def _check_moment(value: object) -> None:
    if not isinstance(value, datetime):
        raise InvalidField(f"occurred_at must be a datetime, not {type(value).__name__}")
    if value.utcoffset() is None:
        raise InvalidField("occurred_at has no time zone", remedy="use datetime.now(timezone.utc)")
    if value.year in (MINYEAR, MAXYEAR):
        try:
            value.astimezone(UTC)
        except OverflowError:
            raise InvalidField("occurred_at is outside the years 1 to 9999 in UTC") from None


def _check_size(name: str, size: int, limit: int) -> None:
    if size > limit:
        raise _too_large(name, f"{size:,}", limit)


def _too_large(name: str, size: str, limit: int) -> TooLarge:
    remedy = "store the large data elsewhere and send a reference" if name == "payload" else ""
    return TooLarge(f"{name} has {size} bytes, the limit is {limit:,}", remedy=remedy)


def _utf8(name: str, text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise InvalidText(f"{name} contains a lone surrogate, which is not Unicode text") from None


def json_text(name: str, value: object, limit: int) -> str:
    """Encode a JSON value for a jsonb column.

    Raises InvalidJson or InvalidText if PostgreSQL would reject the value. Raises TooLarge if the value takes
    more than `limit` bytes as PostgreSQL prints it, which is how it is sent to Kafka. `name` is the field
    name to use in these errors.

    If the value is an instance of a payload class, InvalidJson is also raised unless it survives a round trip
    through JSON.
    """
    try:
        if isinstance(value, JsonText):
            text = value.text
            _check_estimate(name, len(text) // _LONGEST_ESCAPE, limit)
            most_size = _check_foreign_json(name, text)
        else:
            _check_estimate(name, _least_size(value, _FAR * limit), limit)
            text = to_json(value)
            _check_estimate(name, len(text), limit)
            check_round_trip(value, text)
            most_size = len(_utf8(name, text)) + _GROWTH * len(_EXPONENT.findall(text))

        if "\\u0000" in text and any("\0" in part for part in _strings(json.loads(text))):
            raise InvalidJson(f"{name} contains a NUL character, which PostgreSQL's jsonb cannot hold")

        # The exact size takes another parse, so it is computed only if an upper bound exceeds the limit.
        if most_size > limit:
            _check_size(name, len(jsonb_text(text).encode()), limit)
    except EventError:
        raise
    except InvalidPayload as error:
        raise InvalidJson(
            f"{name} cannot be read back as {type(value).__name__}: {error}",
            remedy="correct the value or the field, or pass a dict",
        ) from None
    except TypeError as error:
        raise InvalidJson(f"{name} is not JSON: {error}") from None
    except ValueError as error:
        raise InvalidJson(f"{name} is not JSON: {_reason(error)}") from None
    except InvalidOperation:
        raise InvalidJson(f"{name} is not JSON: {_UNFIT}") from None
    except RecursionError:
        raise InvalidJson(f"{name} is not JSON: nested too deeply") from None
    return text


def _check_foreign_json(name: str, text: str) -> int:
    """Check JSON that another encoder has written, and return an upper bound for its size as jsonb."""
    numbers: list[str] = []
    tree = json.loads(text, parse_float=numbers.append, parse_int=numbers.append, parse_constant=_no_constant)
    if "\\ud" in text or "\\uD" in text:  # it may be a lone surrogate
        _utf8(name, _quoted(tree))

    unusual = (number for number in numbers if "e" in number or "E" in number or len(number) > _MAX_SCALE)
    blanks = text.count(",") + text.count(":")
    return len(_utf8(name, text)) + blanks + sum(len(_number(Decimal(number))) for number in unusual)


def _check_estimate(name: str, least_size: int, limit: int) -> None:
    """Refuse a value that is far too large, because its exact size would take long to compute."""
    if least_size > _FAR * limit:
        raise _too_large(name, f"more than {_FAR * limit:,}", limit)


def _least_size(value: object, enough: int) -> int:
    """Return a lower bound for the length of a value as JSON. Stops counting beyond `enough`."""
    values: list[Any] = [value]
    size = 0
    for one in values:  # it grows meanwhile
        kind = type(one)
        if kind is str:
            size += len(one)
        elif kind is dict or kind is list or kind is tuple:
            size += _LEAST_PER_MEMBER * len(one)
            if size > enough:
                break
            values += one.values() if kind is dict else one
    return size


def _reason(error: ValueError) -> str:
    if "Out of range float" in str(error):
        return "NaN and Infinity have no JSON form"
    return str(error)


def _strings(value: Json) -> Iterator[str]:
    """Yield every string in a JSON value, including the keys of its objects."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict):
        for key, member in value.items():
            yield key
            yield from _strings(member)
    elif isinstance(value, list):
        for member in value:
            yield from _strings(member)


_Tree: TypeAlias = "bool | str | Decimal | list[_Tree] | dict[str, _Tree] | None"


def jsonb_text(text: str) -> str:
    """Normalize a JSON string to the text that PostgreSQL outputs for the same jsonb value.

    Keys are sorted by their length in bytes, then bytewise. If a key is duplicated, the last value wins. One
    space follows each `:` and `,`. Numbers have no exponent (`1e3` becomes `1000`) and keep trailing zeros
    (`1.50`). Unicode escapes are decoded. Raises ValueError for invalid JSON and for a number that jsonb
    cannot store.
    """
    tree: _Tree = json.loads(text, parse_float=Decimal, parse_int=Decimal, parse_constant=_no_constant)
    return "".join(_printed(tree))


def _no_constant(name: str) -> Decimal:
    raise ValueError(f"{name} has no JSON form")


def _printed(tree: _Tree) -> Iterator[str]:
    """Yield the pieces of the text that PostgreSQL prints for a jsonb value."""
    if isinstance(tree, dict):
        members = sorted(tree, key=_key_order)
        yield "{"
        for index, key in enumerate(members):
            yield f"{', ' if index else ''}{_quoted(key)}: "
            yield from _printed(tree[key])
        yield "}"
    elif isinstance(tree, list):
        yield "["
        for index, member in enumerate(tree):
            if index:
                yield ", "
            yield from _printed(member)
        yield "]"
    elif isinstance(tree, Decimal):
        yield _number(tree)
    else:
        yield _quoted(tree)


_quoted: Final[Callable[[object], str]] = json.JSONEncoder(ensure_ascii=False).encode


def _key_order(key: str) -> tuple[int, bytes]:
    raw = key.encode()
    return len(raw), raw


def _number(value: Decimal) -> str:
    exponent = value.as_tuple().exponent
    assert isinstance(exponent, int)  # JSON has no NaN
    if exponent < -_MAX_SCALE or (value and value.adjusted() > _MAX_WEIGHT):
        raise ValueError(_UNFIT)
    printed = format(value, "f")
    return printed.removeprefix("-") if not value else printed


def record_of(event: OutboxEvent, topic: str, payload: Payload | None = None) -> Record:
    """Build the Kafka record for an event. Raises EventError if the event is invalid.

    Only the header columns that are set in the event are included.
    `payload` is the type of the outbox's payload column. If it is None, both JSON and bytes are accepted.
    """
    encoded = encode(event, payload)
    body = encoded.payload
    row = Row(
        id=str(event.id),
        aggregate_type=event.aggregate_type,
        aggregate_id=event.aggregate_id,
        event_type=event.event_type,
        event_version=str(event.event_version),
        payload=jsonb_text(body) if isinstance(body, str) else body,
        occurred_at=event.occurred_at.astimezone(UTC).isoformat(" ").removesuffix(":00"),
        traceparent=event.traceparent,
        correlation_id=event.correlation_id,
        causation_id=event.causation_id,
        headers=None if encoded.headers is None else jsonb_text(encoded.headers),
        header_values=tuple(encoded.header_columns.values()),
    )
    return record.row_record(row, topic, tuple(encoded.header_columns))
