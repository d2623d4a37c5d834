"""The reconciliation's requests to Kafka: topic ids, offsets, and the id and key of every record."""

from __future__ import annotations

import re
import time
import zlib
from collections import defaultdict
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import groupby
from math import inf
from typing import Any, Final

from confluent_kafka import (
    OFFSET_BEGINNING,
    OFFSET_END,
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    TopicPartition,
)

from outbox_connectors import record
from outbox_connectors.definition import Encoding, Kafka
from outbox_connectors.errors import AccessDenied
from outbox_connectors.shared.kafka.connection_watch import ConnectionWatch
from outbox_connectors.shared.kafka.kafka_refusals import missing_acl
from outbox_connectors.shared.kafka.record_headers import (
    HEADER_ERRORS,
    ask_headers,
    give_up_headers,
    read_headers,
)
from outbox_pipeline.reconciliation.expiry import RecordDigest
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.kafka import (
    TO_THE_END,
    open_administrator,
    open_groupless_consumer,
    topics,
    unreachable,
)
from outbox_pipeline.servers.kafka.offset_reader import GONE, OffsetReader, Partition
from outbox_pipeline.servers.postgres.outbox_shape import (
    HeaderNames,
    IdKind,
    header_id_text,
    occurred_before,
    unwrapped,
)

BATCH_RECORDS: Final = 20_000
# How long to wait at the last stable offset for another producer's transaction to end.
STABLE_SECONDS: Final = 1.0
_UUID: Final = re.compile(rb"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")
_LEGAL_TOPIC: Final = re.compile(rf"(?!\.\.?$)[A-Za-z0-9._-]{{1,{record.MAX_TOPIC}}}")
# The client reconnects by itself, and it needs no ACL on its group, which it never joins.
_HARMLESS: Final = (
    KafkaError._ALL_BROKERS_DOWN,
    KafkaError._TRANSPORT,
    KafkaError.GROUP_AUTHORIZATION_FAILED,
)


@dataclass(frozen=True, slots=True)
class RecordForm:
    """Settings for extracting the id, the key and other data from a Kafka record."""

    names: HeaderNames
    key: Encoding
    payloads: bool = False  # whether to take a digest of each value
    since: bytes = b""  # if set, records of events that occurred earlier are left out
    dated: bool = False  # whether to keep the header with the event's time


@dataclass(slots=True)
class RecordIds:
    """The ids, keys and timestamps of consecutive records. Records without a valid id are omitted.

    An instance covers one partition, or several after `extend`.
    """

    ids: list[bytes] = field(default_factory=list)
    keys: list[bytes] = field(default_factory=list)
    digests: list[bytes] = field(default_factory=list)  # see `RecordForm`; empty for a record without value
    times: list[int] = field(default_factory=list)  # the timestamps, in epoch milliseconds
    dates: list[tuple[str, bytes] | None] = field(default_factory=list)  # see `RecordForm`
    messages: list[Message] = field(default_factory=list)  # only if they were asked for
    next_offset: int = 0
    # Of all records, with or without an id.
    first_time: int | None = None
    begins_without_id: bool = False
    last_record: RecordDigest | None = None

    def extend(self, other: RecordIds) -> None:
        """Add the records of another partition."""
        self.ids += other.ids
        self.keys += other.keys
        self.digests += other.digests
        self.times += other.times
        self.dates += other.dates
        self.messages += other.messages


@dataclass(frozen=True, slots=True)
class TopicOffsets:
    """A topic's id, and the start and end offsets of its partitions. Empty if the topic does not exist."""

    id: str = ""
    starts: Sequence[int] = ()
    ends: Sequence[int] = ()


@dataclass(frozen=True, slots=True)
class Retention:
    """A topic's retention settings. The defaults apply if the user may not read its configuration."""

    seconds: float = 0.0  # the minimum time for which records are kept
    may_compact: bool = True
    by_size: bool = True  # it may remove younger records as well
    tombstones_ms: int | None = None  # the delete.retention.ms of a topic that is known to be compacted


Batches = dict[Partition, RecordIds]
OnRecords = Callable[[RecordIds, list[int]], None]  # records, and the indexes of those that have a row


