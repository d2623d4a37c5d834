"""Format a record of any producer for `outboxctl tail`."""

from __future__ import annotations

import contextlib
import json
import math
from decimal import Decimal
from typing import Any

from outbox_connectors.record import HEADERS, header_column_texts
from outbox_connectors.shared.text.escaping import escaped
from outbox_pipeline.servers.kafka.topic_reader import Arrival, text

UNREADABLE = "headers unreadable: a name is not UTF-8"


def document(arrived: Arrival) -> dict[str, Any]:
    """Convert a record to a JSON-serializable dict, with its payload parsed if the payload is JSON."""
    shown: dict[str, Any] = {
        "topic": arrived.topic,
        "partition": arrived.partition,
        "offset": arrived.offset,
        "written_at": arrived.written_at.isoformat() if arrived.written_at else None,
        "key": text(arrived.key),
    }

    shown.update({name: arrived.header(name) or None for name in HEADERS})
    shown["headers"] = None if shown["headers"] == "{}" else _json_or_text(shown["headers"])
    if header_columns := header_column_texts(arrived.headers):
        shown["header_columns"] = header_columns

    shown["payload"] = _payload(arrived.value)
    if arrived.unreadable_headers:
        shown["note"] = UNREADABLE
    return shown


def _payload(value: bytes | None) -> Any:
    if value is None:
        return None
    try:
        return _json_or_text(value.decode())
    except UnicodeDecodeError:
        return {"hex": value.hex()}


def _json_or_text(value: str | None) -> Any:
    """Parse text as JSON, or return it unchanged if it is not strictly valid JSON (for example, NaN)."""
    with contextlib.suppress(ValueError, RecursionError, ArithmeticError):
        parsed = None if value is None else json.loads(value, parse_float=_exact_number)
        json.dumps(parsed, allow_nan=False)  # only a check: raises ValueError for NaN and Infinity
        return parsed
    return value


def _exact_number(text: str) -> float | str:
    """Parse a number, or keep it as text if a float would round it."""
    number = float(text)
    return number if not math.isfinite(number) or Decimal(repr(number)) == Decimal(text) else text


def row(arrived: Arrival) -> tuple[str, str, str, str, str, str]:
    """Format a record as terminal-safe table cells: time, topic, key, event type, id and payload."""
    at = arrived.header("occurred_at") or (
        arrived.written_at.isoformat() if arrived.written_at else "(no time)"
    )
    if arrived.unreadable_headers:
        event_type = f"({UNREADABLE})"
    else:
        event_type = escaped(arrived.header("event_type") or "(no type)")

    return (
        escaped(at),
        escaped(arrived.topic),
        "(no key)" if arrived.key is None else escaped(text(arrived.key) or ""),
        event_type,
        escaped(arrived.header("id") or "(no id)"),
        "(tombstone)" if arrived.value is None else escaped(_readable(arrived.value)),
    )


def _readable(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return f"0x{value.hex()}"
