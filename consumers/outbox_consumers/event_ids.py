"""Derive the 16-byte id under which the inbox stores an event.

A UUID is globally unique and is used as is. Any other id, such as a sequence number, is unique only within
its source, so it is hashed together with a scope. The scope is the topic unless the application configures
another. A placeholder (empty, blank, a word such as "null", the nil UUID) counts as a missing id.
"""

from __future__ import annotations

from binascii import unhexlify
from collections.abc import Mapping
from dataclasses import dataclass, field
from hashlib import sha1
from typing import Final
from uuid import UUID, uuid5

from outbox_connectors.shared.kafka.record_headers import Headers, header_value
from outbox_consumers.errors import UsageError

ID_HEADER: Final = "id"
TYPE_HEADER: Final = "event_type"
# Added to the copy of a dead letter: the event's id, which cannot always be derived from the other headers.
DEAD_LETTER_ID_HEADER: Final = "outbox_event_id"

# Namespaces of derived ids. Changing one makes handled events look new.
_TEXT_IDS: Final = UUID("0b8f6a52-9d0c-5c57-8f0c-5e4ce0a9a1d4")  # of `claim` without a scope
_SCOPED_IDS: Final = UUID("4c1f5d0e-52a8-5d0b-b0f7-2f1f6a0f6e93")
_POSITION_IDS: Final = UUID("7a0f3a7e-3d5b-5f0e-9a4b-3f1f0c1f2b6d")
NIL: Final = bytes(16)
_NOTHING: Final = frozenset({b"", b"null", b"none", b"nil", b"undefined"})
_BLANK: Final = b" \t\r\n\v\f\0"


@dataclass(frozen=True, slots=True)
class IdentityRules:
    """The rules for reading an event's id from a Kafka record.

    By default, each topic is a separate scope. `scope="shop"` puts all topics in one scope named "shop".
    `scope={"orders": "shop"}` puts only the topic "orders" in that scope.

    Raises UsageError if a scope is empty or contains NUL.
    """

    scope: str | Mapping[str, str] = field(default_factory=dict)
    topic_ids: dict[str, str] = field(default_factory=dict, compare=False)  # set by a running consumer

    def __post_init__(self) -> None:
        scopes = [self.scope] if isinstance(self.scope, str) else list(self.scope.values())
        if any(not isinstance(scope, str) or not scope or "\0" in scope for scope in scopes):
            raise UsageError(
                f"id_scope={self.scope!r}: each scope must be a non-empty string",
                remedy='use a value such as id_scope="shop" or id_scope={"orders": "shop"}',
            )

    def scope_of(self, topic: str, source: bytes | None = None) -> str:
        """Return the scope of a record's event id.

        Some formats, such as CloudEvents, name the producer of each record. Pass that name as `source` to
        give each producer its own scope. The result then consists of the configured scope (possibly
        empty) and `source`.
        """
        given = self.scope if isinstance(self.scope, str) else self.scope.get(topic, "")
        return f"{given}/{source.hex()}" if source else given or topic


USUAL: Final = IdentityRules()


def identity_of(
    text: bytes | None, scope: str, headers: Headers, position: tuple[str, int, int], id_rules: IdentityRules
) -> tuple[bytes, bytes]:
    """Return a record's inbox id, along with `text` unless that is a UUID or a placeholder. Never raises.

    The first rule that applies gives the id:

    1. `text` is a UUID other than the nil UUID: it is used as is.
    2. The record was republished from the dead letter topic: its original inbox id is read from `headers`.
    3. `text` is missing or is a placeholder such as "null": the id is derived from `position` (topic,
       partition, offset).
    4. Otherwise the id is a hash of `text` and `scope`.
    """
    packed = packed_uuid(text or b"")
    if packed and packed != NIL:
        return packed, b""
    if text is None or is_placeholder(text):
        derived = position_id(*position, id_rules.topic_ids.get(position[0], ""))
        return _dead_letter_id(headers) or derived, b""
    return _dead_letter_id(headers) or scoped_id(scope, text), text


def type_of(headers: Headers) -> bytes | None:
    """Return the raw value of the event type header, or None if it is missing or blank."""
    return unless_blank(header_value(headers, TYPE_HEADER, 1))


def unless_blank(text: bytes | None) -> bytes | None:
    """Return `text`, or None if it is empty or blank."""
    return text if text and text.strip(_BLANK) else None


def packed_uuid(text: bytes) -> bytes:
    """Convert a UUID string to 16 bytes, or return empty bytes if the text is not a UUID.

    Case is ignored. A string of 32 hexadecimal digits without hyphens is ambiguous, because it could also be
    a zero-padded number. It counts as a UUID only if it has valid version and variant bits (RFC 9562) or is
    all zeros.
    """
    try:
        packed = unhexlify(text.replace(b"-", b""))
    except ValueError:
        return b""
    if len(packed) == 16 and len(text) == 36:
        return packed
    if len(packed) != 16 or len(text) != 32:
        return b""
    marked = 0x10 <= packed[6] < 0x90 and packed[8] >> 6 == 0b10
    return packed if marked or packed == NIL else b""


def is_placeholder(text: bytes) -> bool:
    """Return whether an id is a placeholder: empty, blank, the nil UUID, or a word such as "null"."""
    return text.strip(_BLANK).lower() in _NOTHING or packed_uuid(text.strip(_BLANK + b"{}")) == NIL


def scoped_id(scope: str, text: bytes) -> bytes:
    """Convert an event id that is not a UUID into a UUIDv5 that the inbox can store."""
    name = scope.encode() + b"\0" + text
    return UUID(bytes=sha1(_SCOPED_IDS.bytes + name, usedforsecurity=False).digest()[:16], version=5).bytes


def unscoped_id(text: bytes) -> bytes:
    """Return the inbox id that `claim` stores for `text` when no scope is given."""
    try:
        packed = unhexlify(text.replace(b"-", b""))
    except ValueError:
        packed = b""
    return packed if len(packed) == 16 else uuid5(_TEXT_IDS, text.decode("utf-8", "backslashreplace")).bytes


def position_id(topic: str, partition: int, offset: int, topic_id: str = "") -> bytes:
    """Derive an id from the topic, partition and offset of a record that has no id.

    Such an id detects a redelivery of the same record, but not an event that was published twice.
    `topic_id` distinguishes a recreated topic from its predecessor. It affects only the first six bytes, so a
    derived id can be recognised without knowing the topic id.
    """
    plain = uuid5(_POSITION_IDS, f"{topic}/{partition}/{offset}")
    return uuid5(plain, topic_id).bytes[:6] + plain.bytes[6:] if topic_id else plain.bytes


def _dead_letter_id(headers: Headers) -> bytes:
    """Return the original event id of a record that was republished from the dead letter topic.

    Returns b"" for any other record.
    """
    text = header_value(headers, DEAD_LETTER_ID_HEADER, len(headers))
    packed = b"" if text is None else packed_uuid(text)
    return b"" if packed == NIL else packed
