"""Read an event's id from a record's headers, in any form that a connector may write.

In the standard record format, the first header holds the id as a 36-character UUID. A differently configured
connector may put other headers first, use another header name, or encode the id as JSON.
"""

from __future__ import annotations

import json
import re
from binascii import unhexlify
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Self

from outbox_connectors.connector.wire_form import header_names
from outbox_connectors.shared.clients.record_headers import Headers
from outbox_pipeline.servers.outbox_shape import IdKind, OutboxShape, packed

_UUID: Final = re.compile(
    rb"(?:urn:uuid:)?\{?([0-9a-f]{8}(?:-?[0-9a-f]{4}){3}-?[0-9a-f]{12})\}?", re.IGNORECASE
)
_TIME: Final = re.compile(rb"[+-]?\d{4,}-\d\d-\d\dT")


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
        of_id, of_time = (shape.columns.get(name) for name in ("id", "occurred_at"))
        return cls(
            tuple(dict.fromkeys(("id", *header_names(config, of_id)))) if of_id else (),
            header_names(config, of_time) if of_time else (),
            shape.id_kind,
        )


def packed_id(headers: Headers, names: HeaderNames) -> bytes | None:
    """Return the event id in `headers` packed into 16 bytes, or None if there is no valid id header."""
    for wanted in names.id:
        for name, value in headers:
            if names.id_kind is not IdKind.UUID:
                one = packed(names.id_kind, unwrapped(value)) if name == wanted else None
                if one is not None:
                    return one
            elif name == wanted and (match := _UUID.fullmatch(unwrapped(value))):
                return unhexlify(match[1].replace(b"-", b""))
    return None


def id_text(headers: Headers, names: HeaderNames) -> bytes | None:
    """Return the event id in `headers` as a text that the id column accepts, or None if there is none."""
    if names.id_kind is IdKind.UUID:
        one = packed_id(headers, names)
        return one and one.hex().encode()
    texts = (unwrapped(value) for wanted in names.id for name, value in headers if name == wanted)
    return next((text for text in texts if packed(names.id_kind, text)), None)


def occurred_before(headers: Headers, names: HeaderNames, since: bytes) -> bool:
    """Return whether the event's timestamp header is earlier than `since`.

    `since` is an ISO 8601 timestamp formatted like the header. Returns False if no header holds a timestamp
    in that format.
    """
    for wanted in names.occurred_at:
        for name, value in headers:
            if name == wanted and _TIME.match(text := unwrapped(value)):
                return text < since
    return False


def unwrapped(value: str | bytes | None) -> bytes:
    """Return a header's value or a key without JSON quotes and the schema that JsonConverter may add."""
    raw = value.encode() if isinstance(value, str) else value or b""
    raw = raw.strip()
    if raw[:1] not in (b'"', b"{"):
        return raw
    try:
        found = json.loads(raw)
    except (ValueError, RecursionError):
        return raw
    if isinstance(found, dict):
        found = found.get("payload")
    if isinstance(found, int):
        return str(found).encode()
    return found.strip().encode("utf-8", "replace") if isinstance(found, str) else b""