class Topics:
    """Access to the topics that rows are compared with. This base class is a stub without topics."""

    def describe(self, names: Collection[str]) -> dict[str, TopicOffsets]:
        return dict.fromkeys(names, TopicOffsets())

    def read_offsets_at(self, partitions: Collection[Partition], seconds: float) -> dict[Partition, int]:
        return {}

    def read_retention(self, name: str, *, required: bool = False) -> Retention:
        return Retention(inf, may_compact=False)

    def read(
        self, ranges: Mapping[Partition, range], form: RecordForm, deadline: float, *, messages: bool
    ) -> Generator[Batches, None, None]:
        yield from ()


class KafkaClients(Topics):
    """The Kafka clients for one cluster. Not thread-safe.

    The clients are closed on garbage collection. Methods raise Unreachable or KafkaException on failure.
    """

    def __init__(self, kafka: Kafka) -> None:
        self._kafka, self._admin = kafka, open_administrator(kafka)
        self._offsets = OffsetReader(kafka, "outboxctl-reconciliation")
        self._reasons: list[KafkaError] = []
        self._consumer: Consumer | None = None
        self._connection_watch = ConnectionWatch()
        self._ids: dict[str, str] = {}
        self.servers = self._admin.servers

    def describe(self, names: Collection[str]) -> dict[str, TopicOffsets]:
        """Return each topic's id and offsets.

        Raises KafkaException while a topic is being created or deleted.
        """
        self._admin.forget_reasons()
        self._offsets.forget_reasons()

        legal = [name for name in names if _LEGAL_TOPIC.fullmatch(name)]
        try:
            described = topics.describe(self._admin, legal, time_limits.KAFKA_OFFSETS)
        except AccessDenied:
            self._offsets.read_partitions(legal)  # its error asks for READ, which implies DESCRIBE
            raise

        live = {
            name: (str(topic.topic_id), len(topic.partitions)) for name, topic in described.items() if topic
        }
        if any(self._ids.get(name, topic_id) != topic_id for name, (topic_id, _) in live.items()):
            # A client that used the previous topic would keep its id and its leader epochs.
            self._offsets, self._consumer = OffsetReader(self._kafka, "outboxctl-reconciliation"), None
        self._ids |= {name: topic_id for name, (topic_id, _) in live.items()}

        wanted: list[Partition] = []
        for name, (_, count) in live.items():
            wanted += [(name, index) for index in range(count)]
        starts = self._offsets.read_offsets(wanted, OFFSET_BEGINNING)
        ends = self._offsets.read_offsets(wanted, OFFSET_END)
        if min(len(starts), len(ends)) < len(wanted):
            raise KafkaException(KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART))

        states = dict.fromkeys(names, TopicOffsets())
        for name, (topic_id, count) in live.items():
            partitions = [(name, index) for index in range(count)]
            states[name] = TopicOffsets(
                topic_id,
                [starts[partition] for partition in partitions],
                [ends[partition] for partition in partitions],
            )
        return states

    def read_offsets_at(self, partitions: Collection[Partition], seconds: float) -> dict[Partition, int]:
        """Return each partition's first offset at or after an epoch time, omitting partitions without one."""
        offsets = self._offsets.read_offsets(partitions, int(seconds * 1000))
        return {partition: offset for partition, offset in offsets.items() if offset >= 0}

    def read_retention(self, name: str, *, required: bool = False) -> Retention:
        """Read a topic's retention settings. Raises AccessDenied only if `required` is set."""
        try:
            config = topics.read_configs(self._admin, [name], time_limits.KAFKA_OFFSETS).get(name)
        except AccessDenied:
            if required:
                raise
            return Retention()
        if not config:  # the topic does not exist
            return Retention(inf, may_compact=False)

        policy, milliseconds = config["cleanup.policy"].value or "", int(config["retention.ms"].value or -1)
        seconds = milliseconds / 1000 if milliseconds >= 0 and "delete" in policy else inf
        by_size = int(config["retention.bytes"].value or -1) >= 0
        if "compact" not in policy:
            return Retention(seconds, may_compact=False, by_size=by_size)
        return Retention(
            seconds, by_size=by_size, tombstones_ms=int(config["delete.retention.ms"].value or 0)
        )

    def read(
        self, ranges: Mapping[Partition, range], form: RecordForm, deadline: float, *, messages: bool
    ) -> Generator[Batches, None, None]:
        """Yield the committed records in these ranges of offsets, until `deadline` (time.monotonic).

        Stops early, without an error, if retention has just removed the next records or a transaction stays
        open. Each batch's `next_offset` shows how far its partition was read.
        """
        if self._consumer is None or self._connection_watch.is_stuck(self._consumer):
            self._consumer = self._open_consumer()
        consumer = self._consumer
        consumer.assign([TopicPartition(*partition, offsets.start) for partition, offsets in ranges.items()])
        reading = _Reading(
            consumer, {partition: offsets.stop for partition, offsets in ranges.items()}, form, messages
        )

        try:
            heard_at = time.monotonic()
            while reading.ends:
                first = consumer.poll(0.05)
                if first is not None:
                    # consume() would wait for the full number; with time-out 0 it returns what is there.
                    self._check(reading.take([first, *consumer.consume(2000, 0)]), reading)
                    heard_at = time.monotonic()
                    self._connection_watch.reset()
                reading.finish_partitions()

                now = time.monotonic()
                if now > heard_at + time_limits.ID_READER_SILENCE:
                    raise unreachable(self.servers, self._reasons)
                stable = reading.at_end >= reading.ends.keys() and now > heard_at + STABLE_SECONDS
                # Until its first message, a reading gets extra time.
                late = now > deadline and (reading.started or now > deadline + time_limits.KAFKA_OFFSETS)
                if stable or late:
                    break

                if reading.count >= BATCH_RECORDS or (messages and reading.count):
                    yield reading.batches()
                elif first is None:
                    yield {}  # lets a caller stop while the broker is silent
            yield reading.batches()
        finally:
            consumer.unassign()
            del self._reasons[:-20]

    def _check(self, failures: Sequence[tuple[KafkaError, str]], reading: _Reading) -> None:
        """Raise an exception on a fatal error. Stop reading if records or a topic have been deleted."""
        for error, topic in failures:
            if error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
                raise missing_acl("READ", f"topic {topic}", self.servers)
            if error.code() == KafkaError._AUTO_OFFSET_RESET or error.code() in GONE:
                reading.ends.clear()  # the next round sees what has happened to the topic
            elif not error.retriable() and error.code() not in _HARMLESS:
                raise unreachable(self.servers, [error])

    def _open_consumer(self) -> Consumer:
        # The client decompresses and keeps a whole response, however full its queue is. A broker still
        # returns a batch of records that is larger than this.
        fetch_bytes = 65_536 if _may_be_compressed(self._kafka) else 4_000_000
        settings = {
            **TO_THE_END,
            "auto.offset.reset": "error",
            "fetch.wait.max.ms": 20,
            "fetch.max.bytes": fetch_bytes,
            "message.max.bytes": fetch_bytes,  # the client rejects a larger value
            "queued.max.messages.kbytes": 16_384,
            "queued.min.messages": 20_000,
        }
        return open_groupless_consumer(self._kafka, "outboxctl-reconciliation", settings, self._reasons)


