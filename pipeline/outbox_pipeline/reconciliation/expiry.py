"""Track how far each partition was read, and decide whether a row's record may have expired. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, NamedTuple

from outbox_connectors.record import partition_of
from outbox_pipeline.reconciliation.position_set import PositionSet

# How far a writer's clock may be ahead before a previously found row is reported as missing.
TOLERANCE_SECONDS: Final = 1.0
# Transactions overlap, so a row may be committed this long before a row with a lower position.
OVERLAP_MILLISECONDS: Final = 1000
LATEST_TIME: Final = 2.0**37  # epoch seconds, in the year 6325
_partition_of = lru_cache(maxsize=65_536)(partition_of)


class RowKeyAndTime(NamedTuple):
    """A row's number, key and time, which determine the partition and the age of its record."""

    number: int
    key: str | None  # None if the key does not determine the partition
    occurred_at: float | None  # epoch seconds


@dataclass(frozen=True, slots=True)
class RecordDigest:
    """A record's offset and checksum. A different record at that offset means that the log was truncated."""

    offset: int
    checksum: int


@dataclass(slots=True)
class PartitionProgress:
    """The read position in a partition, and which rows' records may have expired before being read."""

    start: int = 0  # the first offset that Kafka had at the last look
    offset: int = 0  # the next to read
    last_record: RecordDigest | None = None
    # A row's record may have expired unread if the row is within both of these limits.
    expired_position: int = 0  # 0: no record was lost unread
    expired_before: float = 0.0  # epoch seconds
    without_ids: bool = False  # it begins with the records of a former poller
    awaits_record: bool = False  # the next records that are read can narrow these limits

    def skip_expired(self, end: int, position: int, retained_since: float) -> None:
        """Skip the records that Kafka has removed. They belonged to rows up to `position`.

        `end` is the partition's end offset when the round's mark was taken, and may be lower than `start`.
        `retained_since` is the start of the topic's retention period.
        """
        self.offset = min(self.start, end)
        self.expired_position = position
        self.expired_before = max(self.expired_before, retained_since)
        self.awaits_record = self.start != end

    def note_oldest_record(self, timestamp: int) -> None:
        """Set `expired_before` from the timestamp, in milliseconds, of the oldest remaining record."""
        self.expired_before = min(max(0, timestamp + 1) / 1000, LATEST_TIME)  # it was rounded down
        self.awaits_record = False

    def note_oldest_rows(self, rows: Sequence[tuple[int, int]]) -> None:
        """Lower `expired_position`, given rows whose records are newer than the expired records.

        Each row is given as (record timestamp in epoch milliseconds, position). The records may be from any
        partition of the topic.
        """
        if rows:
            limit = min(rows)[0] + OVERLAP_MILLISECONDS
            last = max(position for timestamp, position in rows if timestamp <= limit)
            self.expired_position = min(self.expired_position, last)
            self.awaits_record = False


def _of_key(partitions: Sequence[PartitionProgress], key: str | None) -> Sequence[PartitionProgress]:
    """Return the partition to which a key is sent, or all partitions if `key` is None."""
    if key is None or len(partitions) < 2:
        return partitions
    return (partitions[_partition_of(key.encode(), len(partitions))],)


def possibly_expired(partitions: Sequence[PartitionProgress], rows: Iterable[RowKeyAndTime]) -> PositionSet:
    """Return the rows whose records may have expired before they could be read."""

    def may_be_gone(row: RowKeyAndTime) -> bool:
        for partition in _of_key(partitions, row.key):
            is_old_enough = row.occurred_at is None or row.occurred_at < partition.expired_before
            if row.number <= partition.expired_position and is_old_enough:
                return True
        return False

    return PositionSet.of(row.number for row in rows if may_be_gone(row))


def in_emptied_partition(
    partitions: Sequence[PartitionProgress], rows: Iterable[RowKeyAndTime]
) -> PositionSet:
    """Return the rows whose partition has been emptied. The partitions must have been read to the end."""

    def is_emptied(key: str | None) -> bool:
        return any(0 < partition.start == partition.offset for partition in _of_key(partitions, key))

    return PositionSet.of(row.number for row in rows if is_emptied(row.key))


def expired_by_now(
    partitions: Sequence[PartitionProgress],
    rows: Iterable[RowKeyAndTime],
    retained_since: float,
    *,
    by_size: bool,
) -> PositionSet:
    """Return the rows whose records would have expired by now, assuming that they were delivered immediately.

    If a row is older than the retention period, all partitions are considered, because its key may have moved
    when partitions were added. A newer record can expire only if the topic has a size limit (`by_size`).
    """
    latest = max((partition.expired_before for partition in partitions), default=0.0)
    anywhere = min(latest, retained_since)

    def is_gone(row: RowKeyAndTime) -> bool:
        own = [partition for partition in _of_key(partitions, row.key) if partition.expired_position]
        if row.occurred_at is None:
            return bool(own)

        limit = max([anywhere, *(partition.expired_before for partition in own if by_size)])
        return bool(latest) and row.occurred_at < limit + TOLERANCE_SECONDS

    return PositionSet.of(row.number for row in rows if is_gone(row))
