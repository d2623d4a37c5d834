"""Search chosen partitions for a few records, starting at a timestamp and stopping at a deadline."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import closing, contextmanager
from datetime import datetime
from typing import Final

from confluent_kafka import OFFSET_BEGINNING, OFFSET_END, Consumer, KafkaError, Message, TopicPartition

from outbox_connectors.definition import Kafka
from outbox_connectors.shared.clients.kafka_refusals import missing_acl
from outbox_pipeline.servers.kafka import new_client
from outbox_pipeline.servers.offset_reader import OffsetReader, Partition
from outbox_pipeline.servers.unread_records import reader_settings

GROUP: Final = "outboxctl-trace"  # never joined
_BATCH: Final = 1000
_POLL_SECONDS: Final = 0.05


class RecordSearch:
    """Reads committed records until `deadline`, a time.monotonic() value that the caller may bring forward.

    `complete` is False once a search was cut short. Methods raise Unreachable or AccessDenied.
    """

    def __init__(self, consumer: Consumer, offsets: OffsetReader, seconds: float) -> None:
        self._consumer, self._offsets = consumer, offsets
        self.topics: Mapping[str, list[int]] = offsets.partitions()
        self.deadline = time.monotonic() + seconds
        self.complete = True

    def find(
        self,
        partitions: Collection[Partition],
        since: datetime | None,
        until: datetime | None,
        wanted: Callable[[Message], bool],
    ) -> Iterator[Message]:
        """Yield the wanted records from the first one of `since` to the first one of `until`."""
        starts, ends = self._at(partitions, since, OFFSET_BEGINNING), self._at(partitions, until, OFFSET_END)
        left = {one for one in starts if starts[one] < ends.get(one, 0)}
        self._consumer.assign([TopicPartition(*one, starts[one]) for one in left])
        while left and time.monotonic() < self.deadline:
            for message in self._consumer.consume(_BATCH, _POLL_SECONDS):
                one, error = (message.topic() or "", message.partition() or 0), message.error()
                if error is not None and error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
                    raise missing_acl("READ", f"topic {one[0]}", "Kafka")
                if one not in left or (error is not None and error.code() != KafkaError._PARTITION_EOF):
                    continue
                if error is not None or (message.offset() or 0) >= ends[one]:
                    left.remove(one)
                    self._consumer.incremental_unassign([TopicPartition(*one)])
                elif wanted(message):
                    yield message
        self.complete = self.complete and not left

    def _at(
        self, partitions: Collection[Partition], when: datetime | None, default: int
    ) -> dict[Partition, int]:
        where = default if when is None else max(0, int(when.timestamp() * 1000))
        found = self._offsets.offsets(partitions, where)
        return found | self._offsets.offsets([one for one in found if found[one] < 0], OFFSET_END)


@contextmanager
def record_search(kafka: Kafka, seconds: float) -> Iterator[RecordSearch]:
    """Connect for a search that may read for `seconds`. Raises Unreachable."""
    settings = reader_settings(kafka, GROUP) | {"queued.max.messages.kbytes": 16_384}
    with closing(new_client(Consumer, settings)) as consumer:
        yield RecordSearch(consumer, OffsetReader(kafka, GROUP), seconds)
