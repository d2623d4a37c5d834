"""Search the ends of Kafka topics for selected outbox rows, within limits on time, records and bytes."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from confluent_kafka import Consumer, KafkaError, Message, TopicPartition

from outbox_connectors.clients.record_headers import read_headers
from outbox_connectors.definition import Kafka
from outbox_connectors.record import partition_of
from outbox_pipeline.errors import AccessDenied
from outbox_pipeline.ids.record_id import HeaderNames, packed_id
from outbox_pipeline.servers.client_pool import ClientPool, PerCluster
from outbox_pipeline.servers.kafka import REFUSED_SETTINGS, client_settings, log, refused_settings
from outbox_pipeline.watch.proof.proof import Offsets, Partition, Probe, Searched

GROUP = "outboxctl-watch"  # the group is never joined, but a consumer requires a group.id
SECONDS = 1.0
FIRST_SECONDS = 0.5  # the newest rows of the first search may still be on their way
RECORDS = 20_000
BYTES = 16 * 1024 * 1024
BATCH = 500
WAIT_SECONDS = 0.05
METADATA_SECONDS = 2.0

_CONSUMERS = PerCluster(ClientPool[Consumer])


@dataclass(slots=True)
class _Read:
    """The progress of a search within one partition."""

    start: int
    probes: list[Probe]
    next: int
    records: int = 0
    ended: bool = False
    keys: set[bytes] = field(default_factory=set)  # the keys of all records read

    @property
    def gaps(self) -> bool:
        """Whether the offsets read have holes, left by compaction, retention or transaction markers."""
        return self.next - self.start > self.records


class ArrivalReader:
    """A reader that checks whether selected outbox rows ("probes") have arrived in Kafka.

    A search reads only the partitions that could contain those rows. The constants SECONDS, RECORDS and
    BYTES limit each search. If a search reaches a limit, the next search continues from the same place.
    The reader never joins a consumer group or commits offsets. It is not thread-safe.

    A search took 10 to 50 ms in a test with eight probes, 1,000 events/s, one search every 2 s and two
    busy cores.
    """

    def __init__(
        self, kafka: Kafka, *, plain_keys: bool = True, clock: Callable[[], float] = time.monotonic
    ) -> None:
        """Create a reader.

        `plain_keys` says that a record's key is its aggregate id as plain text. The reader can then compute
        which partition holds the record. Otherwise it searches every partition.
        """
        self._kafka, self._plain_keys, self._clock = kafka, plain_keys, clock
        self._consumers = _CONSUMERS.of(kafka)

    def search(self, probes: Sequence[Probe], ends: Offsets, starts: Offsets, names: HeaderNames) -> Searched:
        """Search Kafka for the records of the outbox rows in `probes`.

        `ends` and `starts` are the partitions' current end and start offsets. Raises AccessDenied if a topic
        is not readable, DefinitionError if librdkafka rejects a property, and KafkaException otherwise.
        """
        if not probes:
            return Searched()
        with self._consumers.borrowed(self._connect) as consumer:
            parts = _partitions(probes, ends, self._fresh_counts(consumer, probes), self._plain_keys)
            untraceable = frozenset(
                probe.id for probe in probes if _removed(probe, parts[probe.id], ends, starts)
            )
            reads = _reads([probe for probe in probes if probe.id not in untraceable], parts, ends, starts)
            found = self._read(consumer, reads, names) if reads else set()
        return _result(probes, parts, reads, found, untraceable, self._plain_keys)

    def reconnect(self) -> None:
        """Discard the pooled Kafka consumers, so that the next search opens a new connection.

        This also affects the readers of other pipelines that share the pool.
        """
        self._consumers.clear()

    def close(self) -> None:
        """Release this reader's reference to the shared pool of Kafka consumers.

        The consumers are closed when the last reader has released the pool.
        """
        self._consumers = ClientPool()

    def _connect(self) -> Consumer:
        settings: dict[str, Any] = {
            "log_level": 2,
            "enable.metrics.push": False,  # saves memory, as in OffsetReader
            **client_settings(self._kafka),
            "group.id": GROUP,
            "enable.auto.commit": False,
            "enable.auto.offset.store": False,
            "enable.partition.eof": True,
            "isolation.level": "read_committed",
            "auto.offset.reset": "earliest",
            "fetch.wait.max.ms": 20,
            "fetch.queue.backoff.ms": 10,
            "queued.min.messages": BATCH,
            "queued.max.messages.kbytes": 2048,
            "max.partition.fetch.bytes": 262_144,
        }
        try:
            return Consumer(settings, logger=log)
        except REFUSED_SETTINGS as error:
            raise refused_settings(error) from error

    def _fresh_counts(self, consumer: Consumer, probes: Sequence[Probe]) -> dict[str, int]:
        """Ask Kafka for the current partition counts of the topics in which a record was not found.

        Such a topic is searched again in all its partitions, including any that were just added.
        """
        topics = {probe.topic for probe in probes if probe.everywhere}
        found = {}
        for topic in sorted(topics):
            metadata = consumer.list_topics(topic, timeout=METADATA_SECONDS).topics.get(topic)
            found[topic] = len(metadata.partitions) if metadata and metadata.error is None else 0
        return found

    def _read(
        self, consumer: Consumer, reads: Mapping[Partition, _Read], names: HeaderNames
    ) -> set[tuple[str, bytes]]:
        began, records, size = self._clock(), 0, 0
        left = {(topic, probe.id) for (topic, _), read in reads.items() for probe in read.probes}
        first = any(not probe.exact for read in reads.values() for probe in read.probes)
        found: set[tuple[str, bytes]] = set()
        consumer.assign([TopicPartition(*at, read.start) for at, read in reads.items()])
        try:
            while left and records < RECORDS and size < BYTES:
                seconds = self._clock() - began
                ended = all(read.ended for read in reads.values())
                if seconds > SECONDS or (ended and (not first or seconds > FIRST_SECONDS)):
                    break
                for message in _messages(consumer):
                    taken = _take(consumer, message, reads, names)
                    found |= {taken} & left if taken else set()
                    records, size = records + 1, size + len(message)
                left -= found
        finally:
            consumer.unassign()
        return found


def _messages(consumer: Consumer) -> list[Message]:
    """Return the messages that the consumer has already fetched. If there are none, wait briefly.

    The wait uses `poll()`, because `consume()` would keep waiting until it had a full batch.
    """
    message = consumer.poll(WAIT_SECONDS)
    return [] if message is None else [message, *consumer.consume(BATCH - 1, 0)]


def _take(
    consumer: Consumer, message: Message, reads: Mapping[Partition, _Read], names: HeaderNames
) -> tuple[str, bytes] | None:
    """Return the (topic, event id) of a Kafka message, or None if the message is not an event.

    Also advances the read position that `reads` holds for the message's partition.
    """
    topic, offset = message.topic() or "", message.offset() or 0
    read = reads.get((topic, message.partition() or 0))
    error = message.error()
    if error is not None and error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
        raise AccessDenied(f"this user may not read topic {topic}", remedy="grant it READ on the topics")
    if read is None or (error is not None and error.code() != KafkaError._PARTITION_EOF):
        return None  # an error leaves the search incomplete
    if error is not None:
        part = TopicPartition(topic, message.partition() or 0)
        _, high = consumer.get_watermark_offsets(part, cached=True)
        read.next = max(read.next, offset)
        read.ended = offset >= high  # false while a Kafka transaction is open before the end
        return None
    read.next, read.records, read.ended = offset + 1, read.records + 1, False
    one = packed_id(read_headers(message) or [], names)
    key: str | bytes | None = message.key()
    if key is not None:
        read.keys.add(key.encode() if isinstance(key, str) else key)
    return None if one is None else (topic, one)


def _partitions(
    probes: Sequence[Probe], ends: Offsets, fresh: Mapping[str, int], plain_keys: bool
) -> dict[bytes, tuple[int, ...]]:
    """Return the Kafka partitions to search for each outbox row in `probes`, keyed by row id.

    Normally, only one partition is searched: the one to which the row's key hashes. All partitions of
    the topic are searched in two cases:

    - `plain_keys` is false. The keys are then not plain text, so their hash cannot be computed.
    - An earlier search did not find the row's record. The number of partitions is then taken from
      `fresh`, which has an up-to-date count for each topic.

    If a row's topic does not exist, the row maps to an empty tuple.
    """
    counts: dict[str, int] = {}
    for topic, _ in ends:
        counts[topic] = counts.get(topic, 0) + 1
    found = {}
    for probe in probes:
        count = fresh.get(probe.topic, 0) if probe.everywhere else counts.get(probe.topic, 0)
        one = (partition_of(probe.key, count),) if count else ()
        found[probe.id] = tuple(range(count)) if probe.everywhere or not plain_keys else one
    return found


def _removed(probe: Probe, parts: Sequence[int], ends: Offsets, starts: Offsets) -> bool:
    """Return whether Kafka may have deleted an outbox row's record before the search could find it.

    `probe` describes the row, and `parts` lists the partitions that may hold the record. In each
    partition, the search resumes at a saved offset. The result is True if one of these offsets no
    longer exists, because of retention or because the topic was deleted.

    The result is always False if the row has already been declared missing.
    """
    return not probe.concluded and any(_begins_behind(probe, number, ends, starts) for number in parts)


def _begins_behind(probe: Probe, number: int, ends: Offsets, starts: Offsets) -> bool:
    at, start = (probe.topic, number), probe.start(number)
    return starts.get(at, 0) > start or ends.get(at, start) < start


def _start(probe: Probe, number: int, ends: Offsets, starts: Offsets) -> int:
    """Return the offset in partition `number` at which to resume searching for a Kafka record.

    `probe` identifies the record and holds the offset that the search has reached. If that offset is
    out of range, for example because the topic was recreated, returns the partition's first offset.
    """
    behind = _begins_behind(probe, number, ends, starts)
    return starts.get((probe.topic, number), 0) if behind else probe.start(number)


def _reads(
    probes: Sequence[Probe], parts: Mapping[bytes, Sequence[int]], ends: Offsets, starts: Offsets
) -> dict[Partition, _Read]:
    """Plan which partitions to read, and from which offsets, to find the outbox rows in `probes`.

    `parts` maps each row's id to the partitions that may hold the row's Kafka record. Several rows can
    share a partition. The partition is then read only once, from the lowest offset that those rows
    need. A partition that has already been searched to its end is normally skipped.
    """
    found: dict[Partition, _Read] = {}
    needed: set[Partition] = set()
    for probe in probes:
        for number in parts[probe.id]:
            at, start = (probe.topic, number), _start(probe, number, ends, starts)
            if not probe.exact or probe.everywhere or ends.get(at, 0) > start:
                needed.add(at)
            read = found.setdefault(at, _Read(start, [], start))
            read.start = read.next = min(read.start, start)
            read.probes.append(probe)
    return {at: read for at, read in found.items() if at in needed}


def _result(
    probes: Sequence[Probe],
    parts: Mapping[bytes, Sequence[int]],
    reads: Mapping[Partition, _Read],
    found: set[tuple[str, bytes]],
    untraceable: frozenset[bytes],
    plain_keys: bool,
) -> Searched:
    complete, overtaken = set(), set()
    read_to: dict[bytes, dict[int, int]] = {}
    for probe in probes:
        mine = {number: reads.get((probe.topic, number)) for number in parts[probe.id]}
        if all(read is None or read.ended for read in mine.values()):
            complete.add(probe.id)
        # If offsets were skipped and another record has the same key, ours may have been compacted away.
        if any(read and read.gaps and (probe.key in read.keys or not plain_keys) for read in mine.values()):
            overtaken.add(probe.id)
        read_to[probe.id] = {
            number: read.next for number, read in mine.items() if read and read.next >= read.start
        }
    ids = frozenset(one for _, one in found)
    return Searched(
        found=ids,
        complete=frozenset(complete) - ids - untraceable,
        untraceable=(untraceable | frozenset(overtaken)) - ids,
        read_to=read_to,
    )
