"""Turn Kafka records into events: find their type, id and handler, and report suspicious ids.

In general, a malformed record raises no error here. UntypedRecords is raised only if the consumer has the
wrong layout: no record so far has had an event type, or Connect has wrapped the first payload.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from confluent_kafka import Message

from outbox_connectors.shared.kafka.record_headers import (
    HEADER_ERRORS,
    Headers,
    give_up_headers,
    read_headers,
)
from outbox_consumers.errors import Reject, UntypedRecords
from outbox_consumers.event import Event, log_fields
from outbox_consumers.event_ids import ID_HEADER, NIL, TYPE_HEADER, IdentityRules, packed_uuid, unless_blank
from outbox_consumers.handlers.routes import REJECT_UNREADABLE, Route, Routes
from outbox_consumers.processes.counters import ConsumerCounters
from outbox_consumers.records import layout_advice
from outbox_consumers.records.mapped_event import MappedEvent
from outbox_consumers.records.record_layout import RecordLayout

log = logging.getLogger("outbox_consumers")

_FIRST_VERSION: Final = ("event_version", b"1")
_DESCRIBE_LAYOUT: Final = "describe the records with record=RecordLayout(type=...)"
_MOST_NAMES: Final = 20
_LONGEST_NAME: Final = 80
_LONGEST_NUMBER: Final = 20  # digits; a sequence has no longer numbers
# `data` raises the error of a record that could not be read. A Reject makes it a dead letter; any other error
# holds its partition, and the next attempt reads the record again.
_RAISE_ERROR: Final = Route("", lambda conn, event: event.data)


@dataclass(frozen=True, slots=True)
class RecordBatch:
    """A batch of Kafka records in delivery order, and the events read from them.

    A record without a handler produces no event, so `events` can be shorter than `records`. To link
    the two, `event._index` holds the index of the event's record in `records`. `untyped` holds the indexes
    of the records that were skipped because they have no type, and `unhandled` the indexes and types of
    those that have no handler. `reread` counts the records that were finished before, and are left out.
    """

    records: Sequence[Message]
    events: list[Event]
    untyped: list[int]
    unhandled: list[tuple[int, bytes]] = field(default_factory=list)
    reread: int = 0

    def before(self, index: int) -> RecordBatch:
        """Return the part of the batch that precedes the record at `index`."""
        events = [event for event in self.events if event._index < index]
        unhandled = [(i, raw_type) for i, raw_type in self.unhandled if i < index]
        untyped = [i for i in self.untyped if i < index]
        return RecordBatch(self.records[:index], events, untyped, unhandled)

    def keeping_only(self, is_wanted: Callable[[Event], bool], partitions: Container[object]) -> RecordBatch:
        """Return the batch without the records of these partitions, except for the wanted events."""
        left_out = {i for i, one in enumerate(self.records) if (one.topic(), one.partition()) in partitions}
        left_out -= {event._index for event in self.events if event._index in left_out and is_wanted(event)}

        events = [event for event in self.events if event._index not in left_out]
        unhandled = [(i, raw_type) for i, raw_type in self.unhandled if i not in left_out]
        untyped = [i for i in self.untyped if i not in left_out]
        return RecordBatch(self.records, events, untyped, unhandled, len(left_out))


def decoder_error(event: Event) -> Exception | None:
    """Return the error if an event could not be decoded for a reason outside its record."""
    error: Exception | None = getattr(event, "error", None)
    return None if isinstance(error, Reject) else error


class EventReader:
    """Converts Kafka records to events and selects their handlers, for one run of a consumer."""

    def __init__(
        self,
        routes: Routes,
        id_rules: IdentityRules,
        counters: ConsumerCounters,
        layout: RecordLayout | None = None,
    ) -> None:
        self._typed = False  # whether any record had an event type
        self._is_payload_checked = layout is not None
        self._untyped_topics: set[str] = set()
        self._stale: dict[tuple[str, int], int] = {}  # partition: offset of its last stale event
        self._highest: dict[tuple[str, int], tuple[int, int]] = {}  # partition: offset, highest numeric id
        self._falling: set[tuple[str, int]] = set()  # partitions with an id lower than an earlier one
        self._routes = routes
        self._id_rules = id_rules
        self._counters = counters
        self._layout = layout
        self._decoder_error: Exception | None = None  # in this batch, for a reason outside the record
        self._id_location = f"header {ID_HEADER}"
        self._type_location = f"header {TYPE_HEADER}"
        if layout is not None:
            self._id_location = layout.where("id")
            self._type_location = layout.where("type")
            if _falls_back_to_topic(layout):
                self._type_location += (
                    " (the topic name counts as a type only if a handler is registered for it)"
                )

    def read(self, messages: Sequence[Message]) -> RecordBatch:
        """Convert Kafka records to events, and return both in a RecordBatch.

        A record without a handler produces no event, unless the consumer's settings make it fail or
        become a dead letter. An unreadable record produces an event that fails.

        With a RecordLayout, decoding may wait for a schema registry. Raises UntypedRecords as described in
        `_require_types`.
        """
        handlers = self._routes.by_type
        new = Event.__new__
        type_header = TYPE_HEADER if self._layout is None else None
        events: list[Event] = []
        batch = RecordBatch(messages, events, [])
        self._decoder_error = None

        next_headers = map(Message.headers, messages).__next__  # see `ask_headers`; this costs less
        for index, message in enumerate(messages):
            try:
                headers: Any = next_headers()
            except HEADER_ERRORS:
                give_up_headers(message)
                headers = None
            # Fast path for native outbox records. It is inlined because it runs for every event.
            if headers.__class__ is list and len(headers) > 1:
                (first, id_text) = headers[0]
                (second, raw_type) = headers[1]
                route = handlers.get(raw_type) if second == type_header and first == ID_HEADER else None
                if route is not None and id_text.__class__ is bytes and len(id_text) == 36:
                    event = new(Event)
                    event.message = message
                    event._index = index
                    event._packed_id = packed = packed_uuid(id_text)
                    event._route = route
                    if len(headers) > 2 and headers[2] == _FIRST_VERSION:
                        event._version = 1
                    if packed > NIL:  # empty if the text is not a UUID
                        events.append(event)
                        continue
                elif route is None and second == type_header and self._is_unhandled(raw_type):
                    batch.unhandled.append((index, raw_type))
                    continue
            self._read_slow_path(batch, index)

        if not self._typed:
            self._require_types(batch)
        if events and not self._is_payload_checked:
            self._require_plain_payload(events[0])
        return batch

    def first_undecoded(self, batch: RecordBatch) -> tuple[Event, Exception] | None:
        """Return the first event that failed to decode for an external reason, with its error."""
        if self._layout is None:
            return None
        for event in batch.events:
            if (error := decoder_error(event)) is not None:
                return event, error
        return None

    def _note_id(self, event: Event) -> None:
        text = getattr(event, "_id_text", b"")  # empty unless the id is something other than a UUID
        if text:
            self._note_number(event, text)
        elif not event.has_own_id:
            self._note_missing_id(event)

    def count_skipped(self, batch: RecordBatch) -> None:
        self._counters.untyped += len(batch.untyped)
        self._counters.skipped += len(batch.records) - len(batch.events) - len(batch.untyped) - batch.reread
        ignored, defers = self._routes.ignored, self._routes.defers_unknown
        for index, raw_type in batch.unhandled:
            self._counters.skipped_types.note(batch.records[index], raw_type, ignored, defers=defers)

    def accepts_stale(self, event: Event) -> bool:
        """Apply the `stale` policy to an event whose id may have expired. Returns whether to keep it.

        "skip" treats the event as a duplicate. "dead_letter" replaces its handler with one that rejects it.
        """
        topic, partition, offset = event.position
        if offset > self._stale.get((topic, partition), -1):  # not again when it is looked up again
            self._stale[topic, partition] = offset
            self._counters.stale += 1
        if self._routes.stale is None:
            return self._routes.trusts_stale
        event._route = self._routes.stale
        return True

    def _is_unhandled(self, raw_type: bytes | None) -> bool:
        return self._typed and unless_blank(raw_type) is not None and self._routes.find(raw_type) is None

    def _read_slow_path(self, batch: RecordBatch, index: int) -> None:
        if self._layout is not None and self._layout.holds_no_event(batch.records[index].value()):
            return

        event = self.identify(batch.records[index])
        route: Route | None
        if getattr(event, "error", None) is not None:
            route = _RAISE_ERROR
        elif self._has_type(event):
            self._typed = True
            route = self._routes.find(event.raw_type)
            if route is None:
                batch.unhandled.append((index, event.raw_type or b""))
        elif read_headers(event.message) is None:
            route = REJECT_UNREADABLE
        else:
            self._note_untyped(event.message, event.record_headers)
            if (route := self._routes.untyped) is None:
                batch.untyped.append(index)

        if route is not None:
            event._index = index
            event._route = route
            batch.events.append(event)
            if route is not _RAISE_ERROR:
                self._note_id(event)

    def identify(self, message: Message) -> Event:
        """Create an event and decode its id, type and key.

        Decoding can fail for a reason outside the record, such as an unreachable schema registry. The
        remaining records are then marked with the same error without being decoded. Otherwise each of them
        might wait for the registry until it times out.
        """
        if self._layout is None:
            return Event._from_message(message, self._id_rules)

        event = MappedEvent(message, self._layout)
        if self._decoder_error is None:
            event.identify(self._id_rules)
            if not isinstance(event.error, Reject):
                self._decoder_error = event.error
        else:
            event.fail(self._decoder_error, self._id_rules)
        return event

    def _has_type(self, event: Event) -> bool:
        """Return whether a record has an event type.

        This is used to detect that the consumer is reading the type from the wrong header.

        A consumer can be configured to fall back to the topic name when a record has no type. That would
        hide a wrong header. The fallback therefore counts as a type only if a handler is registered for it.
        """
        raw_type = event.raw_type
        if raw_type is None:
            return False
        if self._layout is None or raw_type in self._routes.by_type:
            return True
        return len(self._layout.locations["type"]) == 1 or raw_type != event.position[0].encode()

    def _require_types(self, batch: RecordBatch) -> None:
        """Raise UntypedRecords if no record so far has had a type, and the `untyped` policy is to stop."""
        self._typed = any(event.raw_type is not None for event in batch.events)
        records = (batch.records[index] for index in batch.untyped)
        untyped = next((record for record in records if not _is_internal(record)), None)
        if untyped is None or self._typed or not self._routes.stops_untyped:
            return

        names = [name for name, _ in read_headers(untyped) or []]
        setting = layout_advice.advise(untyped, self._layout)
        advice = f"set {setting}, which reads it" if setting else _DESCRIBE_LAYOUT
        raise UntypedRecords(
            f"no record so far has an event type: {_name_of(untyped)} has no "
            f"{self._type_location}; {_listed(names)}",
            remedy=f'{advice}, or set Policies(untyped="skip") or "dead_letter" if these records are for '
            "other consumers",
        )

    def _require_plain_payload(self, event: Event) -> None:
        """Raise UntypedRecords if the first event's handler would get a wrapped payload."""
        has_our_headers = any(name == "event_version" for name, _ in event.record_headers)
        if not has_our_headers and layout_advice.is_wrapped(event.message):
            setting = layout_advice.advise(event.message, None)
            raise UntypedRecords(
                f"{_name_of(event.message)} has a payload that Connect's JsonConverter has wrapped",
                remedy=f"set {setting}, which reads it" if setting else _DESCRIBE_LAYOUT,
            )
        self._is_payload_checked = True

    def _note_untyped(self, message: Message, headers: Headers) -> None:
        topic = message.topic() or ""
        if topic in self._untyped_topics:
            return
        self._untyped_topics.add(topic)
        names = _listed([name for name, _ in headers])
        log.warning("%s has no event type (%s); %s", _name_of(message), self._type_location, names)

    def _note_missing_id(self, event: Event) -> None:
        if not self._counters.without_id:
            log.warning(
                "%r has no id (%s): a redelivery by Kafka is recognised as a duplicate, "
                "but an event that the producer sends twice is not",
                event,
                self._id_location,
                extra=log_fields(event),
            )
        self._counters.without_id += 1

    def _note_number(self, event: Event, text: bytes) -> None:
        if not text.isdigit() or len(text) > _LONGEST_NUMBER:
            return

        topic, partition, offset = event.position
        number = int(text)
        last_offset, highest = self._highest.get((topic, partition), (-1, -1))
        if offset <= last_offset:
            return  # delivered again

        self._highest[topic, partition] = (offset, max(number, highest))
        if number >= highest:
            return

        self._counters.falling_ids += 1
        if (topic, partition) not in self._falling:
            self._falling.add((topic, partition))
            log.warning(
                "%s has the id %d after %d: either two transactions committed out of id order, or the ids "
                "were reset (RESTART IDENTITY, a restore). If the ids were reset, new events are "
                "mistaken for duplicates until id_scope gives the topic a new scope",
                _name_of(event.message), number, highest, extra=log_fields(event),
            )  # fmt: skip


def _falls_back_to_topic(layout: RecordLayout) -> bool:
    locations = layout.locations["type"]
    return len(locations) > 1 and str(locations[-1]) == "topic"


def _is_internal(message: Message) -> bool:
    """Return whether a record without a type is a housekeeping record rather than an event.

    There are three kinds:

    - records of topics that begin with `__`, such as Debezium's heartbeats;
    - logical messages (topic `<prefix>.message`) and rows of a heartbeat table, without headers;
    - tombstones without headers, which only delete a key from a compacted topic.
    """
    topic = message.topic() or ""
    headers = read_headers(message)
    housekeeping = topic.endswith((".message", "_heartbeat"))
    return topic.startswith("__") or (not headers and (message.value() is None or housekeeping))


def _name_of(message: Message) -> str:
    return f"record {message.topic()}/{message.partition()}/{message.offset()}"


def _listed(names: Sequence[str]) -> str:
    if not names:
        return "it has no headers"
    shown = ", ".join(ascii(name[:_LONGEST_NAME])[1:-1] for name in names[:_MOST_NAMES])
    more = f" and {len(names) - _MOST_NAMES} more" if len(names) > _MOST_NAMES else ""
    return f"its headers are {shown}{more}"
