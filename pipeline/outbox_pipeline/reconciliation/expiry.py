"""What is known of one partition, and whether retention can have removed the record of a row. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, NamedTuple

from outbox_connectors.record import partition_of
from outbox_pipeline.reconciliation.position_set import PositionSet

# By how much a writer's clock may be ahead before a row that was found once is called missing.
TOLERANCE_SECONDS: Final = 1.0
# Transactions overlap, so a row may be committed this long before a row with a lower position.
OVERLAP_MILLISECONDS: Final = 1000
LATEST_TIME: Final = 2.0**37  # epoch seconds, in the year 6325
_partition_of = lru_cache(maxsize=65_536)(partition_of)


class RowKeyAndTime(NamedTuple):
    """A row's number, with what tells in which partition its record would be and how old."""

    number: int
    key: str | None  # None: it does not tell the partition
    occurred_at: float | None  # epoch seconds


@dataclass(frozen=True, slots=True)
class RecordDigest:
    """Identifies a record. If its offset holds another one later, the log was truncated."""

    offset: int
    checksum: int


@dataclass(slots=True)
class PartitionProgress:
    """How far a partition has been read, and which rows can have lost their records before that."""

    start: int = 0  # the first offset that Kafka had at the last look
    offset: int = 0  # the next to read
    last_record: RecordDigest | None = None
    # A row's record may have expired unread if the row is within both of these limits.
    expired_position: int = 0  # 0: no record was lost unread
    expired_before: float = 0.0  # epoch seconds
    without_ids: bool = False  # it begins with the records of a former poller
    awaits_record: bool = False  # the next records that are read tell these limits better

    def skip_expired(self, end: int, position: int, retained_since: float) -> None:
        """Move past the records that Kafka has removed, which were those of rows up to `position`.

        `end` is where the partition ended at the round's mark, so `start` may lie beyond it. Retention by
        time has removed nothing from after `retained_since`.
        """
        self.offset = min(self.start, end)
        self.expired_position = position
        self.expired_before = max(self.expired_before, retained_since)
        self.awaits_record = self.start != end

    def note_oldest_record(self, timestamp: int) -> None:
        """Take the timestamp, in milliseconds, of the oldest record that is left."""
        self.expired_before = min(max(0, timestamp + 1) / 1000, LATEST_TIME)  # it was rounded down
        self.awaits_record = False

    def note_oldest_rows(self, rows: Sequence[tuple[int, int]]) -> None:
        """Lower `expired_position`, given rows whose records are younger than all that have expired here.

        Each row is its record's timestamp, in epoch milliseconds, and its position. The records may be from
        any partition of the topic.
        """
        if rows:
            limit = min(rows)[0] + OVERLAP_MILLISECONDS
            last = max(position for timestamp, position in rows if timestamp <= limit)
            self.expired_position = min(self.expired_position, last)
            self.awaits_record = False


def _of_key(partitions: Sequence[PartitionProgress], key: str | None) -> Sequence[PartitionProgress]:
    """Return the partition to which a key is sent, or all of them if the key does not tell."""
    if key is None or len(partitions) < 2:
        return partitions
    return (partitions[_partition_of(key.encode(), len(partitions))],)


def possibly_expired(partitions: Sequence[PartitionProgress], rows: Iterable[RowKeyAndTime]) -> PositionSet:
    """Return the rows that are older than what their own partition had lost when it was read."""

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
    """Return the rows whose own partition has lost all its records. It must have been read to its end."""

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
    """Return the rows whose records would be gone if they had been delivered when they were written.

    Beyond the retention, the loss of any partition counts: partitions may have been added since, which
    moves keys. Within it, only a topic that is limited `by_size` loses records by itself.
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