def _may_be_compressed(kafka: Kafka) -> bool:
    configs = (kafka.client, *(spec.config for spec in (kafka.defaults, *kafka.aggregates.values())))
    codecs = {config.get(key) for config in configs for key in ("compression.type", "compression.codec")}
    return bool(codecs - {None, "none", "uncompressed", "producer"})


def _digest(message: Message) -> RecordDigest:
    content = b"%d %b %b" % (message.timestamp()[1], message.key() or b"", message.value() or b"")
    return RecordDigest(message.offset() or 0, zlib.crc32(content))


def _date_header(message: Message, names: HeaderNames) -> Any:
    for header in ask_headers(message) or ():
        if header[0] in names.occurred_at:
            return header
    return None


class _Reading:
    """One pass over a set of partitions. `ends` holds the end offsets of the unfinished partitions."""

    def __init__(self, consumer: Consumer, ends: dict[Partition, int], form: RecordForm, keep: bool) -> None:
        self._consumer = consumer
        self.ends = ends
        self._form = form
        self._keep_messages = keep
        self._batches: defaultdict[Partition, RecordIds] = defaultdict(RecordIds)
        self._reached: dict[Partition, int] = {}
        self.at_end: set[Partition] = set()
        self.count, self.started = 0, False

    def take(self, messages: Sequence[Message]) -> list[tuple[KafkaError, str]]:
        """Add the records to the batches, and return any errors as (error, topic) pairs."""
        failures, without_error = [], messages
        if any(map(Message.error, messages)):
            without_error = [message for message in messages if message.error() is None]
            for message in messages:
                if (error := message.error()) and error.code() == KafkaError._PARTITION_EOF:
                    partition = (message.topic() or "", message.partition() or 0)
                    self.at_end.add(partition)
                    self._reached[partition] = message.offset() or 0
                elif error:
                    failures.append((error, message.topic() or ""))

        records: defaultdict[Any, list[Message]] = defaultdict(list)
        for topic, of_topic in groupby(without_error, Message.topic):
            for index, run in groupby(of_topic, Message.partition):
                records[topic, index] += run

        for partition, received in records.items():
            end = self.ends.get(partition, 0)
            next_offset = (received[-1].offset() or 0) + 1
            self._reached[partition] = max(next_offset, self._reached.get(partition, 0))
            in_range = received
            if next_offset > end:
                in_range = [message for message in received if (message.offset() or 0) < end]
            self._add(partition, in_range)

        self.count += len(messages)
        self.started = True
        return failures

    def _add(self, partition: Partition, messages: Sequence[Message]) -> None:
        """Add records to the partition's batch, skipping any that lack an id or predate `form.since`."""
        if not messages:
            return

        batch, form = self._batches[partition], self._form
        is_uuid = _UUID.fullmatch if form.names.id_kind is IdKind.UUID else lambda _: None
        batch.last_record = _digest(messages[-1])
        if batch.first_time is None:
            batch.first_time = messages[0].timestamp()[1]
            batch.begins_without_id = not header_id_text(read_headers(messages[0]) or [], form.names)

        if form.since:
            messages = [
                message
                for message in messages
                if not occurred_before(read_headers(message) or [], form.names, form.since)
            ]

        ids, kept = batch.ids, []
        for message in messages:
            # The usual record has a UUID in its first header, which spares the search through all of them.
            try:
                name, value = ask_headers(message)[0]
                standard = name == "id" and is_uuid(value)
            except HEADER_ERRORS:
                give_up_headers(message)
                continue
            except (TypeError, LookupError):
                standard = False
            if standard or (value := header_id_text(read_headers(message) or [], form.names)):
                ids.append(value)
                kept.append(message)
                if form.dated:
                    batch.dates.append(_date_header(message, form.names))
            # Held any longer, the headers cost a third of the time in garbage collection.
            # They cannot be read again afterwards.
            if not self._keep_messages:
                give_up_headers(message)

        keys: list[Any] = [message.key() or b"" for message in kept]
        batch.keys += keys if form.key is Encoding.PLAIN else map(unwrapped, keys)
        batch.times += [message.timestamp()[1] for message in kept]
        if form.payloads:
            values: list[Any] = [message.value() for message in kept]
            batch.digests += (sha256(value).digest() if value else b"" for value in values)
        if self._keep_messages:
            batch.messages += kept

    def finish_partitions(self) -> None:
        """Update each batch's `next_offset`, and unassign the partitions that are finished."""
        for partition, offset in self._reached.items():
            if partition in self.ends:
                self._batches[partition].next_offset = min(offset, self.ends[partition])
                if offset >= self.ends[partition]:
                    del self.ends[partition]
                    self._consumer.incremental_unassign([TopicPartition(*partition)])
        self._reached.clear()

    def batches(self) -> Batches:
        """Return the records taken since the last call."""
        batches = self._batches
        self._batches = defaultdict(RecordIds)
        self.count = 0
        return batches
