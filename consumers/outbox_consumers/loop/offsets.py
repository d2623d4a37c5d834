"""Choose the start offset of each partition, so that records are never skipped unnoticed.

The Kafka client never resets an offset (auto.offset.reset=error), and it does not notice that a topic was
recreated (librdkafka#3255). To compensate, each committed offset carries the id of its topic as metadata, and
the table `<inbox>_group` stores the group's start offsets. These are used if Kafka has no committed offset.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final, Literal, TypeAlias

from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition
from psycopg.types.json import Jsonb

from outbox_connectors.shared.clients.watermarks import fetch_watermarks
from outbox_connectors.shared.text.formatting import count
from outbox_connectors.shared.text.quantities import some_of
from outbox_consumers import sql
from outbox_consumers.errors import Stopped
from outbox_consumers.handlers.database import BookkeepingConnection, Database
from outbox_consumers.handlers.settings import Expired, require_choice
from outbox_consumers.inbox.claims import cursor_of
from outbox_consumers.loop.handler_history import HistoryRecorder
from outbox_consumers.loop.topic_listing import TopicListing
from outbox_consumers.processes.counters import ConsumerCounters

log = logging.getLogger("outbox_consumers")

Start: TypeAlias = Literal["earliest", "latest"]

REQUEST_SECONDS: Final = 10.0
_TOPIC_ID_PREFIX: Final = "topic_id="


@dataclass(frozen=True, slots=True)
class OffsetRules:
    """Settings for the start position of a new group, and for records that expire before they are read."""

    start: Start = "earliest"
    expired: Expired = "stop"

    def __post_init__(self) -> None:
        require_choice("start", self.start, Start)

    def starts_at_end(self, *, is_new: bool) -> bool:
        """Return whether a consumer skips the existing records. `start` applies only to its first start."""
        return is_new and self.start == "latest"


@dataclass(slots=True)
class Offsets:
    """The offsets of one group member. `topic_ids` is kept current with the id of each assigned topic.

    That dictionary is shared with IdentityRules, which needs it to give an id to a record that has none.
    Database writes are committed immediately.
    """

    rules: OffsetRules
    database: Database
    bookkeeping: BookkeepingConnection
    counters: ConsumerCounters
    topic_ids: dict[str, str]
    history: HistoryRecorder
    _key: dict[str, str] = field(default_factory=dict)
    _starts: dict[str, Any] = field(default_factory=dict)  # topic: [its id, the offset in each partition]

    def open(self, client: Consumer, listing: TopicListing, group: str, topics: Sequence[str]) -> None:
        """Read the group's start offsets from the database, and store them for any new topics.

        The consumer's topics and event types are stored too. If the check of the consumer's name fails,
        RenamedConsumer is raised and nothing is stored.
        """
        self._key = {"consumer": self.database.consumer, "cluster": listing.cluster_id, "group": group}
        known = self._query("read_group")
        self._starts = known or {}

        new = listing.describe([topic for topic in topics if topic not in self._starts], REQUEST_SECONDS)
        held = read_held_offsets(client, new)

        # "latest" applies only to a new group: one with no row in our table and no offsets in Kafka.
        latest = self.rules.starts_at_end(is_new=known is None)
        if latest and new:
            committed = read_committed_offsets(client, [TopicPartition(*partition) for partition in held])
            latest = all(current.offset < 0 for current in committed)

        starts = starts_in({name: topic_id for name, (topic_id, _) in new.items()}, held, latest=latest)
        with self.bookkeeping.transaction() as transaction:
            conn = transaction.cursor.connection
            self.history.name.admit(conn, topics)
            if new or known is None:
                self._store_starts(starts)
            self.history.record_start(conn, self._key, topics, starts)

        if not latest and (notice := describe_old_events(self.database.consumer, held)):
            log.info("%s", notice)

    def decide_starts(
        self, client: Consumer, listing: TopicListing, assigned: list[TopicPartition]
    ) -> list[TopicPartition]:
        """Return start offsets for the assigned partitions that have no valid committed offset.

        This queries Kafka and updates `topic_ids`. In the database, it stores the group's start offsets for
        new topics, and those of new handlers. Raises KafkaException if an assigned topic does not exist.
        """
        topics = listing.describe({current.topic for current in assigned}, REQUEST_SECONDS)
        self.topic_ids.update({name: topic_id for name, (topic_id, _) in topics.items()})
        if new := {name: topic for name, topic in topics.items() if name not in self._starts}:
            self._store_starts(starts_in(self.topic_ids, read_held_offsets(client, new), latest=False))

        starts, resumed = [], []
        recreated = set()
        for current in read_committed_offsets(client, assigned):
            if current.topic not in topics:
                raise KafkaException(KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART))

            topic_id = topics[current.topic][0]
            began = self._starts[current.topic]
            if is_committed_in(current, topic_id):
                resumed.append(current)
                continue

            if current.offset >= 0 or topic_id != began[0]:
                recreated.add(current.topic)
            start = first_offset(began, topic_id, current.partition)
            starts.append(self.marked(current.topic, current.partition, start))

        for topic in recreated:
            log.warning(
                "topic %s was recreated and will be read from the beginning. "
                "Any unread records of the deleted topic are lost",
                topic,
            )

        self.history.record_assignment([*resumed, *starts], self.topic_ids)
        return starts

    def marked(self, topic: str, partition: int, offset: int, epoch: int | None = None) -> TopicPartition:
        """Return an offset to commit, with the current id of its topic as metadata."""
        return with_topic_id(topic, partition, offset, self.topic_ids.get(topic, ""), epoch)

    def reset(self, client: Consumer, current: TopicPartition, *, refused: bool) -> bool:
        """Reset to the partition's first offset if `current` is out of range. Returns True after a reset.

        `refused` is true if Kafka has rejected a fetch at this offset. Raises Stopped if records expired
        before they were read, unless the policy `expired` is "continue".
        """
        low, _ = fetch_watermarks(client, current.topic, current.partition, REQUEST_SECONDS)
        name = f"{current.topic}/{current.partition}"
        lost = low - current.offset if current.offset >= 0 else 0
        if lost <= 0 and not refused:
            return False

        problem = (
            f"Kafka has deleted offsets {current.offset} to {low - 1} of {name}, "
            "which this group has not committed"
        )
        if lost > 0 and self.rules.expired == "stop":
            raise Stopped(
                problem,
                remedy='set the policy expired="continue" to skip these records, '
                "then publish their events again with outboxctl replay",
            )

        first = [self.marked(current.topic, current.partition, low)]
        client.store_offsets(offsets=first)
        commit(client, first)

        if lost > 0:
            self.counters.expired += lost
            log.error("%s; continuing without these records", problem)
        else:
            log.warning("the group's offset in %s is out of range; reading from the beginning", name)
        return True

    def read_loss(self) -> datetime | None:
        """Return the time to rewind the group to, or None if no process has detected lost commits."""
        seconds = self._query("read_group_loss")
        return None if seconds is None else datetime.fromtimestamp(seconds, UTC)

    def store_loss(self, rewind_to: datetime) -> datetime:
        """Store the group's rewind time, unless an earlier one is already stored. Returns the stored time."""
        seconds = self._query("add_group_loss", starts=Jsonb(self._starts), rewind_to=rewind_to)
        return datetime.fromtimestamp(seconds, UTC)

    def _store_starts(self, starts: dict[str, Any]) -> None:
        self._starts = self._query("add_group_starts", starts=Jsonb(starts))

    def _query(self, name: str, **values: object) -> Any:
        statement = sql.of(self.database.table)[name]
        row = cursor_of(self.bookkeeping.connection()).execute(statement, self._key | values).fetchone()
        return row[0] if row else None


