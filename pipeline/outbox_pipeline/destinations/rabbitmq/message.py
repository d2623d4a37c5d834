"""Convert an outbox row to the AMQP 0-9-1 message that RabbitMQ consumers receive. Performs no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Final, NamedTuple

from outbox_connectors.record import BINARY_CONTENT, JSON_CONTENT, OutboxEvent, Row, wire_time

MAX_SHORT_STRING: Final = 255  # bytes of a routing key or a property (AMQP 0-9-1, section 4.2.5.3)
# Properties have to fit into one frame, 131,072 bytes by default; a character takes up to four bytes.
MAX_HEADER_CHARACTERS: Final = 30_000


class AmqpMessage(NamedTuple):
    """An AMQP message, always published as persistent and mandatory. Properties set to None are omitted."""

    routing_key: str
    body: bytes
    message_id: str
    type: str
    timestamp: int | None
    content_type: str | None
    correlation_id: str | None
    headers: dict[str, str]


def routing_key_of(event: Row | OutboxEvent, template: str) -> str:
    """Return an event's routing key by filling in the `relay.routing_key` template."""
    return template.format(
        aggregate_type=event.aggregate_type, aggregate_id=event.aggregate_id, event_type=event.event_type
    )


def row_message(row: Row, template: str, header_columns: Sequence[str] = ()) -> AmqpMessage:
    """Build the AMQP message for an outbox row, using `template` for the routing key.

    The body and the header values are encoded exactly as in the row's Kafka record. An unset header is left
    out.
    """
    headers = {
        "aggregate_type": row.aggregate_type,
        "aggregate_id": row.aggregate_id,
        "event_version": row.event_version,
        "occurred_at": wire_time(row.occurred_at),
    }
    if row.traceparent:
        headers["traceparent"] = row.traceparent
    if row.causation_id:
        headers["causation_id"] = row.causation_id
    if row.headers and row.headers != "{}":
        headers["headers"] = row.headers
    for name, text in zip(header_columns, row.header_values, strict=True):
        if text:
            headers[name] = text
    body, content_type = _content(row.payload)
    key, timestamp = routing_key_of(row, template), _timestamp(row.occurred_at)
    return AmqpMessage(
        key, body, row.id, row.event_type, timestamp, content_type, row.correlation_id or None, headers
    )


def _content(payload: str | bytes | None) -> tuple[bytes, str | None]:
    if isinstance(payload, str):
        return payload.encode(), JSON_CONTENT
    return (b"", None) if payload is None else (payload, BINARY_CONTENT)


def _timestamp(printed: str) -> int | None:
    """Convert a PostgreSQL timestamp string to Unix seconds.

    Returns None outside the years 1970 to 9999, because AMQP clients cannot decode such timestamps.
    """
    try:
        moment = datetime.fromisoformat(printed)
    except ValueError:
        return None
    return int(moment.replace(microsecond=0).timestamp()) if moment.year >= 1970 else None


def why_unsendable(message: AmqpMessage) -> str | None:
    """Describe the AMQP size limit that a message exceeds, or return None if it can be sent."""
    for name, text in (
        ("the routing key", message.routing_key),
        ("event_type", message.type),
        ("correlation_id", message.correlation_id),
    ):
        if text and len(text.encode()) > MAX_SHORT_STRING:
            return f"{name} has {len(text.encode()):,} bytes, AMQP allows {MAX_SHORT_STRING}"
    if sum(map(len, message.headers.values())) > MAX_HEADER_CHARACTERS:
        return f"the headers have more than {MAX_HEADER_CHARACTERS:,} characters"
    return None


def rounds(rows: Iterable[Row]) -> list[list[Row]]:
    """Split rows into rounds, where round n contains the nth row of each aggregate. Pure."""
    found: list[list[Row]] = []
    counts: dict[tuple[str, str], int] = {}
    for row in rows:
        aggregate = row.aggregate_type, row.aggregate_id
        earlier = counts.get(aggregate, 0)
        counts[aggregate] = earlier + 1
        if earlier == len(found):
            found.append([])
        found[earlier].append(row)
    return found
