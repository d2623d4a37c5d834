"""Count a consumer group's unread records by reading forward from its committed offsets.

The end offset minus the committed offset is only an upper bound. Transaction markers and aborted records have
offsets too, and a consumer that commits after each record never gets past the last marker (librdkafka#3917).
"""

from __future__ import annotations

import re
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from confluent_kafka import Consumer, KafkaError, Message, TopicPartition

from outbox_connectors.definition import Kafka
from outbox_connectors.shared.kafka.connection_watch import ConnectionWatch
from outbox_connectors.shared.kafka.record_headers import header_value, read_headers
from outbox_pipeline.servers.answers import note_answer
from outbox_pipeline.servers.kafka import TO_THE_END, open_groupless_consumer
from outbox_pipeline.servers.kafka.offset_reader import Partition

COUNTED: Final = 100  # records read per partition; each further offset is assumed to be a record
READ_SECONDS: Final = 1.0  # per group; the next call continues where this one stopped
_POLL_SECONDS: Final = 0.05
_EVENT_ID: Final = re.compile(rb"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9]{1,18}")
_SMALL: Final = {"max.partition.fetch.bytes": 65536, "queued.max.messages.kbytes": 1024}


@dataclass(frozen=True, slots=True)
class Unread:
    """The records in one partition that are beyond a consumer group's committed offset."""

    offset: int  # of the first unread record, or of the next record to arrive if there is none
    records: int
    written_at: float | None = None  # the timestamp of the first one, in epoch seconds
    event_id: str | None = None  # the header `id` of the first one, if that is a UUID or a number


@dataclass(frozen=True, slots=True)
class _Reading:
    start: int
    position: int
    found: Unread
    at_end: bool = False  # the end of the committed records was reached

    def after(self, message: Message) -> _Reading:
        """Return a copy updated with `message`, which is a record or an end-of-partition event."""
        offset, so_far = message.offset() or 0, self.found
        if message.error() is not None:
            return _Reading(self.start, offset, so_far if so_far.records else Unread(offset, 0), at_end=True)

        first = so_far if so_far.records else _beginning_with(message)
        return _Reading(self.start, offset + 1, replace(first, records=so_far.records + 1))

    def unread(self, end: int) -> Unread:
        """Return the unread records found so far, counting each remaining offset up to `end` as a record."""
        rest = 0 if self.at_end else max(0, end - self.position)
        return replace(self.found, records=self.found.records + rest)


def _beginning_with(message: Message) -> Unread:
    timestamp_type, milliseconds = message.timestamp()
    header = header_value(read_headers(message) or [], "id", 0) or b""
    return Unread(
        offset=message.offset() or 0,
        records=0,
        written_at=milliseconds / 1000 if timestamp_type else None,
        event_id=header.decode() if _EVENT_ID.fullmatch(header) else None,
    )


class UnreadRecords:
    """Counts unread records with `read_committed` isolation. Joins no group. Not thread-safe.

    Results are cached between calls, so that records are not read twice. The client connects when there is
    something to read, and disconnects when it is garbage-collected.
    """

    def __init__(self, kafka: Kafka, client_group: str) -> None:
        self._kafka, self._client_group = kafka, client_group
        self._consumer: Consumer | None = None
        self._connection_watch = ConnectionWatch()
        self._readings: dict[str, dict[Partition, _Reading]] = {}

    def count_unread(self, group: str, ranges: Mapping[Partition, range]) -> dict[Partition, Unread]:
        """Count the group's unread records. Each range runs from the group's next offset to the end offset.

        Reads Kafka for up to READ_SECONDS, continuing where the last call for this group stopped. Any offset
        that has not been read yet is assumed to hold a record. Reading stops after the first COUNTED records.
        If the group's offset has changed but still lags by more than COUNTED offsets, only the first record
        is read, for its timestamp. An unreadable partition is skipped.
        """
        previous_readings, readings, to_read = self._readings.get(group, {}), {}, {}
        for partition, offsets in ranges.items():
            reading = previous_readings.get(partition)
            # Discard the last reading if the group's offset has changed or the partition has shrunk.
            moved = reading is not None and (
                reading.start != offsets.start or reading.position > offsets.stop
            )
            if reading is None or moved:
                reading = _Reading(offsets.start, offsets.start, Unread(offsets.start, 0))

            has_more = reading.position < offsets.stop
            readings[partition] = replace(reading, at_end=False) if has_more else reading
            if has_more and reading.found.records < COUNTED:
                to_read[partition] = 1 if moved and len(offsets) > COUNTED else COUNTED

        if to_read:
            self._read(readings, to_read)
        self._readings[group] = readings
        return {partition: reading.unread(ranges[partition].stop) for partition, reading in readings.items()}

    def _read(self, readings: dict[Partition, _Reading], wanted: dict[Partition, int]) -> None:
        """Continue reading the `wanted` partitions for up to READ_SECONDS, and update `readings`.

        A partition is removed from `wanted` at its end, on an error, or once the number of records that
        `wanted` specifies has been found.
        """
        if self._consumer is None or self._connection_watch.is_stuck(self._consumer):
            self._consumer = open_groupless_consumer(
                self._kafka, self._client_group, {**TO_THE_END, **_SMALL}
            )

        consumer = self._consumer
        consumer.incremental_assign(
            [TopicPartition(*partition, readings[partition].position) for partition in wanted]
        )
        deadline = time.monotonic() + READ_SECONDS
        try:
            while wanted and time.monotonic() < deadline:
                message = consumer.poll(_POLL_SECONDS)
                if message is None:
                    continue

                note_answer()
                self._connection_watch.reset()
                partition = (message.topic() or "", message.partition() or 0)
                if partition not in wanted:
                    continue

                error = message.error()
                if error is None or error.code() == KafkaError._PARTITION_EOF:
                    readings[partition] = readings[partition].after(message)
                if error is not None or readings[partition].found.records >= wanted[partition]:
                    del wanted[partition]
                    consumer.incremental_unassign([TopicPartition(*partition)])
        finally:
            consumer.incremental_unassign([TopicPartition(*partition) for partition in wanted])
