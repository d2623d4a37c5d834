"""Read a pipeline's topics without a consumer group.

A Reader assigns partitions itself. It joins no group and commits no offset, so it does not affect any
consumer. The group id that librdkafka requires is new each time and never registered at the broker.
"""

from __future__ import annotations

import contextlib
import re
import time
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, Self, cast

from confluent_kafka import (
    OFFSET_BEGINNING,
    OFFSET_END,
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    TopicPartition,
)

from outbox_connectors.definition import Kafka
from outbox_connectors.errors import Unreachable
from outbox_connectors.shared.kafka.connection_watch import ConnectionWatch
from outbox_connectors.shared.kafka.kafka_refusals import missing_acl
from outbox_connectors.shared.kafka.record_headers import read_headers
from outbox_connectors.shared.kafka.watermarks import fetch_watermarks
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.kafka import (
    PERMANENT_ERRORS,
    TO_THE_END,
    await_login,
    list_readable_topics,
    open_groupless_consumer,
    place,
    unreachable,
)
from outbox_pipeline.servers.kafka.offset_reader import OffsetReader, Partition

BATCH = 1000
READ_SECONDS = 0.2
REFRESH_SECONDS = 2.0

GROUP: Final = "outboxctl-trace"  # never joined
_POLL_SECONDS: Final = 0.05


@dataclass(frozen=True, slots=True)
class Arrival:
    """A record read from a topic: an outbox event, or a record that another producer wrote there."""

    topic: str
    partition: int
    offset: int
    written_at: datetime | None  # the timestamp that the broker or the producer set
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]
    unreadable_headers: bool = False  # a header's name is not UTF-8, so the client returns no header at all

    def header(self, name: str) -> str | None:
        """Return the first header with this name as text, or None if it is absent or null."""
        for key, value in self.headers:
            if key == name:
                return text(value)
        return None


def arrival(message: Message) -> Arrival:
    """Convert a consumed Kafka message to an Arrival."""
    timestamp_type, milliseconds = message.timestamp()
    headers = read_headers(message)
    return Arrival(
        topic=message.topic() or "",
        partition=message.partition() or 0,
        offset=message.offset() or 0,
        written_at=_moment(milliseconds) if timestamp_type else None,
        key=_bytes(message.key()),
        value=_bytes(message.value()),
        headers=cast("Any", tuple(headers or ())),  # the values of a received record are never str
        unreadable_headers=headers is None,
    )


def _moment(milliseconds: int) -> datetime | None:
    """Convert a record timestamp to a datetime, or return None if the producer's value is out of range."""
    try:
        return datetime.fromtimestamp(milliseconds / 1000, UTC)
    except (OverflowError, ValueError, OSError):
        return None


def _bytes(value: str | bytes | None) -> bytes | None:
    return value.encode() if isinstance(value, str) else value


def text(raw: bytes | None) -> str | None:
    """Decode bytes as UTF-8, escaping invalid bytes as `\\xNN`."""
    return None if raw is None else raw.decode("utf-8", "backslashreplace")


def topic_pattern(template: str) -> re.Pattern[str]:
    """Return a regular expression that matches the topic names which `template` can produce."""
    before, placeholder, after = template.partition("{aggregate_type}")
    if not placeholder:
        return re.compile(re.escape(template))
    return re.compile(f"{re.escape(before)}(?P<aggregate_type>[a-zA-Z0-9._-]+){re.escape(after)}")


def aggregate_type_of(template: str, topic: str) -> str:
    """Return the aggregate type whose events go to `topic`, or "" if the name does not contain one."""
    match = topic_pattern(template).fullmatch(topic)
    return match.groupdict().get("aggregate_type", "") if match else ""


