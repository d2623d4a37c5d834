"""Read a consumer's topics, and read or move its group's positions, without joining the group."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from datetime import datetime
from typing import Any, Final

import confluent_kafka
import psycopg
from confluent_kafka import KafkaError, KafkaException, Message, TopicPartition

from outbox_connectors.errors import Refused
from outbox_connectors.shared.kafka.committed_offsets import CommittedOffset, copy_of_position
from outbox_connectors.shared.kafka.kafka_refusals import missing_acl
from outbox_connectors.shared.text.formatting import OnProgress, describe_reading
from outbox_connectors.shared.text.shell import outboxctl
from outbox_consumers.errors import MissingTopic
from outbox_consumers.kafka.kafka_settings import connection_settings
from outbox_consumers.kafka.offsets import (
    REQUEST_SECONDS,
    commit,
    first_offset,
    read_committed_offsets,
    read_held_offsets,
    read_offsets_at,
)
from outbox_consumers.kafka.topic_listing import TopicListing
from outbox_consumers.loop.group_member import partition_of
from outbox_consumers.positions.position import Partition, Position, choose_position
from outbox_consumers.positions.saved_positions import GroupKey, SavedPositions
from outbox_consumers.records.subscription import includes_topic

BATCH_SIZE: Final = 1000
QUIET_SECONDS: Final = 3.0  # a longer read reports its progress
SILENCE_SECONDS: Final = 30.0  # reading fails if no record arrives for this long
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
# A broker accepts offsets from outside a group only while the group has no members.
_GROUP_HAS_MEMBERS: Final = (
    KafkaError.UNKNOWN_MEMBER_ID,
    KafkaError.REBALANCE_IN_PROGRESS,
    KafkaError.ILLEGAL_GENERATION,
)
_STOP_THEM: Final = (
    "stop the group's members and run this again. A member that was killed, or has a group.instance.id, "
    "stays in the group until its session times out"
)


class ConsumerTopics:
    """A snapshot of a consumer's topics. `offsets` is the range of offsets in each partition.

    The client never subscribes, so it does not affect the members of the group.
    """

    def __init__(
        self,
        client: confluent_kafka.Consumer,
        listing: TopicListing,
        names: Sequence[str],
        group: str,
        on_progress: OnProgress | None = None,
    ) -> None:
        self._on_progress = on_progress
        self.group = group
        self.client = client
        self.listing = listing
        described = listing.describe(names, REQUEST_SECONDS)
        self.topic_ids = {name: topic_id for name, (topic_id, _) in described.items()}
        self.offsets = read_held_offsets(client, described)

    def read_offsets_from(self, moment: datetime) -> dict[Partition, range]:
        """Return each partition's range of offsets, starting at the first record at or after `moment`."""
        starts = read_offsets_at(self.client, list(self.offsets), max(0, int(moment.timestamp() * 1000)))
        later = {}
        for partition, held in self.offsets.items():
            start = held.stop if starts[partition] < 0 else min(starts[partition], held.stop)
            later[partition] = range(start, held.stop)
        return later

    def read(self, wanted: Mapping[Partition, range]) -> Iterator[list[Message]]:
        """Yield the committed records at these offsets in batches. Raises an error unless all are read."""
        ends = {partition: offsets.stop for partition, offsets in wanted.items() if offsets}
        self.client.assign([TopicPartition(*partition, wanted[partition].start) for partition in ends])
        last_error = KafkaError(KafkaError._TIMED_OUT)
        began, done, total = time.monotonic(), 0, sum(map(len, wanted.values()))
        deadline = began + SILENCE_SECONDS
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
                done += len(records)
                if self._on_progress and (seconds := time.monotonic() - began) >= QUIET_SECONDS:
                    self._on_progress(describe_reading("read", done, total, seconds))
                deadline = time.monotonic() + SILENCE_SECONDS
            elif ends and time.monotonic() > deadline:
                raise self.listing.unreachable(last_error)

    def key_of(self, consumer: str) -> GroupKey:
        return GroupKey(consumer, self.listing.cluster_id, self.group)

    def read_committed(self) -> Mapping[Partition, CommittedOffset]:
        """Return the group's committed offset for each partition."""
        return read_committed_offsets(self.client, self.offsets)

    def read_positions(
        self, conn: psycopg.Connection[Any], saved: SavedPositions, starts: Mapping[str, Any] | None
    ) -> dict[Partition, Position]:
        """Return where the group would resume reading.

        `starts` holds the group's start offsets from `<inbox>_group`, and is None if it has no row there.
        """
        stored, positions = saved.read(conn, self.offsets), {}
        for partition, committed in self.read_committed().items():
            topic, number = partition
            topic_id = self.topic_ids[topic]
            if starts is not None and topic in starts:
                start = first_offset(starts[topic], topic_id, number)
            else:
                start = self.offsets[partition].start

            position = choose_position(committed, stored.get(partition), topic_id, is_new=starts is None)
            positions[partition] = position or Position(topic_id, start)
        return positions

    def move(
        self,
        conn: psycopg.Connection[Any],
        saved: SavedPositions,
        positions: Mapping[Partition, Position],
        consequence: str,
    ) -> None:
        """Save positions that were read through `saved`, and commit them to Kafka. The caller commits `conn`.

        If the group has members, raises Refused with `consequence` in the message.
        """
        if saved.save(conn, positions).rejected:
            raise self._joined(consequence)
        copies = [copy_of_position(one, at.topic_id, at.offset, at.epoch) for one, at in positions.items()]
        self.commit(copies, consequence)

    def commit(self, offsets: list[TopicPartition], consequence: str) -> None:
        """Set the group's offsets in Kafka only. See `move`."""
        try:
            commit(self.client, offsets)
        except KafkaException as error:
            if error.args[0].code() not in _GROUP_HAS_MEMBERS:
                raise
            raise self._joined(consequence) from None

    def _joined(self, consequence: str) -> Refused:
        return Refused(f"members have joined group {self.group}; {consequence}", remedy=_STOP_THEM)

    def refuse_members(self, group: str) -> None:
        """Raise Refused if a group has members."""
        try:
            hosts = self.listing.find_member_hosts(group, REQUEST_SECONDS)
        except KafkaException as error:
            if error.args[0].code() == KafkaError.GROUP_AUTHORIZATION_FAILED:
                raise missing_acl("READ", f"group {group}", self.listing.where) from None
            raise

        if hosts:
            problem = f"group {group} has {len(hosts)} running member(s), on {', '.join(sorted(set(hosts)))}"
            raise Refused(problem, remedy=_STOP_THEM)


