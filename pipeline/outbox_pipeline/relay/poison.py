"""Determine which rows cannot be published, and why. Pure.

Kafka refuses a batch for one of three reasons. A *row* is too large or broken: it becomes a dead letter. A
*topic* is missing or forbidden: its rows wait while others are published. Any other cause is temporary: the
same batch is sent again.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from confluent_kafka import KafkaError

from outbox_connectors import record
from outbox_connectors.record import Record, Row

_AGGREGATE_TYPE: Final = re.compile(record.AGGREGATE_TYPE_PATTERN)
_NEEDED: Final = ("aggregate_type", "aggregate_id", "event_type", "event_version", "occurred_at")

# An upper bound for the bytes that a record batch of one record adds to key, value and headers: 61 for the
# batch, 21 for the record, and the lengths of each header.
_FRAME_BYTES: Final = 96
_FRAME_BYTES_PER_HEADER: Final = 6

ROW_AT_FAULT: Final = frozenset(
    {
        KafkaError.MSG_SIZE_TOO_LARGE,
        KafkaError.RECORD_LIST_TOO_LARGE,
        KafkaError.INVALID_RECORD,
        KafkaError.INVALID_MSG,
        KafkaError.INVALID_MSG_SIZE,
        KafkaError.INVALID_TIMESTAMP,
        KafkaError.TOPIC_EXCEPTION,
        KafkaError.POLICY_VIOLATION,
    }
)
TOPIC_AT_FAULT: Final = frozenset(
    {
        KafkaError.TOPIC_AUTHORIZATION_FAILED,
        KafkaError.UNKNOWN_TOPIC_OR_PART,
        KafkaError._UNKNOWN_TOPIC,
    }
)


class OnPoison(StrEnum):
    """What happens to the aggregate of a row that can never be published."""

    SKIP = "skip"  # later events of the aggregate are published without it
    BLOCK_AGGREGATE = "block_aggregate"  # they wait until the dead letter is requeued or discarded
    STOP = "stop"  # the relay ends, and the row stays in the outbox


class Fault(StrEnum):
    """What caused the refusal of a batch."""

    ROW = "row"
    TOPIC = "topic"
    OTHER = "other"


def fault_of(code: int) -> Fault:
    """Derive the cause of a refusal from Kafka's error code."""
    if code in ROW_AT_FAULT:
        return Fault.ROW
    return Fault.TOPIC if code in TOPIC_AT_FAULT else Fault.OTHER


def why_undeliverable(row: Row) -> str:
    """Return why a row can never become a record; empty if it can.

    The table's constraints prevent such rows, unless they were disabled.
    """
    for name in _NEEDED:
        if getattr(row, name) is None:
            return f"{name} is NULL"
    if not row.aggregate_id:
        return "aggregate_id is empty"
    return why_no_topic(row)


def why_no_topic(row: Row) -> str:
    """Return why a row's aggregate type cannot name a topic; empty if it can."""
    aggregate_type = row.aggregate_type or ""
    if aggregate_type in (".", "..") or not _AGGREGATE_TYPE.fullmatch(aggregate_type):
        return f"aggregate_type {aggregate_type[:60]!r} cannot be part of a topic name"
    return ""


def size_of(made: Record) -> int:
    """Return an upper bound for the bytes of a produce request that contains only this record."""
    headers = sum(len(name) + len(value or b"") + _FRAME_BYTES_PER_HEADER for name, value in made.headers)
    return len(made.key or b"") + len(made.value or b"") + headers + _FRAME_BYTES


@dataclass(frozen=True, slots=True)
class Search:
    """A binary search for the row that makes Kafka refuse a batch.

    If one record is refused, the whole request fails, and Kafka's answer does not name the row. So the batch
    is sent in halves, in order, until one row is left.
    """

    suspects: int = 0  # one of this many next rows was refused; 0: no search is running

    def limit(self, usual: int) -> int:
        """Return how many rows to send next; `usual` if no search is running."""
        return max(1, self.suspects // 2) if self.suspects else usual

    def sent(self, count: int) -> Search:
        """Continue the search after Kafka has accepted `count` rows."""
        return Search(max(0, self.suspects - count))

    def refused(self, count: int) -> Search:
        """Continue the search after a batch of `count` rows was refused. If `count` is 1, the search ends."""
        return Search(count if count > 1 else 0)
