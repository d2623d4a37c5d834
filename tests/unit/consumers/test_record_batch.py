"""Records and their events: each event knows the place of its record."""

from __future__ import annotations

from confluent_kafka import Message

from outbox_connectors.shared.kafka.record_headers import Headers
from outbox_consumers.event import Event
from outbox_consumers.event_ids import USUAL
from outbox_consumers.handlers.routes import Route, Routes
from outbox_consumers.loop.event_reader import EventReader
from outbox_consumers.processes.counters import ConsumerCounters

ID = b"0190a5a0-0000-7000-8000-00000000000"


def record(offset: int, kind: bytes) -> Message:
    headers: Headers = [("id", ID + str(offset).encode()), ("event_type", kind)]
    return Message(topic="orders", partition=0, offset=offset, headers=headers)


def foreign(offset: int) -> Message:
    """Make a record whose headers are in another order than ours."""
    headers: Headers = [("event_type", b"Placed"), ("id", ID + str(offset).encode())]
    return Message(topic="orders", partition=0, offset=offset, headers=headers)


def reader(counters: ConsumerCounters) -> EventReader:
    routes = Routes()
    routes.add(Route("Placed", lambda conn, event: None))
    return EventReader(routes, USUAL, counters)


def offsets(events: list[Event]) -> list[int]:
    return [event.position[2] for event in events]


def test_each_event_in_a_consumer_batch_has_the_index_of_its_kafka_record() -> None:
    counters = ConsumerCounters()
    records = [
        record(0, b"Other"),
        record(1, b"Placed"),
        foreign(2),
        record(3, b"Other"),
        record(4, b"Placed"),
    ]
    batch = reader(counters).read(records)
    assert [event._index for event in batch.events] == [1, 2, 4]
    assert all(batch.records[event._index] is event.message for event in batch.events)


def test_truncating_a_consumer_batch_keeps_only_the_records_before_the_given_index() -> None:
    counters = ConsumerCounters()
    events = reader(counters)
    batch = events.read(
        [record(0, b"Other"), record(1, b"Placed"), record(2, b"Other"), record(3, b"Placed")]
    )
    done = batch.before(batch.events[1]._index)
    assert (len(done.records), offsets(list(done.events))) == (3, [1])
    events.count_skipped(done)
    assert counters.skipped == 2
