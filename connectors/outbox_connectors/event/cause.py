"""The event that is being handled, which is the cause of the events that its handler writes."""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass
from typing import Protocol
from uuid import UUID

from outbox_connectors.record import HEADERS, MAX_TRACE_TEXT
from outbox_connectors.shared.clients.record_headers import Headers, header_value


class HandledEvent(Protocol):
    """The part of a consumer's event that a writer reads."""

    @property
    def id(self) -> UUID: ...

    @property
    def record_headers(self) -> Headers: ...


@dataclass(frozen=True, slots=True)
class Cause:
    """What an event inherits from the event whose handler writes it."""

    correlation_id: str
    causation_id: str


# Set in the context of an attempt, so it ends with the attempt. It is None for a batch handler.
handled_event: ContextVar[HandledEvent | None] = ContextVar("handled_event", default=None)


def current_cause() -> Cause | None:
    """Return what an event that is written now inherits, or None outside the handler of one event.

    If the handled event has no correlation id that a column can hold, its own id begins the chain.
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