@contextmanager
def open_consumer_topics(
    settings: Mapping[str, Any], wanted: Sequence[str], on_progress: OnProgress | None = None
) -> Iterator[ConsumerTopics]:
    """Connect with a consumer's Kafka settings. May raise Unreachable, AccessDenied or MissingTopic."""
    listing = TopicListing(settings, REQUEST_SECONDS)
    existing = listing.read_names(wanted)
    missing = [name for name in wanted if not name.startswith("^") and name not in existing]
    if missing:
        remedy = f"create it ({outboxctl('apply')}), or correct topics=[...]"
        raise MissingTopic(f"no such topic: {', '.join(missing)}", where=str(listing.where), remedy=remedy)
    names = [name for name in existing if includes_topic(wanted, name)]

    group = str(settings["group.id"])
    own: dict[str, Any] = connection_settings(settings) | _READER_SETTINGS | {"group.id": group}
    with closing(confluent_kafka.Consumer(own | {"error_cb": listing.reasons.append})) as client:
        try:
            yield ConsumerTopics(client, listing, names, group, on_progress)
        except KafkaException as error:
            reason = error.args[0]
            if reason.code() == KafkaError.GROUP_AUTHORIZATION_FAILED:
                raise missing_acl("READ", f"group {group}", listing.where) from None
            client.poll(0)  # runs the error callback
            raise listing.unreachable(reason) from None