def describe_old_events(consumer: str, held: Mapping[tuple[str, int], range]) -> str | None:
    """Report how many records there are in the partitions that are new to a consumer, if there are any."""
    topics = sorted({topic for (topic, _), offsets in held.items() if offsets})
    if not topics:
        return None
    events = count(sum(map(len, held.values())), "old event")
    return f"{consumer} is new to {some_of(topics)}, and will first read up to {events}"


def read_held_offsets(client: Consumer, topics: dict[str, tuple[str, int]]) -> dict[tuple[str, int], range]:
    """Return the offsets that each partition holds. `topics` has the id and partition count of each topic."""
    return {
        (name, number): range(*fetch_watermarks(client, name, number, REQUEST_SECONDS))
        for name, (_, partitions) in sorted(topics.items())
        for number in range(partitions)
    }


def starts_in(
    topic_ids: Mapping[str, str], held: Mapping[tuple[str, int], range], *, latest: bool
) -> dict[str, Any]:
    """Return the entries of `<inbox>_group.starts` for a group that starts at either end of these offsets."""
    starts: dict[str, Any] = {topic: [topic_ids[topic], []] for topic, _ in held}
    for topic, partition in sorted(held):
        offsets = held[topic, partition]
        starts[topic][1].append(offsets.stop if latest else offsets.start)
    return starts


def with_topic_id(
    topic: str, partition: int, offset: int, topic_id: str, epoch: int | None = None
) -> TopicPartition:
    """Return an offset to commit, with the id of its topic as metadata."""
    metadata = _TOPIC_ID_PREFIX + topic_id
    return TopicPartition(topic, partition, offset, metadata, -1 if epoch is None else epoch)


def is_committed_in(current: TopicPartition, topic_id: str) -> bool:
    """Return whether a committed offset exists and does not predate a re-creation of the topic."""
    metadata = current.metadata or ""
    names_a_topic = metadata.startswith(_TOPIC_ID_PREFIX)  # other tools set an offset without it
    return current.offset >= 0 and (metadata == _TOPIC_ID_PREFIX + topic_id or not names_a_topic)


def first_offset(began: Sequence[Any], topic_id: str, partition: int) -> int:
    """Return the offset to use if none is committed. `began` is the topic's entry in `<inbox>_group`."""
    first_id, starts = began
    return int(starts[partition]) if topic_id == first_id and partition < len(starts) else 0


def read_offsets_at(
    client: Consumer, partitions: Sequence[tuple[str, int]], milliseconds: int
) -> dict[tuple[str, int], int]:
    """Return each partition's first offset at or after a time, or a negative value if there is none."""
    asked = [TopicPartition(topic, partition, milliseconds) for topic, partition in partitions]
    answers = _require_success(client.offsets_for_times(asked, REQUEST_SECONDS))
    return {(answer.topic, answer.partition): answer.offset for answer in answers}


def read_committed_offsets(client: Consumer, partitions: list[TopicPartition]) -> Sequence[TopicPartition]:
    """Return the group's committed offsets. Missing offsets are negative. Kafka errors propagate."""
    return _require_success(client.committed(partitions, REQUEST_SECONDS))


def commit(client: Consumer, offsets: list[TopicPartition]) -> None:
    """Commit offsets and wait for the broker's response. Raises KafkaException on failure."""
    _require_success(client.commit(offsets=offsets, asynchronous=False))


def _require_success(answers: Sequence[TopicPartition]) -> Sequence[TopicPartition]:
    for answer in answers:
        if answer.error is not None:
            raise KafkaException(answer.error)
    return answers