class Reader:
    """A Kafka consumer that joins no consumer group. Use it as a context manager, or call `close`."""

    def __init__(self, kafka: Kafka) -> None:
        self.servers = place(kafka)
        self._named = [spec.name for spec in kafka.aggregates.values()]
        self._reasons: list[KafkaError] = []
        self._next: dict[tuple[str, int], int] = {}  # the next offset to read in each assigned partition
        settings = {"auto.offset.reset": "earliest"}  # if retention removed the offset: the oldest record
        group = f"outboxctl-{uuid.uuid4()}"
        self._open_consumer = partial(open_groupless_consumer, kafka, group, settings, self._reasons)
        self._consumer = self._open_consumer()
        self._connection_watch = ConnectionWatch()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections. Commits nothing."""
        self._consumer.close()

    def follow(self, pattern: re.Pattern[str], *, from_end: bool = False) -> frozenset[str]:
        """Start reading the topics that fully match `pattern`, and return all topics now being read.

        Call this again to pick up topics and partitions created in the meantime. Newly found partitions are
        read from the beginning, or from their current end if `from_end` is set. Raises Unreachable if Kafka
        does not answer or rejects the client.
        """
        new_partitions = sorted(self._list_partitions(pattern) - self._next.keys())
        starts = {}
        for partition in new_partitions:
            starts[partition] = self._read_watermarks(*partition)[1] if from_end else OFFSET_BEGINNING

        if new_partitions:
            self._consumer.incremental_assign(
                [TopicPartition(*partition, start) for partition, start in starts.items()]
            )
            # OFFSET_BEGINNING is a negative constant, not an offset.
            self._next |= {partition: max(start, 0) for partition, start in starts.items()}
        return frozenset(topic for topic, _ in self._next)

    def follow_last(self, pattern: re.Pattern[str], count: int) -> None:
        """Start reading the matching topics, beginning `count` offsets before the end of each partition.

        Raises Unreachable if Kafka is unavailable.
        """
        for partition in sorted(self._list_partitions(pattern)):
            first, end = self._read_watermarks(*partition)
            self._next[partition] = max(first, end - count)
        self._consumer.incremental_assign(
            [TopicPartition(*partition, start) for partition, start in self._next.items()]
        )

    def list_topics(self, pattern: re.Pattern[str]) -> list[str]:
        """List the topics whose names fully match `pattern`. Raises Unreachable if Kafka is unavailable."""
        return sorted({topic for topic, _ in self._list_partitions(pattern)})

    def behind(self) -> bool:
        """Return whether any assigned partition has unread records. May raise Unreachable.

        Transaction markers count as unread until `read` has passed them. Deleted records do not count.
        """
        for partition, offset in self._next.items():
            first, end = self._read_watermarks(*partition)
            (position,) = self._consumer.position([TopicPartition(*partition)])
            if end > max(first, offset, position.offset):
                return True
        return False

    def read(self, timeout_seconds: float) -> list[Arrival]:
        """Wait up to `timeout_seconds` for records, and return at most BATCH of them.

        Records from the same partition are in offset order. Raises Unreachable if Kafka rejects the client.
        """
        if self._connection_watch.is_stuck(self._consumer, next((topic for topic, _ in self._next), None)):
            replaced, self._consumer = self._consumer, self._open_consumer()
            replaced.close()
            self._consumer.incremental_assign(
                [TopicPartition(*partition, start) for partition, start in self._next.items()]
            )

        first = self._consumer.poll(timeout_seconds)
        # consume() would wait for the full number; with time-out 0 it returns what has been fetched already.
        messages = [] if first is None else [first, *self._consumer.consume(BATCH - 1, 0)]
        for message in messages:
            self._raise_if_denied(message.error(), message.topic())
        self._check_reasons()

        arrivals = [arrival(message) for message in messages if message.error() is None]
        self._next |= {(arrived.topic, arrived.partition): arrived.offset + 1 for arrived in arrivals}
        return arrivals

    def _list_partitions(self, pattern: re.Pattern[str]) -> set[tuple[str, int]]:
        """Fetch the (topic, partition) pairs of the topics that fully match `pattern`.

        Raises Unreachable, or AccessDenied if this user may not access a matching topic of
        `kafka.aggregates`.
        """
        if not self._next:  # the check polls, so it would discard records of assigned partitions
            await_login(self._consumer, self._reasons, self.servers)

        expected = filter(pattern.fullmatch, self._named)
        try:
            topics = list_readable_topics(self._consumer, expected, self.servers, time_limits.READER_METADATA)
        except KafkaException as error:
            self._consumer.poll(0)  # runs the error callback, which reports the cause
            raise unreachable(self.servers, self._reasons or [error.args[0]]) from error

        return {
            (name, partition)
            for name, partitions in topics.items()
            if pattern.fullmatch(name)
            for partition in partitions
        }

    def _read_watermarks(self, topic: str, partition: int) -> tuple[int, int]:
        try:
            return fetch_watermarks(self._consumer, topic, partition, time_limits.READER_METADATA)
        except KafkaException as error:
            self._raise_if_denied(error.args[0], topic)
            raise unreachable(self.servers, [*self._reasons, error.args[0]]) from error

    def _raise_if_denied(self, error: KafkaError | None, topic: str | None) -> None:
        # A denied group is ignored: librdkafka reports it, but can read without the group.
        if error is not None and error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
            raise missing_acl("READ", f"topic {topic}", self.servers)

    def _check_reasons(self) -> None:
        """Raise Unreachable after a permanent connection error. Otherwise keep only the last 20 errors."""
        if any(reason.code() in PERMANENT_ERRORS for reason in self._reasons):
            raise unreachable(self.servers, self._reasons)
        del self._reasons[:-20]


def read_arrivals(
    reader: Reader,
    pattern: re.Pattern[str],
    *,
    limit: int | None = None,
    timeout_seconds: float | None = None,
) -> Iterator[list[Arrival]]:
    """Yield the records that arrive together, stopping after `limit` records or `timeout_seconds`.

    New topics are discovered within REFRESH_SECONDS and read from the beginning. Keeps waiting if a broker is
    unavailable, but raises Unreachable if it rejects the client.
    """
    began = refreshed_at = time.monotonic()
    count = 0
    while timeout_seconds is None or time.monotonic() - began < timeout_seconds:
        if arrivals := reader.read(READ_SECONDS)[: None if limit is None else limit - count]:
            yield arrivals
            count += len(arrivals)
            if count == limit:
                return
        if time.monotonic() - refreshed_at >= REFRESH_SECONDS:
            with contextlib.suppress(Unreachable):
                reader.follow(pattern)
            refreshed_at = time.monotonic()


class RecordSearch:
    """Searches committed records until `deadline` (a time.monotonic() value), which the caller may shorten.

    `complete` becomes False if a search times out. Methods raise Unreachable or AccessDenied on failure.
    """

    def __init__(self, consumer: Consumer, offsets: OffsetReader, seconds: float) -> None:
        self._consumer, self._offsets = consumer, offsets
        self.topics: Mapping[str, list[int]] = offsets.read_partitions()
        self.deadline = time.monotonic() + seconds
        self.complete = True

    def find(
        self,
        partitions: Collection[Partition],
        since: datetime | None,
        until: datetime | None,
        wanted: Callable[[Message], bool],
    ) -> Iterator[Message]:
        """Yield the records that `wanted` accepts, reading each partition from `since` to `until`.

        Reading starts at the first record at or after `since`, and stops before the first record at or after
        `until`. Pass None to read from the beginning or to the current end. If the deadline passes first, the
        search ends without an error and sets `complete` to False.
        """
        starts, ends = (
            self._read_offsets_at(partitions, since, OFFSET_BEGINNING),
            self._read_offsets_at(partitions, until, OFFSET_END),
        )
        unfinished = {partition for partition in starts if starts[partition] < ends.get(partition, 0)}
        self._consumer.assign([TopicPartition(*partition, starts[partition]) for partition in unfinished])

        while unfinished and time.monotonic() < self.deadline:
            for message in self._consumer.consume(BATCH, _POLL_SECONDS):
                partition, error = (message.topic() or "", message.partition() or 0), message.error()
                if error is not None and error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
                    raise missing_acl("READ", f"topic {partition[0]}", "Kafka")
                if partition not in unfinished or (
                    error is not None and error.code() != KafkaError._PARTITION_EOF
                ):
                    continue

                if error is not None or (message.offset() or 0) >= ends[partition]:
                    unfinished.remove(partition)
                    self._consumer.incremental_unassign([TopicPartition(*partition)])
                elif wanted(message):
                    yield message

        self.complete = self.complete and not unfinished

    def _read_offsets_at(
        self, partitions: Collection[Partition], when: datetime | None, default: int
    ) -> dict[Partition, int]:
        """Fetch each partition's first offset at or after `when`, or its end offset if there is none.

        If `when` is None, `default` applies, which is OFFSET_BEGINNING or OFFSET_END.
        """
        where = default if when is None else max(0, int(when.timestamp() * 1000))
        offsets = self._offsets.read_offsets(partitions, where)
        without_later_record = [partition for partition in offsets if offsets[partition] < 0]
        return offsets | self._offsets.read_offsets(without_later_record, OFFSET_END)


@contextmanager
def open_record_search(kafka: Kafka, seconds: float) -> Iterator[RecordSearch]:
    """Open a RecordSearch with a time limit of `seconds`. Raises Unreachable if Kafka is unavailable."""
    settings = {**TO_THE_END, "queued.max.messages.kbytes": 16_384}
    with closing(open_groupless_consumer(kafka, GROUP, settings)) as consumer:
        yield RecordSearch(consumer, OffsetReader(kafka, GROUP), seconds)
