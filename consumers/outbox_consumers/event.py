"""The event object passed to handlers. Its fields are decoded lazily.

An event keeps its Kafka record and decodes it on demand. In a measurement, decoding the id, payload and
headers of every event in advance reduced a bulk consumer's throughput by a third.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar
from uuid import UUID, uuid4

from confluent_kafka import Message

from outbox_connectors.event import header_texts
from outbox_connectors.event.payload_classes import InvalidPayload, is_payload_class, reader_of, to_json
from outbox_connectors.record import (
    AGGREGATE_TYPE_HEADER,
    HeaderValue,
    JsonText,
    header_column_texts,
    time_text,
)
from outbox_connectors.shared.kafka.record_headers import Headers, header_value, read_headers
from outbox_connectors.shared.text.escaping import excerpt
from outbox_consumers.errors import IncompatiblePayload, UnreadablePayload, UsageError
from outbox_consumers.event_ids import (
    ID_HEADER,
    TYPE_HEADER,
    USUAL,
    IdentityRules,
    identity_of,
    position_id,
    type_of,
)

if TYPE_CHECKING:  # type checkers know typing_extensions; `typing` has defaults only from Python 3.13 on
    import typing_extensions

    Data = typing_extensions.TypeVar("Data", default=Any, covariant=True)
else:
    Data = TypeVar("Data", covariant=True)

# Marks an event whose type has not been decoded yet. The reader skips that step for our outbox's own records.
_NOT_READ: Final[Any] = object()
_SHOWN_TYPE_BYTES: Final = 300
_DEFAULT_TOPIC_PREFIX: Final = "outbox.event."  # ours, and that of Debezium's Event Router


def log_fields(event: Event, attempt: int | None = None) -> dict[str, object]:
    """Return the fields that describe an event in a log entry, to be passed as `extra=` to the logger."""
    topic, partition, offset = event.position
    key = event.raw_key
    return {
        "event_id": str(event.id),
        "event_type": excerpt((event.raw_type or b"").decode(errors="backslashreplace")),
        "aggregate": None if key is None else excerpt(key.decode(errors="backslashreplace")),
        "attempt": event.attempt if attempt is None else attempt,
        "topic": topic,
        "partition": partition,
        "offset": offset,
    }


class Event(Generic[Data]):
    """An event passed to a handler.

    Tests can build one directly: `Event("OrderPlaced", {"total": 5}, key="42")`, or
    `Event(OrderPlaced(total=5), key="42")`. In an `Event[OrderPlaced]`, `data` is an instance of that class.

    A Kafka record may have no id, or only a placeholder (empty, blank, `null`, the nil UUID). The event then
    gets an id derived from topic, partition and offset, and `has_own_id` is False. With such an id, the inbox
    detects a redelivery of the same record, but not an event that was published twice.
    """

    __slots__ = (
        "_arrival",
        "_attempt",
        "_data",
        "_id_text",
        "_index",
        "_packed_id",
        "_previous",
        "_raw_type",
        "_route",
        "_version",
        "message",
    )

    message: Message
    _packed_id: bytes
    _id_text: bytes  # the text of an id that is not a UUID; not set for other events
    _attempt: int
    _index: int  # of its record in the RecordBatch
    _arrival: int  # once scheduled: how many records the consumer had received before
    _previous: Message | None  # once scheduled: the previous record in its partition
    _raw_type: bytes | None  # not set for a record of our outbox's layout
    _version: int  # set by the reader for the usual version, which saves parsing the headers again
    _data: Any
    _route: Any  # the handler that the consumer has chosen

    def __init__(
        self,
        type: object,
        data: Any = None,
        *,
        id: UUID | None = None,
        key: str = "",
        aggregate_id: str | int | UUID | None = None,
        aggregate_type: str = "",
        version: int = 1,
        occurred_at: datetime | None = None,
        headers: Mapping[str, Any] | None = None,
        header_columns: Mapping[str, HeaderValue] | None = None,
        traceparent: str | None = None,
        correlation_id: str | None = None,
        causation_id: str | None = None,
        topic: str = "test",
        partition: int = 0,
        offset: int | None = None,
    ) -> None:
        """Build an event for a unit test. Parameters set the properties of the same name.

        :param id: Without `id` and `offset`, each event gets a new id.
        :param topic, partition, offset: The event's `position`.
        """
        type, data = type_and_data(type, data)
        if id is None and offset is None:
            id = uuid4()
        offset = offset or 0
        packed = id.bytes if id and id.int else position_id(topic, partition, offset)
        record: Headers = [
            (ID_HEADER, str(UUID(bytes=packed)).encode()),
            (TYPE_HEADER, type.encode()),
            ("event_version", str(version).encode()),
            ("occurred_at", time_text(occurred_at or datetime.now(UTC)).encode()),
        ]
        optional = {
            "traceparent": traceparent,
            "correlation_id": correlation_id,
            "causation_id": causation_id,
            "headers": None if headers is None else json.dumps(headers),
            AGGREGATE_TYPE_HEADER: aggregate_type,
            **header_texts(header_columns or {}),
        }
        record += [(name, text.encode()) for name, text in optional.items() if text]

        if aggregate_id is not None:
            key = str(aggregate_id)
        if isinstance(data, JsonText):
            data = data.text.encode()
        elif is_payload_class(data.__class__):
            self._route = SimpleNamespace(expected_version=None, upcasts={}, payload_class=data.__class__)
        # A lone surrogate, which UTF-8 cannot hold, becomes its escape in JSON.
        plain = data is None or isinstance(data, bytes)
        value = data if plain else to_json(data).encode(errors="backslashreplace")
        self.message = Message(topic, partition, offset, key.encode(), value, record)
        self._packed_id = packed

    @classmethod
    def _from_message(cls, message: Message, id_rules: IdentityRules = USUAL) -> Event:
        """Create an event from a Kafka record, decoding only its id and type. Never raises.

        If the record's headers cannot be read, the event has no type. Its id is then derived from the
        record's topic, partition and offset.
        """
        event = cls.__new__(cls)
        event.message = message
        headers = read_headers(message) or []
        event._raw_type = type_of(headers)
        text = header_value(headers, ID_HEADER, 0)
        position = event.position
        event._packed_id, hashed = identity_of(
            text, id_rules.scope_of(position[0]), headers, position, id_rules
        )
        if hashed:
            event._id_text = hashed
        return event

    @classmethod
    def _from_stored(cls, message: Message, packed_id: bytes, raw_type: bytes | None) -> Event:
        event = cls.__new__(cls)
        event.message = message
        event._packed_id = packed_id
        event._raw_type = raw_type or None
        return event

    def __repr__(self) -> str:
        topic, partition, offset = self.position
        kind = excerpt((self.raw_type or b"").decode(errors="backslashreplace"), _SHOWN_TYPE_BYTES)
        return f"<Event {kind} {self.id} {topic}/{partition}/{offset}>"

    @property
    def id(self) -> UUID:
        """The id assigned by the writer. It is the same on every delivery, replay and retry.

        If the writer's id is not a UUID, such as "42", this is a UUID derived from that id and its scope (by
        default, the topic).
        """
        return UUID(bytes=self._packed_id)

    @property
    def has_own_id(self) -> bool:
        """Whether the record carries an id. If not, `id` is derived from topic, partition and offset."""
        return self._packed_id[6:] != position_id(*self.position)[6:]

    @property
    def attempt(self) -> int:
        """The number of this attempt to handle the event, starting at 1."""
        try:
            return self._attempt
        except AttributeError:
            return 1

    @property
    def type(self) -> str:
        """The event type, for example `OrderPlaced`. Empty if the record has no type."""
        return decoded_text("the event type", self.raw_type) or ""

    @property
    def raw_type(self) -> bytes | None:
        """The event type as undecoded bytes, or None if the record has no type."""
        raw_type = getattr(self, "_raw_type", _NOT_READ)
        return type_of(self.record_headers) if raw_type is _NOT_READ else raw_type

    @property
    def version(self) -> int:
        """Version of the payload as it was written. 1 for a record without a version."""
        if version := getattr(self, "_version", 0):
            return version

        text = self._text("event_version", 2)
        try:
            return int(text) if text else 1
        except ValueError:
            raise IncompatiblePayload(f"header event_version is not a number: {text!r}") from None

    @property
    def raw_key(self) -> bytes | None:
        """The key as bytes; None for a record without a key."""
        return self.message.key()

    @property
    def key(self) -> str:
        """The aggregate's id. Events of one key arrive in the order in which they were committed."""
        key = self.message.key()
        try:
            return key.decode() if key else ""
        except UnicodeDecodeError:
            raise UnreadablePayload(f"key is not UTF-8: {key!r}") from None

    @property
    def aggregate_id(self) -> str:
        """An alias of `key`, matching the name in the writer's API."""
        return self.key

    @property
    def aggregate_type(self) -> str:
        """The aggregate's type, for example `order`.

        If the record has no such header, this is the part of the topic name after `outbox.event.`, or an
        empty string if the name does not have that prefix.
        """
        if aggregate_type := self._text(AGGREGATE_TYPE_HEADER, 8):
            return aggregate_type
        topic = self.position[0]
        return topic.removeprefix(_DEFAULT_TOPIC_PREFIX) if topic.startswith(_DEFAULT_TOPIC_PREFIX) else ""

    @property
    def data(self) -> Data:
        """The parsed payload in the version and class that the handler expects, or None for a tombstone.

        Raises UnreadablePayload if it is not JSON, and its subclass IncompatiblePayload if it cannot be
        converted to that version and class.
        """
        if not hasattr(self, "_data"):
            route = getattr(self, "_route", None)
            if route is None:
                self._data = self._parse()
            else:
                self._require_version(route)
                is_plain = route.payload_class is None
                self._data = self._upcast(route, self._parse()) if is_plain else self._instance(route)
        data: Data = self._data
        return data

    def _parse(self) -> Any:
        value = self.message.value()
        try:
            return None if value is None else json.loads(value)
        except (ValueError, RecursionError) as error:  # also JSONDecodeError and UnicodeDecodeError
            raise UnreadablePayload(f"the payload of {self!r} is not JSON: {error}") from None

    def _json(self) -> str | bytes | None:
        """Return the payload as JSON text, before any upcast; None for a tombstone."""
        return self.message.value()

    def _instance(self, route: Any) -> Any:
        """Upcast the payload, and return it as an instance of the route's payload class.

        Raises IncompatiblePayload if the payload does not match the class, or if the record is a tombstone.
        """
        text = self._json()
        # Without an upcast the original text is read, so that its numbers keep every digit.
        if text is not None and self._needs_upcast(route):
            text = to_json(self._upcast(route, self._parse()))

        try:
            if text is None:
                raise InvalidPayload("it is a tombstone")
            return reader_of(route.payload_class)(text)
        except InvalidPayload as error:
            mismatch = error

        self._parse()  # raises if the payload is not even JSON
        name = route.payload_class.__name__
        raise IncompatiblePayload(f"the payload of {self!r} is not a valid {name}: {mismatch}") from mismatch

    def _forget_data(self) -> None:
        if hasattr(self, "_data"):
            del self._data

    def _require_version(self, route: Any) -> None:
        """Raise IncompatiblePayload unless the handler takes this version, or its upcasts lead there."""
        expected = route.expected_version
        if expected is None or getattr(self, "_version", None) == expected:
            return

        version = self.version
        has_upcasts = all(older in route.upcasts for older in range(version, expected))
        if version > expected or not (has_upcasts or self.payload is None):
            raise IncompatiblePayload(
                f"the payload of {self!r} has version {version}, its handler expects {expected}"
            )

    def _needs_upcast(self, route: Any) -> bool:
        return (
            bool(route.upcasts) and self.version in route.upcasts and self.version != route.expected_version
        )

    def _upcast(self, route: Any, data: Any) -> Any:
        """Convert the payload `data` to the version that the handler expects, one version at a time."""
        if data is None or not route.upcasts:
            return data

        version = self.version
        while version in route.upcasts and version != route.expected_version:
            data = route.upcasts[version](data)
            version += 1
        return data

    @property
    def payload(self) -> bytes | None:
        """The payload as bytes; None for a tombstone."""
        return self.message.value()

    @property
    def occurred_at(self) -> datetime | None:
        """The time of the event by the writer's clock (UTC), or None if the record has no valid time."""
        text = self._text("occurred_at", 3)
        try:
            return datetime.fromisoformat(text) if text else None
        except ValueError:
            return None  # `infinity`, or a year that Python cannot represent

    @property
    def traceparent(self) -> str | None:
        """The W3C trace context in which the event was written, if any."""
        return self._text("traceparent", 4)

    @property
    def correlation_id(self) -> str | None:
        """The business process that this event belongs to, if any."""
        return self._text("correlation_id", 5)

    @property
    def causation_id(self) -> str | None:
        """The message that caused this event, if any."""
        return self._text("causation_id", 6)

    @property
    def headers(self) -> Mapping[str, Any]:
        """The JSON object that the writer passed as `headers`; empty if there is none."""
        value = self._header("headers", 7)
        try:
            parsed = json.loads(value) if value else {}
        except (ValueError, RecursionError) as error:
            raise UnreadablePayload(f"the header 'headers' of {self!r} is not JSON: {error}") from None
        return parsed if isinstance(parsed, dict) else {}

    @property
    def header_columns(self) -> Mapping[str, str]:
        """The values of the writer's `outbox.header_columns`, as text. Unset columns are omitted."""
        return header_column_texts(self.record_headers)

    @property
    def record_headers(self) -> Headers:
        """All headers of the Kafka record, unchanged. Empty if any header name is not valid UTF-8."""
        return read_headers(self.message) or []

    @property
    def position(self) -> tuple[str, int, int]:
        """Topic, partition and offset of the record."""
        message = self.message
        return message.topic() or "", message.partition() or 0, message.offset() or 0

    def _header(self, name: str, expected_at: int) -> bytes | None:
        return header_value(self.record_headers, name, expected_at)

    def _text(self, name: str, expected_at: int) -> str | None:
        """Return a header's value as text, or None if it is missing or empty.

        Raises UnreadablePayload if the value is not UTF-8.
        """
        return decoded_text(f"header {name}", self._header(name, expected_at)) or None


def type_and_data(type: object, data: object) -> tuple[str, Any]:
    """Return the event type and the payload, given a name and data, or only a payload object.

    The type of a payload object is the name of its class. Raises UsageError for anything else.
    """
    if isinstance(type, str):
        return type, data
    if data is None and is_payload_class(type.__class__):
        return type.__class__.__name__, type
    raise UsageError(
        f"a {type.__class__.__name__} is not an event type",
        remedy="pass a name and the data, or an instance of a dataclass, pydantic model or msgspec struct",
    )


def decoded_text(what: str, value: bytes | None) -> str | None:
    """Decode a field of a record. Raises UnreadablePayload if it is not UTF-8."""
    try:
        return None if value is None else value.decode()
    except UnicodeDecodeError:
        raise UnreadablePayload(f"{what} is not UTF-8: {value!r}") from None
