"""Describe where the fields of an event are located in a Kafka record."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal, TypeAlias, get_args

from outbox_consumers.errors import UsageError

Locations: TypeAlias = str | Sequence[str] | None
TextEncoding: TypeAlias = Literal["text", "connect_json"]
ValueEncoding: TypeAlias = Literal["json", "connect_json", "bytes"]
Decoder: TypeAlias = Callable[..., Any]

# The parts of a record that each field may be read from. A topic or a constant would give all events one id.
_ANYWHERE: Final = ("header", "value", "key", "topic", "constant")
_PARTS: Final[Mapping[str, tuple[str, ...]]] = {
    "id": ("header", "value", "key", "change"),
    "source": _ANYWHERE,
    "type": (*_ANYWHERE, "change"),
    "version": _ANYWHERE,
    "key": (*_ANYWHERE, "change"),
    "occurred_at": _ANYWHERE,
    "data": ("value", "base64"),
}
_SYNTAX: Final[Mapping[str, str]] = {
    "header": "header:NAME",
    "value": "value, value:MEMBER",
    "base64": "base64, base64:MEMBER",
    "key": "key, key:MEMBER",
    "topic": "topic, topic:PREFIX*SUFFIX",
    "constant": "constant:TEXT",
    "change": "change",
}


@dataclass(frozen=True, slots=True)
class FieldLocation:
    """A parsed field location."""

    part: str
    argument: str
    members: tuple[str, ...]

    def __str__(self) -> str:
        return f"{self.part}:{self.argument}" if self.argument else self.part


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordLayout:
    """The locations and encodings of an event's fields in a Kafka record.

    The defaults match the records that this project's outbox publishes.

        RecordLayout(id="value:meta.id", type="header:eventType", data="value:payload")

    :param id, source, type, version, key, occurred_at, data: Each takes a location, or a list from which the
        first one present in the record is used:

        - `header:NAME`: a record header.
        - `value` or `key`: the whole value or key of the record.
        - `value:MEMBER` or `key:MEMBER`: a member of it. Use `a.b` for nested members, or `/a/b` if a name
          contains a dot.
        - `topic`: the topic name. `topic:PREFIX*SUFFIX` gives only the part that `*` matches.
        - `constant:TEXT`: a fixed text.
        - `base64:MEMBER`, for `data` only: a member of the value that holds Base64-encoded bytes.
        - `change`, for `id`, `type` and `key`: derived from a Debezium change event.

        None means that the records lack the field. `source` identifies the producer: non-UUID ids need to be
        unique only per source.
    :param header_encoding, key_encoding, value_encoding: "connect_json" reads the output of Kafka Connect's
        StringConverter and JsonConverter. It removes the quotes and the `schema` envelope that JsonConverter
        may add, and parses a payload that arrives as a JSON string. A `data` member in a `schema` envelope is
        always read that way.
    :param decode, decode_key: Override the value and key encodings. Each is a function that takes bytes, or a
        confluent-kafka deserializer. If it raises Reject or an error for malformed input (such as ValueError,
        EOFError, SerializationError), the record becomes a dead letter. After any other error, such as an
        unreachable registry, the record is retried.
    :raises UsageError: For an unknown location or encoding.
    """

    id: Locations = "header:id"
    source: Locations = None
    type: Locations = "header:event_type"
    version: Locations = "header:event_version"
    key: Locations = "key"
    occurred_at: Locations = "header:occurred_at"
    data: Locations = "value"
    header_encoding: TextEncoding = "text"
    key_encoding: TextEncoding = "text"
    value_encoding: ValueEncoding = "json"
    decode: Decoder | None = None
    decode_key: Decoder | None = None
    locations: Mapping[str, tuple[FieldLocation, ...]] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        _check_choice("header_encoding", self.header_encoding, get_args(TextEncoding))
        _check_choice("key_encoding", self.key_encoding, get_args(TextEncoding))
        _check_choice("value_encoding", self.value_encoding, get_args(ValueEncoding))
        for name in ("decode", "decode_key"):
            if getattr(self, name) is not None and not callable(getattr(self, name)):
                raise UsageError(f"{name} is not a function", remedy="pass a function that takes bytes")
        parsed = {name: _locations(name, getattr(self, name)) for name in _PARTS}
        object.__setattr__(self, "locations", parsed)

    @staticmethod
    def named(name: str, **changes: Any) -> RecordLayout:
        """Return a ready-made layout, with `changes` to its fields. Raises UsageError for an unknown name.

        The names are "outbox", "debezium", "debezium-changes", "cloudevents-binary" and
        "cloudevents-structured".
        """
        _check_choice("record", name, tuple(_NAMED))
        return replace(_NAMED[name], **changes) if changes else _NAMED[name]

    def holds_no_event(self, value: bytes | None) -> bool:
        """Return whether a record with this value is the tombstone that Debezium sends after a delete event.

        Such a tombstone exists only for compaction. It contains nothing that distinguishes a redelivery from
        a later delete of the same key.
        """
        return value is None and any(location.part == "change" for location in self.locations["id"])

    def where(self, name: str) -> str:
        """Describe the locations of the field `name`, for a message."""
        return " or ".join(map(str, self.locations[name])) or "no location"


def foreign_layout(record: RecordLayout | str) -> RecordLayout | None:
    """Resolve `record`, a RecordLayout or the name of one, to a RecordLayout.

    Returns None for the standard "outbox" layout. Standard records are decoded by dedicated, faster
    code that needs no RecordLayout.
    """
    layout = record if isinstance(record, RecordLayout) else RecordLayout.named(record)
    return None if layout == _NAMED["outbox"] else layout


def _check_choice(name: str, given: object, choices: tuple[str, ...]) -> None:
    if given not in choices:
        raise UsageError(f"{name}={given!r} is not known", remedy=f"use one of {', '.join(choices)}")


def _locations(name: str, given: object) -> tuple[FieldLocation, ...]:
    if given is None:
        return ()
    return tuple(_location(name, text) for text in (given if isinstance(given, list | tuple) else [given]))


def _location(name: str, given: object) -> FieldLocation:
    part, colon, argument = str(given).partition(":")
    incomplete = not argument and (colon or part in ("header", "constant"))
    incomplete = incomplete or (colon and part == "change")
    if part not in _PARTS[name] or incomplete or (part == "topic" and colon and argument.count("*") != 1):
        raise UsageError(
            f"{name}={given!r} is not a location for this field",
            where="RecordLayout",
            remedy=f"use one of {', '.join(_SYNTAX[part] for part in _PARTS[name])}",
        )
    members = argument[1:].split("/") if argument.startswith("/") else argument.split(".")
    return FieldLocation(part, argument, tuple(members) if argument else ())


_NAMED: Final[Mapping[str, RecordLayout]] = {
    "outbox": RecordLayout(),
    # The Event Router writes a type only if table.fields.additional.placement asks for it.
    "debezium": RecordLayout(
        type=("header:eventType", "header:type", "header:event_type", "topic"),
        header_encoding="connect_json",
        key_encoding="connect_json",
        value_encoding="connect_json",
    ),
    # Debezium's records for ordinary tables.
    "debezium-changes": RecordLayout(
        id="change",
        type="change",
        key="change",
        version=None,
        occurred_at="value:source.ts_ms",
        key_encoding="connect_json",
        value_encoding="connect_json",
    ),
    # The two content modes of the Kafka protocol binding for CloudEvents 1.0.
    "cloudevents-binary": RecordLayout(
        id="header:ce_id",
        source="header:ce_source",
        type="header:ce_type",
        occurred_at="header:ce_time",
        key_encoding="connect_json",
    ),
    "cloudevents-structured": RecordLayout(
        id="value:id",
        source="value:source",
        type="value:type",
        occurred_at="value:time",
        data=("value:data", "base64:data_base64"),
        key_encoding="connect_json",
    ),
}
