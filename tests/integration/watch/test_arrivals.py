"""Looking for rows in Kafka by their ids, on a real broker: what is found, and what proves an absence."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

import pytest
from confluent_kafka import OFFSET_BEGINNING, OFFSET_END, Producer

from fixtures.stack import Stack
from outbox_connectors.definition import Kafka, TopicSpec
from outbox_connectors.record import partition_of
from outbox_pipeline.ids.record_id import HeaderNames
from outbox_pipeline.outbox import new_id
from outbox_pipeline.servers import topics
from outbox_pipeline.servers.offset_reader import OffsetReader
from outbox_pipeline.watch.proof import arrivals
from outbox_pipeline.watch.proof.arrivals import ArrivalReader
from outbox_pipeline.watch.proof.proof import Probe, Searched
from support.kafka_admin import administrator
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.stack

PARTITIONS = 4
KEY = b"7"
OURS = partition_of(KEY, PARTITIONS)
ANOTHER = (OURS + 1) % PARTITIONS


@dataclass(slots=True)
class Searching:
    """A topic, and a reader that looks for rows in it."""

    kafka: Kafka
    topic: str
    reader: ArrivalReader
    ids: list[bytes] = field(default_factory=lambda: [new_id().bytes for _ in range(3)])

    def probe(
        self, number: int, starts: Mapping[int, int] | None = None, absent_since: float | None = None
    ) -> Probe:
        return Probe(
            self.ids[number], "order", KEY, self.topic, 0.0, 0, True, starts or {}, absent_since=absent_since
        )

    def write(self, *numbers: int, partition: int = OURS, producer: Producer | None = None) -> None:
        through = producer or Producer({**self.kafka.client, "log_level": 0})
        for number in numbers:
            text = self.ids[number].hex()
            through.produce(self.topic, b"{}", KEY, partition=partition, headers=[("id", text.encode())])
        assert through.flush(PATIENCE_SECONDS) == 0

    def search(self, *probes: Probe) -> Searched:
        offsets = OffsetReader(self.kafka, "outboxctl-test")
        there = [(self.topic, number) for number in offsets.partitions().get(self.topic, ())]
        ends, starts = offsets.offsets(there, OFFSET_END), offsets.offsets(there, OFFSET_BEGINNING)
        return self.reader.search(probes, ends, starts, HeaderNames())

    def until_found(self, *probes: Probe) -> Searched:
        wanted = frozenset(probe.id for probe in probes)

        def look() -> Searched | None:
            searched = self.search(*probes)
            return searched if searched.found == wanted else None

        found = until(look, "the rows")
        assert found is not None
        return found


@pytest.fixture
def place(stack: Stack, pipeline_name: str) -> Iterator[Searching]:
    template = TopicSpec(pipeline_name + ".{aggregate_type}", PARTITIONS, 1, {})
    kafka = Kafka({"bootstrap.servers": stack.kafka}, template.name, template, {})
    topic = f"{pipeline_name}.order"
    topics.create(kafka, [TopicSpec(topic, PARTITIONS, 1, {})])
    reader = ArrivalReader(kafka)
    yield Searching(kafka, topic, reader)
    reader.close()


def test_a_row_is_found_in_the_partition_of_its_key(place: Searching) -> None:
    place.write(0, 1)
    searched = place.until_found(place.probe(0), place.probe(1))
    assert searched.untraceable == searched.complete == frozenset()


def test_what_lies_before_the_noted_offset_is_not_read(place: Searching) -> None:
    place.write(0, 1)
    place.until_found(place.probe(1, {OURS: 1}))
    assert place.search(place.probe(0, {OURS: 1})).complete == {place.ids[0]}


def test_a_row_that_is_nowhere_is_absent_and_reading_goes_on_from_there(place: Searching) -> None:
    place.write(0)
    searched = place.search(place.probe(1))
    assert searched.found == frozenset()
    assert searched.complete == {place.ids[1]}
    assert searched.read_to[place.ids[1]] == {OURS: 1}


def test_a_record_that_arrives_during_the_search_for_another_row_is_not_skipped(place: Searching) -> None:
    place.write(0, 1)
    before_the_second = {(place.topic, number): int(number == OURS) for number in range(PARTITIONS)}
    probes = place.probe(2), place.probe(1, {OURS: 1})

    def search() -> Searched | None:
        searched = place.reader.search(probes, before_the_second, {}, HeaderNames())
        return searched if searched.read_to[place.ids[2]] == {OURS: 2} else None

    searched = until(search, "the end of the partition")
    assert searched is not None
    assert searched.found == {place.ids[1]}, f"it would be searched for from {searched.read_to[place.ids[1]]}"


def test_every_partition_is_read_before_an_absence_counts(place: Searching) -> None:
    place.write(0, partition=ANOTHER)
    assert place.search(place.probe(0)).complete == {place.ids[0]}
    place.until_found(place.probe(0, absent_since=0.0))
    assert place.search(place.probe(1, absent_since=0.0)).complete == {place.ids[1]}


def test_an_open_transaction_hides_what_is_behind_it(place: Searching) -> None:
    """Nothing is proven before it ends; what it wrote counts only if it commits."""
    transactional = {**place.kafka.client, "transactional.id": place.topic, "log_level": 0}
    producer = Producer(transactional)
    producer.init_transactions(PATIENCE_SECONDS)
    producer.begin_transaction()
    place.write(0, producer=producer)
    place.write(1)
    searched = place.search(place.probe(1), place.probe(2))
    assert searched.found == searched.complete == frozenset()
    producer.abort_transaction(PATIENCE_SECONDS)
    place.until_found(place.probe(1))
    until(lambda: place.search(place.probe(0)).complete == {place.ids[0]} or None, "the aborted row absent")
    # Offsets without a record, and a later record of the key: compaction would leave the same.
    assert place.search(place.probe(0)).untraceable == {place.ids[0]}


def test_a_topic_that_does_not_exist_holds_no_row(place: Searching) -> None:
    admin = administrator(place.kafka.client)
    admin.delete_topics([place.topic])[place.topic].result(PATIENCE_SECONDS)
    reader = OffsetReader(place.kafka, "outboxctl-test")
    until(lambda: place.topic not in reader.partitions() or None, "the deletion of the topic")
    assert place.search(place.probe(0)).complete == {place.ids[0]}
    assert place.search(place.probe(0, absent_since=0.0)).complete == {place.ids[0]}


def test_a_topic_made_anew_proves_no_absence(place: Searching) -> None:
    searched = place.search(place.probe(0, {OURS: 5}))
    assert searched.untraceable == {place.ids[0]}


def test_a_search_is_bounded_and_goes_on(place: Searching, monkeypatch: pytest.MonkeyPatch) -> None:
    place.write(*[0] * 3000)
    place.write(1)
    monkeypatch.setattr(arrivals, "RECORDS", 1000)
    monkeypatch.setattr(arrivals, "BATCH", 100)
    searched = place.search(place.probe(1))
    assert searched.found == searched.complete == frozenset()
    reached = searched.read_to[place.ids[1]]
    assert 1000 <= reached[OURS] < 3001
    monkeypatch.undo()
    place.until_found(place.probe(1, reached))


def test_looking_joins_no_group(place: Searching) -> None:
    place.write(0)
    place.until_found(place.probe(0))
    admin = administrator(place.kafka.client)
    groups = admin.list_consumer_groups().result(PATIENCE_SECONDS)
    assert arrivals.GROUP not in {group.group_id for group in groups.valid}
