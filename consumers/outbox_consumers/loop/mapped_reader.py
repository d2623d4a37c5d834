"""Convert Kafka records to events according to a RecordLayout."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from confluent_kafka import Message

from outbox_consumers.errors import Reject
from outbox_consumers.event import Event
from outbox_consumers.handlers.routes import Route, Routes
from outbox_consumers.identity import IdentityRules
from outbox_consumers.loop.event_reader import EventReader, RecordBatch, is_internal
from outbox_consumers.processes.counters import ConsumerCounters
from outbox_consumers.records.mapped_event import MappedEvent, read_event
from outbox_consumers.records.record_layout import RecordLayout

# `data` raises the error of a record that could not be read. A Reject makes it a dead letter; any other error
# holds its partition, and the next attempt reads the record again.
_RAISE_ERROR: Final = Route("", lambda conn, event: event.data)


class MappedReader(EventReader):
    """An EventReader for consumers with a custom RecordLayout."""

    def __init__(
        self, routes: Routes, naming: IdentityRules, counters: ConsumerCounters, layout: RecordLayout
    ) -> None:
        super().__init__(routes, naming, counters)
        self._layout = layout
        self._id_location, self._type_location = layout.where("id"), layout.where("type")
        fallbacks = layout.locations["type"][1:]
        if fallbacks and fallbacks[-1].part == "topic" and not fallbacks[-1].argument:
            self._type_location += " (the topic name counts as a type only if a handler is registered for it)"
        self._untyped: set[int] = set()  # id() of the records without a type in the last batch

    def read(self, messages: Sequence[Message]) -> RecordBatch:
        """Convert Kafka records to a batch of events.

        A record becomes an event if it has a handler or if it is unreadable. The batch also keeps all of
        the original records.

        Raises UntypedRecords if no event type has been found in any record read so far.
        """
        events: list[Event] = []
        suspect: Message | None = None
        self._untyped.clear()
        for place, event in enumerate(self._identified(messages)):
            event._place, event._route = place, self._route(event)
            if event._route is not None:
                if event.error is None:
                    self._note_id(event)
                events.append(event)
            elif suspect is None and self._must_not_skip(event):
                suspect = event.message
        if not self.seen.typed:
            self._require_types(events, suspect)
        return RecordBatch(messages, events)

    def event(self, message: Message) -> Event:
        """Create an event from a record of any type. Raises the same errors as `read_event`."""
        event = read_event(message, self._naming, self._layout)
        self._note_id(event)
        return event

    def _identified(self, messages: Sequence[Message]) -> list[MappedEvent]:
        """Create an event for each record and decode its id, type and key.

        Decoding can fail for a reason outside the record, such as an unreachable schema registry. The
        remaining records are then marked with the same error without being decoded. Otherwise each of them
        might wait for the registry until it times out.
        """
        events = [MappedEvent(message, self._layout) for message in messages]
        error: Exception | None = None
        for event in events:
            if error is None:
                event.identify(self._naming)
                error = None if isinstance(event.error, Reject) else event.error
            else:
                event.fail(error, self._naming)
        return events

    def _route(self, event: MappedEvent) -> Route | None:
        if event.error is not None:
            return _RAISE_ERROR
        if self._has_type(event):
            self.seen.typed = True
            return self._routes.find(event.raw_type)
        self._untyped.add(id(event.message))
        self._note_untyped(event.message, event.record_headers)
        return self._routes.untyped

    def _has_type(self, event: Event) -> bool:
        """Return whether a record has an event type.

        This is used to detect that the consumer is reading the type from the wrong header.

        A consumer can be configured to fall back to the topic name when a record has no type. That would
        hide a wrong header. The fallback therefore counts as a type only if a handler is registered for it.
        """
        kind = event.raw_type
        if kind is None or kind in self._routes.by_type:
            return kind is not None
        return len(self._layout.locations["type"]) == 1 or kind != event.position[0].encode()

    def _must_not_skip(self, event: Event) -> bool:
        untyped = self._routes.stops_untyped and self._is_untyped(event.message)
        return untyped and not is_internal(event.message, event.record_headers)

    def _is_untyped(self, message: Message) -> bool:
        return id(message) in self._untyped

    def _type_remedy(self, header: str | None) -> str:
        location = repr(f"header:{header}") if header else "..."
        return f"set the location of the type with type={location} in the RecordLayout"
