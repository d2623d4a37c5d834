"""Turn Kafka records into events: find their type, id and handler, and report suspicious ids.

In general, a malformed record raises no error here. There is one exception: if no record so far has
had an event type, UntypedRecords is raised to stop the consumer. The consumer is then probably
looking for the type in the wrong header, and would lose every event if it skipped such records.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from confluent_kafka import Message

from outbox_connectors.clients.record_headers import (
    HEADER_ERRORS,
    Headers,
    give_up_headers,
    read_headers,
)
from outbox_consumers.errors import UntypedRecords
from outbox_consumers.event import Event, about
from outbox_consumers.handlers.routes import REJECT_UNREADABLE, Route, Routes
from outbox_consumers.identity import ID_HEADER, NIL, TYPE_HEADER, IdentityRules, packed_uuid, type_of
from outbox_consumers.inbox.claims import stale_event
from outbox_consumers.processes.counters import ConsumerCounters

log = logging.getLogger("outbox_consumers")

_MOST_NAMES: Final = 20
_LONGEST_NAME: Final = 80
_LONGEST_NUMBER: Final = 20  # digits; a sequence has no longer numbers


@dataclass(frozen=True, slots=True)
class RecordBatch:
    """A batch of Kafka records in delivery order, and the events read from them.

    A record without a handler produces no event, so `events` can be shorter than `records`. To link
    the two, `event._place` holds the index of the event's record in `records`.
    """

    records: Sequence[Message]
    events: Sequence[Event]

    def before(self, place: int) -> RecordBatch:
        """Return the part of the batch before the record at index `place`."""
        return RecordBatch(self.records[:place], [event for event in self.events if event._place < place])


@dataclass(slots=True)
class RecordsSeen:
    """Facts about the records that the consumer has read since it started, for checks and warnings.

    - `typed`: at least one record had an event type.
    - `untyped_topics`: the topics in which a record had no type.
    - `highest`: for each partition, the last offset read and the highest numeric id so far.
    - `falling`: the partitions in which a numeric id was lower than an earlier one.
    - `stale`: for each partition, the offset of the last stale event.
    """

    typed: bool = False
    untyped_topics: set[str] = field(default_factory=set)
    stale: dict[tuple[str, int], int] = field(default_factory=dict)
    falling: set[tuple[str, int]] = field(default_factory=set)
    highest: dict[tuple[str, int], tuple[int, int]] = field(default_factory=dict)  # partition: offset, id


class EventReader:
    """Converts Kafka records to events and selects their handlers, for one run of a consumer."""

    def __init__(self, routes: Routes, naming: IdentityRules, counters: ConsumerCounters) -> None:
        self.seen = RecordsSeen()
        self._routes = routes
        self._naming = naming
        self._counters = counters
        self._id_location = f"header {naming.id_header}"
        self._type_location = f"header {naming.type_header}"

    def read(self, messages: Sequence[Message]) -> RecordBatch:
        """Convert Kafka records to events, and return both in a RecordBatch.

        A record without a handler produces no event, unless the consumer's settings make it fail or
        become a dead letter. A record with unreadable headers produces an event that is rejected.

        Raises UntypedRecords if this reader has never seen a record with an event type.
        """
        handlers, new = self._routes.by_type, Event.__new__
        usual_type = TYPE_HEADER if self._naming.is_usual else None
        events: list[Event] = []
        untyped: Message | None = None
        next_headers = map(Message.headers, messages).__next__  # see `ask_headers`; this costs less
        for place, message in enumerate(messages):
            try:
                headers: Any = next_headers()
            except HEADER_ERRORS:
                give_up_headers(message)
                headers = None
            # Fast path for native outbox records. It is inlined because it runs for every event.
            if headers.__class__ is list and len(headers) > 1:
                (first, text), (second, kind) = headers[0], headers[1]
                route = handlers.get(kind) if second == usual_type and first == ID_HEADER else None
                if route is not None and text.__class__ is bytes and len(text) == 36:
                    event = new(Event)
                    event.message = message
                    event._place = place
                    event.packed_id = packed = packed_uuid(text)
                    event._route = route
                    if packed > NIL:
                        events.append(event)
                        continue
            suspect = self._read_foreign(message, place, events)
            if untyped is None:
                untyped = suspect
        if not self.seen.typed:
            self._require_types(events, untyped)
        return RecordBatch(messages, events)

    def event(self, message: Message) -> Event:
        """Convert a Kafka record to an event, even if there is no handler for its event type.

        Two problems are counted, and logged when first seen:

        - The record has no event id.
        - The id is a number that is lower than an earlier id in the same partition.
        """
        event = Event.of(message, self._naming)
        self._note_id(event)
        return event

    def _note_id(self, event: Event) -> None:
        text = getattr(event, "id_text", b"")
        if text:
            self._note_number(event, text)
        elif not event.has_own_id:
            self._note_missing_id(event)

    def count_skipped(self, batch: RecordBatch) -> None:
        """Update the `skipped` (no handler) and `untyped` (no event type) counters for a finished batch."""
        skipped, untyped = len(batch.records) - len(batch.events), 0
        if skipped and self.seen.untyped_topics and self._routes.untyped is None:
            untyped = sum(self._is_untyped(message) for message in batch.records)
        self._counters.untyped += untyped
        self._counters.skipped += skipped - untyped

    def _is_untyped(self, message: Message) -> bool:
        headers = read_headers(message)
        return headers is not None and type_of(headers, self._naming) is None

    def keep_stale(self, event: Event) -> bool:
        """Apply the `stale` policy to an event that the inbox may have forgotten; return whether to keep it.

        "skip" takes it for a duplicate. "dead_letter" replaces its handler with one that rejects it, or
        raises Stopped if it has none: `Consumer.batches` creates no dead letters.
        """
        topic, partition, offset = event.position
        if offset > self.seen.stale.get((topic, partition), -1):  # not again when its batch is retried
            self.seen.stale[topic, partition] = offset
            self._counters.stale += 1
        if self._routes.stale is None:
            return self._routes.trusts_stale
        if not hasattr(event, "_route"):
            raise stale_event(repr(event))
        event._route = self._routes.stale
        return True

    def _read_foreign(self, message: Message, place: int, events: list[Event]) -> Message | None:
        """Convert a Kafka record to an event and append the event to `events`, unless it is skipped.

        This is the slow path of `read`. It is used, for example, for records from a third-party outbox.
        `place` is the record's index in the batch.

        Normally returns None. Returns the record itself if it has no event type and the consumer is
        configured to stop on untyped records. The caller can then show the record in its error message.
        Internal records such as heartbeats are never returned.
        """
        headers = read_headers(message)
        kind = None if headers is None else type_of(headers, self._naming)
        route: Route | None = REJECT_UNREADABLE
        if kind is not None:
            self.seen.typed = True
            route = self._routes.find(kind)
        elif headers is not None:
            self._note_untyped(message, headers)
            route = self._routes.untyped
        if route is not None:
            event = self.event(message)
            event._place = place
            event._route = route
            events.append(event)
        if kind is not None or headers is None or is_internal(message, headers):
            return None
        return message if self._routes.stops_untyped else None

    def _require_types(self, events: Sequence[Event], untyped: Message | None) -> None:
        """Raise UntypedRecords if none of the Kafka records read so far has an event type.

        `untyped` is a record from the current batch that has no event type. The error message uses it as an
        example. If `untyped` is None, nothing is raised.
        """
        self.seen.typed = any(event.raw_type is not None for event in events)
        if untyped is None or self.seen.typed:
            return
        names = [name for name, _ in read_headers(untyped) or []]
        likely = [name for name in dict.fromkeys(names) if _may_be_type(name)]
        raise UntypedRecords(
            f"no record so far has an event type: {_place(untyped)} has no "
            f"{self._type_location}; {_listed(names)}",
            remedy=f"{self._type_remedy(likely[0] if len(likely) == 1 else None)}, "
            'or set untyped="skip" or "dead_letter" if these records are not meant for this consumer',
        )

    def _type_remedy(self, header: str | None) -> str:
        if header:
            return f"set the type header with Consumer(..., type_header={header!r})"
        return "set the location of the type with Consumer(..., type_header=...) or Consumer(..., record=...)"

    def _note_untyped(self, message: Message, headers: Headers) -> None:
        topic = message.topic() or ""
        if topic in self.seen.untyped_topics:
            return
        self.seen.untyped_topics.add(topic)
        names = _listed([name for name, _ in headers])
        log.warning("%s has no event type (%s); %s", _place(message), self._type_location, names)

    def _note_missing_id(self, event: Event) -> None:
        if not self._counters.without_id:
            log.warning(
                "%r has no id (%s): a redelivery by Kafka is recognised as a duplicate, "
                "but an event that the producer sends twice is not",
                event,
                self._id_location,
                extra=about(event),
            )
        self._counters.without_id += 1

    def _note_number(self, event: Event, text: bytes) -> None:
        """Count and report a numeric id that is lower than an earlier id in the same partition."""
        if not text.isdigit() or len(text) > _LONGEST_NUMBER:
            return
        topic, partition, offset = event.position
        place, number = (topic, partition), int(text)
        before, highest = self.seen.highest.get(place, (-1, -1))
        if offset <= before:
            return  # delivered again
        self.seen.highest[place] = (offset, max(number, highest))
        if number >= highest:
            return
        self._counters.falling_ids += 1
        if place not in self.seen.falling:
            self.seen.falling.add(place)
            log.warning(
                "%s has the id %d after %d: either two transactions committed out of id order, or the ids "
                "were reset (RESTART IDENTITY, a restore). If the ids were reset, new events are "
                "mistaken for duplicates until id_scope gives the topic a new scope",
                _place(event.message), number, highest, extra=about(event),
            )  # fmt: skip


def is_internal(message: Message, headers: Headers) -> bool:
    """Return whether a record without a type is a housekeeping record rather than an event.

    There are three kinds:

    - records of topics that begin with `__`, such as Debezium's heartbeats;
    - logical messages (topic `<prefix>.message`) and rows of a heartbeat table, without headers;
    - tombstones without headers, which only delete a key from a compacted topic.
    """
    topic = message.topic() or ""
    housekeeping = topic.endswith((".message", "_heartbeat"))
    return topic.startswith("__") or (not headers and (message.value() is None or housekeeping))


def _may_be_type(name: str) -> bool:
    flat = name.lower().replace("-", "").replace("_", "")
    return flat.endswith("type") and not flat.endswith("contenttype")


def _place(message: Message) -> str:
    return f"record {message.topic()}/{message.partition()}/{message.offset()}"


def _listed(names: Sequence[str]) -> str:
    """Format header names as one short ASCII line, truncating long names and long lists."""
    if not names:
        return "it has no headers"
    shown = ", ".join(ascii(name[:_LONGEST_NAME])[1:-1] for name in names[:_MOST_NAMES])
    more = f" and {len(names) - _MOST_NAMES} more" if len(names) > _MOST_NAMES else ""
    return f"its headers are {shown}{more}"
