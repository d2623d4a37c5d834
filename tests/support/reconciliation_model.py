"""A model of an outbox, its WAL, a connector and a topic, on which the real rounds of the reconciliation run.

The model is also the ledger: it knows of every event whether a fault has harmed it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from types import SimpleNamespace
from typing import Any, Final

from outbox_connectors.definition_file.loading import loads
from outbox_connectors.record import partition_of
from outbox_pipeline.reconciliation.expiry import RecordDigest, RowKeyAndTime
from outbox_pipeline.reconciliation.pairing import Matches
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.records import (
    Batches,
    RecordForm,
    RecordIds,
    Retention,
    TopicOffsets,
    Topics,
)
from outbox_pipeline.reconciliation.rows import OldRows, RowGroup, Rows, ServerState
from outbox_pipeline.servers.kafka.offset_reader import Partition
from outbox_pipeline.servers.postgres.delete_trigger import DeleteTrigger

DEFINITION: Final = loads(
    """
    pipeline: shop
    postgres: {connector: {host: db, database: shop, user: cdc, password: '${env:CDC}'}}
    kafka: {client: {bootstrap.servers: kafka}}
    """,
    source="outbox.yaml",
    environ={},
)
TOPIC: Final = "orders"
PARTITIONS: Final = 2
RETENTION: Final = 1_000_000.0
ORIGINAL_TRIGGER: Final = DeleteTrigger(
    enabled=True, unaltered=True, created_with_table=True, version="0", table_version="0"
)


@dataclass(eq=False, slots=True)
class Event:
    position: int
    id: bytes
    key: str
    occurred_at: float
    sent: bool = False  # the connector has passed it
    reached_kafka: bool = False
    harmed: bool = False  # it was skipped, or its record was lost otherwise than by retention
    written_off: bool = False
    deleted: bool = False  # by the application

    @property
    def partition(self) -> int:
        return partition_of(self.key.encode(), PARTITIONS)


@dataclass(slots=True)
class Log:
    """One partition. The index of a record, which is an event and its timestamp, is its offset."""

    start: int = 0
    records: list[tuple[Event, float]] = field(default_factory=list)


@dataclass(slots=True)
class Servers:
    """Each transaction writes one row. The index of a commit in `wal` is its LSN."""

    now: float = 2 * RETENTION
    sequence: int = 0
    inserted: int = 0  # PostgreSQL's statistics
    partitioned: bool = False  # then they count nothing
    files: int = 1  # of the table and its sequence
    open: list[Event] = field(default_factory=list)
    hidden: list[Event] = field(default_factory=list)  # committed in the WAL, and not visible yet
    rows: dict[int, Event] = field(default_factory=dict)
    wal: list[Event] = field(default_factory=list)
    confirmed: int = 0
    by_size: bool = False  # whether retention.bytes is set
    topic_id: int = 1
    trigger: DeleteTrigger = ORIGINAL_TRIGGER
    logs: list[Log] = field(default_factory=lambda: [Log() for _ in range(PARTITIONS)])

    def publish(self, event: Event) -> None:
        self.logs[event.partition].records.append((event, self.now))
        event.reached_kafka = True

    def has_record(self, event: Event) -> bool:
        log = self.logs[event.partition]
        return any(of is event for of, _ in log.records[log.start :])


class ModelRows(Rows):
    """The queries of the reconciliation, answered from the model."""

    def __init__(self, servers: Servers, before: float = inf) -> None:
        self.servers, self._before = servers, before
        self.refresh()

    def only(self, old: OldRows) -> Rows:
        return ModelRows(self.servers, old.before.timestamp())

    def refresh(self) -> None:
        servers, name = self.servers, DEFINITION.postgres.slot
        slot: Any = SimpleNamespace(name=name, database="shop", lost=False, confirmed_lsn=servers.confirmed)
        self.state = ServerState(
            at=servers.now,
            server="one",
            role="owner",
            database="shop",
            standby=False,
            slots={name: slot},
            changed_by=None,
            present=[""],
            readable=[""],
            writable=[],
            leaves=[1],
            ids_indexed=True,
            inserted=0 if servers.partitioned else servers.inserted,
            trigger=servers.trigger,
            sequence="positions",
            cached_sequence=None,
            always=True,
            last=servers.sequence,
            numbering=[1, servers.files, servers.files],
        )

    @property
    def has_times(self) -> bool:
        return True

    @property
    def compares_keys(self) -> bool:
        return True

    def is_relayed(self) -> bool:
        return False

    def read_last_position(self) -> int:
        return self.servers.sequence

    def read_writers(self) -> list[str]:
        return [f"{event.occurred_at}" for event in (*self.servers.open, *self.servers.hidden)]

    def read_log_end(self) -> int:
        return len(self.servers.wal)

    def read_first_after(self, number: int) -> int | None:
        return min((position for position in self.servers.rows if position > number), default=None)

    def read_fingerprint(self, number: int) -> str | None:
        row = self.servers.rows.get(number)
        return None if row is None else f"{row.id!r} {row.occurred_at}"

    def read_first_ids(self, numbers: PositionSet) -> tuple[str, ...]:
        return ()

    def read_groups(
        self,
        first: int,
        last: int,
        *,
        only: PositionSet | None = None,
        before: float | None = None,
        as_of: float = 0.0,
    ) -> Iterator[RowGroup]:
        rows = [
            row
            for position, row in self.servers.rows.items()
            if first <= position <= last
            and (only is None or position in only)
            and row.occurred_at < min(self._before, inf if before is None else before)
        ]
        if rows:
            numbers = PositionSet.of(row.position for row in rows)
            yield RowGroup(TOPIC, 0, False, numbers, len(rows), min(row.occurred_at for row in rows))

    def read_in_outbox(self, numbers: PositionSet) -> PositionSet:
        return self.read_existing(numbers)

    def read_keys_and_times(self, numbers: PositionSet, *, keyed: bool) -> Iterator[RowKeyAndTime]:
        rows = (row for position, row in self.servers.rows.items() if position in numbers)
        return (RowKeyAndTime(row.position, row.key, row.occurred_at) for row in rows)

    def read_written_off(self, numbers: PositionSet) -> dict[str, PositionSet]:
        given_up = PositionSet.of(position for position, row in self.servers.rows.items() if row.written_off)
        return {"not needed": given_up & numbers}

    def match(
        self,
        topic: str,
        ids: Sequence[bytes],
        keys: Sequence[bytes],
        digests: Sequence[bytes],
        span: tuple[int, int],
        former_template: str = "",
    ) -> Matches:
        matches = Matches([], [], [])
        rows = {
            (row.id, row.key.encode()): row
            for row in self.servers.rows.values()
            if row.occurred_at < self._before
        }
        for index, identity in enumerate(zip(ids, keys, strict=True)):
            if (row := rows.get(identity)) and span[0] <= row.position <= span[1]:
                matches.numbers.append(row.position)
                matches.record_indexes.append(index)
                matches.occurred.append(row.occurred_at)
        return matches


class ModelTopics(Topics):
    """The requests to Kafka. A reading with a deadline gets `records` records of each partition."""

    def __init__(self, servers: Servers, records: int = 0) -> None:
        self._servers, self._records = servers, records

    def describe(self, names: Collection[str]) -> dict[str, TopicOffsets]:
        logs = self._servers.logs
        starts, ends = [log.start for log in logs], [len(log.records) for log in logs]
        return dict.fromkeys(names, TopicOffsets(str(self._servers.topic_id), starts, ends))

    def read_offsets_at(self, partitions: Collection[Partition], seconds: float) -> dict[Partition, int]:
        offsets: dict[Partition, int] = {}
        for at in partitions:
            log = self._servers.logs[at[1]]
            for offset in range(log.start, len(log.records)):
                if log.records[offset][1] >= seconds:
                    offsets.setdefault(at, offset)
        return offsets

    def read_retention(self, name: str, *, required: bool = False) -> Retention:
        return Retention(RETENTION, may_compact=False, by_size=self._servers.by_size)

    def read(
        self, ranges: Mapping[Partition, range], form: RecordForm, deadline: float, *, messages: bool
    ) -> Generator[Batches, None, None]:
        for at, offsets in ranges.items():
            log = self._servers.logs[at[1]]
            assert offsets.start >= log.start
            for offset in offsets if deadline == inf else offsets[: self._records]:
                event, written = log.records[offset]
                batches: Batches = defaultdict(RecordIds)
                batch, timestamp = batches[at], int(written * 1000)
                batch.ids, batch.keys, batch.times = [event.id], [event.key.encode()], [timestamp]
                batch.first_time, batch.next_offset = timestamp, offset + 1
                batch.last_record = RecordDigest(offset, timestamp)
                yield batches
