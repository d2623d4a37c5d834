"""Track the event that is being handled, so that events written by its handler can record their cause."""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass
from typing import Protocol
from uuid import UUID

from outbox_connectors.record import HEADERS, MAX_TRACE_TEXT
from outbox_connectors.shared.kafka.record_headers import Headers, header_value


class HandledEvent(Protocol):
    """The attributes of a consumed event that are needed to write a follow-up event."""

    @property
    def id(self) -> UUID: ...

    @property
    def record_headers(self) -> Headers: ...


@dataclass(frozen=True, slots=True)
class Cause:
    """The ids that a new event inherits from the event that is being handled."""

    correlation_id: str
    causation_id: str


# Set only for the duration of an attempt. It is None in a batch handler.
handled_event: ContextVar[HandledEvent | None] = ContextVar("handled_event", default=None)


def current_cause() -> Cause | None:
    """Return the ids that a new event inherits, or None outside a single-event handler.

    If the handled event has no valid correlation id, its own id is used as the correlation id.
    """
    event = handled_event.get()
    if event is None:
        return None
    event_id = str(event.id)
    return Cause(correlation_id=_correlation_id(event) or event_id, causation_id=event_id)


def _correlation_id(event: HandledEvent) -> str | None:
    value = header_value(event.record_headers, "correlation_id", HEADERS.index("correlation_id"))
    if value is None or b"\0" in value or len(value) > MAX_TRACE_TEXT:
        return None
    try:
        return value.decode()
    except UnicodeDecodeError:
        return None
