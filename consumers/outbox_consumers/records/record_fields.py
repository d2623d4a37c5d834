"""Read the fields of a Kafka record according to its RecordLayout."""

from __future__ import annotations

import json
from base64 import b64decode
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from hashlib import sha256
from typing import Any, Final
from uuid import UUID

from confluent_kafka import Message
from confluent_kafka.serialization import Deserializer, MessageField, SerializationContext, SerializationError

from outbox_connectors.shared.kafka.record_headers import Headers, header_value, read_headers
from outbox_consumers.errors import UnreadablePayload
from outbox_consumers.records.record_layout import Decoder, FieldLocation, RecordLayout

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MOST_SECONDS: Final = 10**11  # the year 5138; as milliseconds it is 1973
# Decoder errors that indicate malformed bytes. fastavro raises IndexError for an unknown branch of a union.
_MALFORMED: Final = (ValueError, EOFError, IndexError, OverflowError, RecursionError, SerializationError)


class RecordFields:
    """The fields of a Kafka record.

    Methods raise UnreadablePayload for malformed content. An error with a cause outside the record, such as
    an unreachable schema registry, propagates unchanged.
    """

    __slots__ = ("_decoded", "_layout", "_message")

    def __init__(self, message: Message, layout: RecordLayout) -> None:
        self._message = message
        self._layout = layout
        self._decoded: dict[str, Any] = {}

    def headers(self) -> Headers:
        headers = read_headers(self._message)
        if headers is None:
            raise UnreadablePayload("the headers of the record cannot be read: a header name is not UTF-8")
        return headers

    def text(self, name: str) -> bytes | None:
        """Return a field's text as bytes; None if the record does not have it."""
        for location in self._layout.locations[name]:
            value = self._of_change(name) if location.part == "change" else self._find(location)
            text = _as_text(value, location)
            if text:
                return text
        return None

    def data(self) -> Any:
        """Return the payload; None if the record does not have one."""
        layout = self._layout
        for location in layout.locations["data"]:
            value = self._find(location)
            # Debezium's CloudEventsConverter applies JsonConverter to the member `data`, not to the value.
            wrapped = bool(location.members) and has_schema(value)
            value = value["payload"] if wrapped else value
            if isinstance(value, str) and (wrapped or layout.value_encoding == "connect_json"):
                return _parsed(value, f"the string in {location}")
            if value is not None:
                del self._decoded["value"]  # uncache it, because the caller may mutate the payload
                return value
        return None

    def _find(self, location: FieldLocation) -> Any:
        match location.part:
            case "header":
                value = header_value(self.headers(), location.argument, 0)
                return _unquoted(value) if self._layout.header_encoding == "connect_json" else value
            case "constant":
                return location.argument
            case "topic":
                return _matched(self._message.topic() or "", location.argument or "*")
            case "base64":
                return _from_base64(self._member("value", location.members), location)
            case part:
                return self._member(part, location.members)

    def _of_change(self, name: str) -> str | None:
        if name == "type":
            return change_type(self._member("value", ()))
        key = self._member("key", ())
        if isinstance(key, bytes):  # JSON without a schema, or the text of StringConverter
            text = key.decode(errors="backslashreplace")
            key = _parsed(text, "the key") if text.startswith("{") else text
        return change_key(key) if name == "key" else change_id(key, self._member("value", ()))

    def _member(self, part: str, members: Sequence[str]) -> Any:
        """Return a nested member of the record's "key" or "value" (`part`), or None if it is missing.

        `members` is the path to the member. An empty path selects the whole key or value. The key or value is
        decoded only once, and any string along the path is parsed as JSON.
        """
        if part not in self._decoded:
            self._decoded[part] = self._key() if part == "key" else self._value()
        value = self._decoded[part]
        for name in members:
            if isinstance(value, str | bytes):
                value = _parsed(value, f"the text in the {part} (parsed to find its member {name})")
            if value is None or isinstance(value, list | str | int | float):
                return None
            value = value.get(name) if isinstance(value, Mapping) else getattr(value, name, None)
        return value

    def _key(self) -> Any:
        key = self._message.key()
        layout = self._layout
        if key is not None and layout.decode_key is not None:
            return self._decode(layout.decode_key, key, "key")
        return _unquoted(key) if layout.key_encoding == "connect_json" else key

    def _value(self) -> Any:
        value = self._message.value()
        layout = self._layout
        if value is not None and layout.decode is not None:
            return self._decode(layout.decode, value, "value")
        if value is None or layout.value_encoding == "bytes":
            return value
        parsed = _parsed(value, "the value")
        return parsed["payload"] if layout.value_encoding == "connect_json" and has_schema(parsed) else parsed

    def _decode(self, decode: Decoder, raw: bytes, part: str) -> Any:
        """Call the application's decoder. Errors that indicate malformed input become UnreadablePayload."""
        try:
            if isinstance(decode, Deserializer):
                topic = self._message.topic() or ""
                return decode(raw, SerializationContext(topic, MessageField(part), self.headers()))
            return decode(raw)
        except _MALFORMED as error:
            raise UnreadablePayload(
                f"the {part} cannot be decoded: {type(error).__name__}: {error}"
            ) from None


