"""Read a consumer's topics and its group's offsets from outside, without joining the group."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from datetime import datetime
from typing import Any, Final

import confluent_kafka
from confluent_kafka import KafkaError, KafkaException, Message, TopicPartition

from outbox_connectors.shared.clients.kafka_refusals import missing_acl
from outbox_connectors.shared.clients.watermarks import fetch_watermarks
from outbox_connectors.shared.text.escaping import excerpt
from outbox_consumers.application import Application
from outbox_consumers.consumer import Consumer
from outbox_consumers.errors import MissingTopic
from outbox_consumers.loop.event_reader import EventReader
from outbox_consumers.loop.group_member import Partition, partition_of
from outbox_consumers.loop.kafka_settings import connection_settings
from outbox_consumers.loop.offsets import REQUEST_SECONDS, read_offsets_at
from outbox_consumers.loop.topic_listing import TopicListing
from outbox_consumers.processes.counters import ConsumerCounters
from outbox_consumers.processes.skipped_types import MAX_NAME_BYTES
from outbox_consumers.records.subscription import includes_topic

BATCH_SIZE: Final = 1000
SILENCE_SECONDS: Final = 30.0  # without a record, after which reading is given up
_POLL_SECONDS: Final = 0.05
_READER_SETTINGS: Final = {
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    "enable.partition.eof": True,
    "isolation.level": "read_committed",
    "auto.offset.reset": "earliest",  # retention may delete records while they are read
    "queued.max.messages.kbytes": 16_384,
    "fetch.queue.backoff.ms": 10,
    "fetch.wait.max.ms": 100,
    "log_level": 0,
}


class ConsumerTopics:
    """The topics of a consumer, as `open_topics` found them. `offsets` has those that each partition holds.

    The client is assigned partitions and never subscribes, so the group's members do not notice it.
    """

    def __init__(self, client: confluent_kafka.Consumer, listing: TopicListing, names: Sequence[str]) -> None:
        self.client = client
        self.listing = listing
        described = listing.describe(names, REQUEST_SECONDS)
        self.topic_ids = {name: topic_id for name, (topic_id, _) in described.items()}
        self.offsets = {
            (name, number): range(*fetch_watermarks(client, name, number, REQUEST_SECONDS))
            for name, (_, count) in sorted(described.items())
            for number in range(count)
        }

    def read_offsets_from(self, moment: datetime) -> dict[Partition, range]:
        """Return the offsets of each partition from its first record with that timestamp or a later one."""
        starts = read_offsets_at(self.client, list(self.offsets), max(0, int(moment.timestamp() * 1000)))
        later = {}
        for partition, held in self.offsets.items():
            start = held.stop if starts[partition] < 0 else min(starts[partition], held.stop)
            later[partition] = range(start, held.stop)
        return later

    def read(self, wanted: Mapping[Partition, range]) -> Iterator[list[Message]]:
        """Yield the committed records at these offsets in batches. Raises unless it has read them all."""
        ends = {partition: offsets.stop for partition, offsets in wanted.items() if offsets}
        self.client.assign([TopicPartition(*partition, wanted[partition].start) for partition in ends])
        last_error = KafkaError(KafkaError._TIMED_OUT)
        deadline = time.monotonic() + SILENCE_SECONDS
        while ends:
            records = []
            for message in self.client.consume(BATCH_SIZE, _POLL_SECONDS):
                partition = partition_of(message)
                error = message.error()
                if error is not None and error.code() != KafkaError._PARTITION_EOF:
                    if error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
                        raise missing_acl("READ", f"topic {message.topic()}", self.listing.where)
                    last_error = error
                elif partition not in ends:
                    continue
                elif error is None and (message.offset() or 0) < ends[partition]:
                    records.append(message)
                else:
                    del ends[partition]
                    self.client.incremental_unassign([TopicPartition(*partition)])
            if records:
                yield records
                deadline = time.monotonic() + SILENCE_SECONDS
            elif ends and time.monotonic() > deadline:
                raise self.listing.unreachable(last_error)


@contextmanager
def open_topics(consumer: Consumer) -> Iterator[ConsumerTopics]:
    """Connect with the consumer's Kafka settings. Raises Unreachable, AccessDenied or MissingTopic."""
    listing = TopicListing(consumer._settings, REQUEST_SECONDS)
    existing = listing.read_names(consumer.topics)
    missing = [name for name in consumer.topics if not name.startswith("^") and name not in existing]
    if missing:
        remedy = "create it (outboxctl apply), or correct topics=[...]"
        raise MissingTopic(f"no such topic: {', '.join(missing)}", where=listing.where, remedy=remedy)
    names = [name for name in existing if includes_topic(consumer.topics, name)]
    settings: dict[str, Any] = connection_settings(consumer._settings) | _READER_SETTINGS
    with closing(confluent_kafka.Consumer(settings | {"group.id": group_of(consumer)})) as client:
        try:
            yield ConsumerTopics(client, listing, names)
        except KafkaException as error:
            reason = error.args[0]
            if reason.code() == KafkaError.GROUP_AUTHORIZATION_FAILED:
                raise missing_acl("READ", f"group {group_of(consumer)}", listing.where) from None
            raise listing.unreachable(reason) from None


def receiver_of(app: Application) -> Consumer | None:
    """Return the part of an application that reads from Kafka, if it has topics."""
    return app if isinstance(app, Consumer) else app._receiver


def group_of(consumer: Consumer) -> str:
    """Return the id of a consumer's group."""
    return str(consumer._settings["group.id"])


def event_reader(consumer: Consumer, topics: ConsumerTopics) -> EventReader:
    """Return a reader that gives records the ids and the routes that the running consumer gives them."""
    consumer._id_rules.topic_ids.update(topics.topic_ids)
    return EventReader(consumer._routes, consumer._id_rules, ConsumerCounters(), consumer._layout)


def type_text(raw_type: bytes | None) -> str:
    """Return an event type as text that is safe to print."""
    return excerpt((raw_type or b"").decode(errors="backslashreplace"), MAX_NAME_BYTES)