def parse_time(text: bytes) -> datetime | None:
    """Parse an ISO 8601 time or a Unix timestamp, or return None if the text is neither.

    A time without an offset is taken as UTC. The unit of a Unix timestamp, from seconds to nanoseconds, is
    inferred from its magnitude.
    """
    with suppress(ValueError, ArithmeticError):
        if not text.replace(b".", b"", 1).isdigit():
            parsed = datetime.fromisoformat(text.decode().upper())
            return parsed.astimezone(UTC) if parsed.tzinfo else parsed.replace(tzinfo=UTC)
        number = Decimal(text.decode())
        for per_second in (1, 10**3, 10**6, 10**9):
            if number < _MOST_SECONDS * per_second:
                return _EPOCH + timedelta(microseconds=int(number * 10**6 / per_second))
    return None


def _parsed(text: str | bytes, what: str) -> Any:
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        raise UnreadablePayload(f"{what} is not JSON: {error}") from None


def has_schema(parsed: object) -> bool:
    """Return whether `parsed` is the envelope that JsonConverter writes with schemas.enable=true."""
    if not isinstance(parsed, dict) or parsed.keys() != {"schema", "payload"}:
        return False
    return parsed["schema"] is None or (isinstance(parsed["schema"], dict) and "type" in parsed["schema"])


def _unquoted(raw: bytes | None) -> Any:
    """Remove the quotes and the schema that JsonConverter adds; return any other text unchanged."""
    if raw is None or raw[:1] not in (b'"', b"{"):
        return raw
    try:
        parsed = json.loads(raw)
    except (ValueError, RecursionError):
        return raw
    if has_schema(parsed):
        return parsed["payload"]
    return parsed if isinstance(parsed, str) else raw


def _matched(topic: str, pattern: str) -> str | None:
    """Return the part of a topic name that `*` in `pattern` matches, or None if there is no match."""
    prefix, _, suffix = pattern.partition("*")
    if not (topic.startswith(prefix) and topic.endswith(suffix)):
        return None
    return topic[len(prefix) : len(topic) - len(suffix)]


def _from_base64(value: Any, location: FieldLocation) -> bytes | None:
    try:
        return None if value is None else b64decode(value, validate=True)
    except (ValueError, TypeError):
        raise UnreadablePayload(f"{location} is not Base64") from None


def _as_text(value: object, location: FieldLocation) -> bytes | None:
    """Return a string, number, UUID or datetime as UTF-8 text, and None or bytes unchanged.

    Raises UnreadablePayload for any other value, including a boolean.
    """
    if value is None or isinstance(value, bytes):
        return value
    if isinstance(value, bool) or not isinstance(value, str | int | float | Decimal | UUID | datetime):
        raise UnreadablePayload(f"{location} is a {type(value).__name__}, not a string or a number")
    try:
        return str(value).encode("utf-8", "surrogatepass")
    except ValueError:
        raise UnreadablePayload(f"{location} is a number with too many digits") from None


# Only inserts and snapshot rows share an LSN within a table. They are told apart by the whole row, because
# the key may be missing, or not unique (message.key.columns).
_BY_ROW: Final = ("c", "r")


def change_id(key: Any, value: Any) -> str:
    """Return the id of a Debezium change event, given its decoded key and value.

    Raises UnreadablePayload if the value is not a change event. The id relies on this behaviour, observed
    with Debezium 3.7.1.Final (tests/integration/adopt/test_change_events.py):

    - `source.lsn` is the same when a change is delivered again. `source.sequence` is not.
    - One LSN can hold several changes: the rows of a snapshot, the rows that COPY writes to one page, the
      delete and insert caused by a primary key change, and the tables of one TRUNCATE.
    - After a restore, an LSN is used again, by a transaction with another commit time.
    """
    source = _source(value)
    operation = value["op"]
    place = [source.get(name) for name in ("db", "schema", "table", "lsn", "txId", "ts_ms")]
    row = value.get("after") if operation in _BY_ROW else None
    return sha256(_canonical([place, operation, key, row]).encode()).hexdigest()[:40]


def change_type(value: Any) -> str:
    """Return the changed table as `schema.table`. Raises UnreadablePayload for a malformed event."""
    source = _source(value)
    return f"{source.get('schema')}.{source['table']}" if source.get("table") else "message"


def change_key(key: Any) -> str | None:
    """Return the row's key as compact JSON with sorted members; None for a table without a key."""
    return None if key is None else _canonical(key)


def _source(value: Any) -> Mapping[str, Any]:
    source = value.get("source") if isinstance(value, Mapping) and "op" in value else None
    if not isinstance(source, Mapping) or source.get("connector") != "postgresql":
        raise UnreadablePayload(
            "the value is not a Debezium change event from PostgreSQL: it lacks op or source, which a "
            "transformation such as ExtractNewRecordState removes"
        )
    return source


def _canonical(decoded: Any) -> str:
    # A decoder such as Avro's also returns bytes, Decimal and datetime.
    return json.dumps(decoded, sort_keys=True, separators=(",", ":"), default=str)
