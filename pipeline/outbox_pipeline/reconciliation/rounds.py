"""One round of the reconciliation: take a mark, admit rows, read records, judge what is due."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Final

from confluent_kafka import KafkaException

from outbox_connectors.connector.profile import render_for_oldest
from outbox_connectors.connector.wire_form import why_topics_unknown
from outbox_connectors.definition import Definition, Encoding, Kafka
from outbox_connectors.errors import AccessDenied, Unreachable
from outbox_pipeline.reconciliation.checkpoint import (
    EVERYTHING,
    OLDER_RECORD,
    Checkpoint,
    Mark,
    TopicProgress,
    Witness,
)
from outbox_pipeline.reconciliation.pairing import Matches, one_row_each, without_older
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.records import (
    Batches,
    KafkaClients,
    OnRecords,
    RecordForm,
    RecordIds,
    Topics,
)
from outbox_pipeline.reconciliation.rows import Rows, confirmed, own_slots
from outbox_pipeline.reconciliation.standing import UNRESOLVED, Outcome
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.expired_records import CLOCK_SKEW
from outbox_pipeline.servers.kafka import ClientPool, PerCluster
from outbox_pipeline.servers.offset_reader import GONE, Partition
from outbox_pipeline.servers.outbox_shape import HeaderNames, IdKind, OutboxShape

WINDOW: Final = 250_000  # positions for each query
POLL_SECONDS: Final = 0.1
TICK_SECONDS: Final = 1.0
WITNESS_SECONDS: Final = 60.0
# Transactions overlap, so a row may be committed this long before a row with a lower position.
OVERLAP_MILLISECONDS: Final = 1000
ZONE_SECONDS: Final = 14 * 3600.0  # by which a local time can be ahead of UTC
POOLS: Final[PerCluster[ClientPool[KafkaClients]]] = PerCluster(ClientPool)


@dataclass(frozen=True, slots=True)
class Routing:
    """What the definition says about records. `doubt` is why a row's record may be in another topic."""

    form: RecordForm
    doubt: str
    skew: float | None = None  # seconds by which a row may seem newer than its record; None: ids are UUIDs
    declared: tuple[str, ...] = ()  # topics

    @classmethod
    def of(cls, definition: Definition, shape: OutboxShape) -> Routing:
        if not definition.has_kafka:
            return cls(RecordForm(HeaderNames.of({}, shape), Encoding.PLAIN, False), "")
        config = render_for_oldest(definition)
        key = why_topics_unknown(config, definition)
        doubt = key and f"the connector's property {key} may send records to other topics"
        if "{aggregate_type}" in definition.kafka.topic and "aggregate_type" not in shape.columns:
            doubt = "outbox.columns.aggregate_type is not set, so the topic of a row is not known"
        # A serial id comes again after a restore or a restart of its sequence, often with the same key.
        record = definition.record
        verbatim = record.value is Encoding.PLAIN and not (record.expand_json or record.envelope or doubt)
        payloads = shape.id_kind is IdKind.NUMBER and verbatim and "payload" in shape.columns
        converted = "key.converter" in definition.connect.config and definition.ownership.our_connector
        keys = Encoding.OTHER if converted else record.key
        zoned = shape.type_of("occurred_at") == "timestamp with time zone"
        skew = CLOCK_SKEW.total_seconds() + (0 if zoned else ZONE_SECONDS)
        if record.timestamp not in ("", shape.columns.get("occurred_at")):
            skew = inf  # the records have the time of another column
        form = RecordForm(HeaderNames.of(config, shape), keys, payloads)
        declared = tuple(spec.name for spec in definition.kafka.aggregates.values())
        return cls(form, doubt, None if shape.id_kind is IdKind.UUID else skew, declared)


def lender(definition: Definition) -> Callable[[], AbstractContextManager[Topics]]:
    """Return a function that lends Kafka clients, or no topics for a pipeline without Kafka.

    Idle clients are kept as long as the function. A failed request raises Unreachable.
    """
    if not definition.has_kafka:
        return lambda: nullcontext(Topics())
    return partial(_borrowed, POOLS.of(definition.kafka), definition.kafka)


@contextmanager
def _borrowed(pool: ClientPool[KafkaClients], settings: Kafka) -> Iterator[KafkaClients]:
    with pool.borrowed(partial(KafkaClients, settings)) as kafka:
        try:
            yield kafka
        except KafkaException as error:
            raise Unreachable(error.args[0].str(), where=kafka.servers, remedy="run it again") from error


def pauses(deadline: float, tick: Callable[[], object] | None, wanted: Callable[[], bool]) -> Iterator[None]:
    """Yield at once, and then after each short pause until `deadline`. Ticks once a second if `wanted`."""
    ticked = -TICK_SECONDS
    yield
    while (now := time.monotonic()) < deadline:
        if tick and now >= ticked + TICK_SECONDS and wanted():
            tick()
            ticked = now
        time.sleep(POLL_SECONDS)
        yield


def _ahead(reading: Iterator[Batches]) -> Generator[Batches, None, None]:
    """Read the next records in a thread, while PostgreSQL looks for the rows of the last ones."""
    with ThreadPoolExecutor(1) as thread:
        following = thread.submit(next, reading, None)
        while (batches := following.result()) is not None:
            following = thread.submit(next, reading, None)
            yield batches


@dataclass(slots=True)
class Round:
    """The steps of one round. Each leaves `checkpoint` true if it fails or runs out of time."""

    definition: Definition
    routing: Routing
    checkpoint: Checkpoint
    rows: Rows
    kafka: Topics
    deadline: float
    on_batch: OnRecords | None = None  # if set, every record is read
    keeps_messages: bool = False
    earlier: Checkpoint | None = None  # of the same rows; it may have read what retention has removed since
    _found: dict[str, int] = field(default_factory=dict)  # the lowest row found in each topic

    def vouched(self, lock_holder: int | None) -> list[int]:
        """Return `Mark.confirmed`. A command that changes the pipeline moves slots before it publishes."""
        state = self.rows.state
        if self.checkpoint.relayed or state.changed_by not in (None, lock_holder):
            return []
        return confirmed(own_slots(state, self.definition), self.definition.postgres.shards)

    def ends(self) -> dict[str, list[int]]:
        """Read the topics' end offsets, and withdraw the proof for a topic that has lost records."""
        checkpoint = self.checkpoint
        for name in self.routing.declared:
            checkpoint.topics.setdefault(name, TopicProgress())
        described = self._describe()
        for name, (topic_id, ends) in described.items():
            if checkpoint.has_lost_records(name, topic_id, ends):
                groups = self.rows.groups(-EVERYTHING, checkpoint.position)
                rows = PositionSet.union(group.numbers for group in groups if group.topic == name)
                checkpoint.void(name, topic_id, rows - checkpoint.in_flight, self.rows.state.at)
            checkpoint.track(name, topic_id, len(ends))
        return {name: ends for name, (_, ends) in described.items()}

    def _describe(self) -> dict[str, tuple[str, list[int]]]:
        deadline = time.monotonic() + time_limits.KAFKA_OFFSETS
        while True:
            try:
                return self.kafka.describe(self.checkpoint.topics)
            except KafkaException as error:  # a topic is being created or deleted
                if error.args[0].code() not in GONE or time.monotonic() > deadline:
                    raise
            time.sleep(POLL_SECONDS)

    def admit(self, target: Mark) -> bool:
        """Add the rows up to the target as in flight. Returns False if time ran out before."""
        checkpoint = self.checkpoint
        if holes := checkpoint.holes:
            filled = self.rows.by_topic(holes.first, holes.last, holes)
            if filled:
                lsn, first = self.rows.log_end(), min(rows.first for rows in filled.values())
                checkpoint.stamp(filled, first, self.rows.transactions()[1])
                checkpoint.admit_late(filled, lsn)
        while checkpoint.position < target.position:
            last = min(checkpoint.position + WINDOW, target.position)
            found = self.rows.by_topic(checkpoint.position + 1, last)
            if not found and last < target.position:
                last = min((self.rows.first_after(last) or EVERYTHING) - 1, target.position)
            after, xid = checkpoint.position, self.rows.transactions()[1]
            checkpoint.admit(found, last)
            checkpoint.stamp(found, after + 1, xid)
            if not self.rows.state.always:
                checkpoint.keep_holes(after, found)
            at = self.rows.state.at
            if found and (checkpoint.witness is None or at > checkpoint.witness.at + WITNESS_SECONDS):
                newest = max(rows.last for rows in found.values())
                checkpoint.witness = Witness(newest, self.rows.fingerprint(newest), at)
            if time.monotonic() > self.deadline:
                break
        return checkpoint.position >= target.position

    def read(self, target: Mark) -> None:
        """Read the records up to the target's ends. All rows up to its position must have been admitted."""
        checkpoint = self.checkpoint
        ranges = {
            (name, number): range(checkpoint.topics[name].offsets[number], end)
            for name, ends in target.ends.items()
            for number, end in enumerate(ends)
            if checkpoint.topics[name].offsets[number] < end
        }
        if ranges and self._needs_records():
            trimmed = self._skip_trimmed(ranges, target)
            unread = {at: offsets for at, offsets in ranges.items() if offsets}
            reading = self.kafka.read(unread, self.routing.form, self.deadline, messages=self.keeps_messages)
            with closing(reading), closing(_ahead(reading) if self.on_batch else reading) as ahead:
                for batches in ahead:
                    self._match(batches, trimmed)
                    if not self._needs_records():
                        break
        if not self._needs_records():  # the remaining records belong to no row that is looked for
            for at, offsets in ranges.items():
                checkpoint.advance(*at, offsets.stop)

    def _needs_records(self) -> bool:
        # Without a history, a row's removal by the relay is all the evidence that there is.
        unarchived = self.checkpoint.relayed and "history" not in self.rows.state.present
        return bool(self.on_batch) or (bool(self.checkpoint.sought) and not unarchived)

    def _skip_trimmed(self, ranges: dict[Partition, range], target: Mark) -> set[Partition]:
        """Move past the records that retention has removed. Returns the partitions to be narrowed."""
        trimmed = set()
        for (name, number), start in self.kafka.starts(ranges).items():
            if start > ranges[name, number].start:
                stop = ranges[name, number].stop
                topic = self.checkpoint.topics[name]
                known = (self.earlier or Checkpoint()).last_row_before(name, topic.id, number, start)
                topic.trimmed[number] = target.position if known is None else known
                self.checkpoint.advance(name, number, min(start, stop))
                ranges[name, number] = range(start, stop)
                if known is None:
                    trimmed.add((name, number))
        return trimmed

    def _match(self, batches: Batches, trimmed: set[Partition]) -> None:
        by_topic: defaultdict[str, RecordIds] = defaultdict(RecordIds)
        for at, batch in batches.items():
            if (
                batch.begins_without_id and not self.definition.ownership.our_table
            ):  # a poller's, which cannot be compared
                self.checkpoint.topics[at[0]].trimmed[at[1]] = self.checkpoint.position
                trimmed.add(at)
            if at in trimmed and batch.ids:
                self._narrow_trimmed(at, batch)
                trimmed.discard(at)
            whole = by_topic[at[0]]
            whole.ids += batch.ids
            whole.keys += batch.keys
            whole.digests += batch.digests
            whole.times += batch.times
            whole.messages += batch.messages
        for name, batch in by_topic.items():
            sought = self.checkpoint.sought
            if not batch.ids or not (sought or self.on_batch):
                continue
            span = (-EVERYTHING, EVERYTHING) if self.on_batch else (sought.first, sought.last)
            matches, doubted = self._rows_of(name, batch, len(batch.ids), span)
            matches, at_time = one_row_each(matches, batch.times, sought), self.rows.state.at
            doubted &= self.checkpoint.in_flight
            self.checkpoint.record(Outcome.UNKNOWN, name, OLDER_RECORD, doubted, at_time)
            if found := self.checkpoint.find(PositionSet.of(matches.numbers)):
                self._found[name] = min(found.first, self._found.get(name, EVERYTHING))
                self.checkpoint.show_routed(name, self.routing.doubt, at_time)
            if self.on_batch:
                self.on_batch(batch, matches.places)
        for at, batch in batches.items():
            self.checkpoint.advance(*at, batch.next_offset)

    def _rows_of(
        self, name: str, batch: RecordIds, count: int, span: tuple[int, int]
    ) -> tuple[Matches, PositionSet]:
        """Return the rows of the first `count` records, and the rows that a record is too old for."""
        keyed = self.rows.compares_keys and self.routing.form.key is not Encoding.OTHER
        matches = self.rows.match(
            name, batch.ids[:count], batch.keys[:count] if keyed else [], batch.digests[:count], span
        )
        if self.routing.skew is None:
            return matches, PositionSet()
        return without_older(matches, batch.times, self.routing.skew, self.checkpoint.restarted_at)

    def _narrow_trimmed(self, at: Partition, batch: RecordIds) -> None:
        """Rows that were written after those of the oldest remaining records cannot have expired.

        That is wrong if those records are replays, so it does not overrule an earlier comparison.
        """
        count = sum(one <= batch.times[0] + OVERLAP_MILLISECONDS for one in batch.times)
        numbers = self._rows_of(at[0], batch, count, (-EVERYTHING, self.checkpoint.position))[0].numbers
        if numbers and self.rows.state.sequence:
            trimmed = self.checkpoint.topics[at[0]].trimmed
            trimmed[at[1]] = min(trimmed[at[1]], max(*numbers, self.checkpoint.withdrawn))

    def judge(self, target: Mark) -> None:
        checkpoint, at = self.checkpoint, self.rows.state.at
        if checkpoint.sought:
            checkpoint.forget(self.rows.dead_letters() & checkpoint.sought)  # they are reported as such
        for group in [one for one in checkpoint.groups if one.outcome is Outcome.MISSING and one.positions]:
            if group.topic in self._found:
                self._without_compacted(
                    group.topic, group.positions, self._found[group.topic], first_time=False
                )
        passed = max(map(checkpoint.passed, target.confirmed), default=-EVERYTHING)
        candidates = checkpoint.in_flight if checkpoint.relayed else checkpoint.in_flight.up_to(passed)
        for part in candidates.parts(WINDOW if self.rows.state.sequence else EVERYTHING):
            before = len(checkpoint.in_flight)
            due, gone = self._due(part, target)
            for name, rows in due.items():
                left = self._without_compacted(name, rows, rows.first, first_time=True)
                checkpoint.judge(name, left, at, self.routing.doubt)
            if checkpoint.relayed:
                checkpoint.find(gone)  # the relay deletes a row once the broker has confirmed it
            else:
                checkpoint.record(Outcome.UNKNOWN, "", "deleted before their records were found", gone, at)
            if self.deadline < inf and (
                before == len(checkpoint.in_flight) or time.monotonic() > self.deadline
            ):
                break

    def _due(self, rows: PositionSet, target: Mark) -> tuple[dict[str, PositionSet], PositionSet]:
        """Return those of `rows` that are due, by topic, and those that no longer exist."""
        due: defaultdict[str, PositionSet] = defaultdict(PositionSet)
        gone = rows
        for group in self.rows.groups(rows.first, rows.last, only=rows, archived_before=target.at):
            if group.archived and not self.definition.has_kafka:
                continue
            gone -= group.numbers
            if some := self.checkpoint.due(group.numbers, group.topic, group.shard, archived=group.archived):
                due[group.topic] |= some
        return due, gone

    def _without_compacted(
        self, name: str, rows: PositionSet, after: int, *, first_time: bool
    ) -> PositionSet:
        """Decide those of `rows` whose records compaction may have removed, and return the others."""
        checkpoint, at = self.checkpoint, self.rows.state.at
        exists = name in checkpoint.topics and checkpoint.topics[name].id
        try:
            retention = self.kafka.tombstone_retention(name) if exists else None
        except AccessDenied:  # the loss must still be named; `recover` asks again before it publishes
            retention = None
        if retention is None:
            return rows
        if not {"position", "occurred_at"} & self.rows.shape.columns.keys():
            checkpoint.record(
                Outcome.UNKNOWN, name, f"topic {name} is compacted, and rows have no order", rows, at
            )
            return PositionSet()
        unfound = checkpoint.in_flight | checkpoint.positions(*UNRESOLVED, Outcome.WRITTEN_OFF)
        later = (after if self.rows.state.sequence else -EVERYTHING, checkpoint.position)
        superseded, deleted = self.rows.compacted(
            name, rows, unfound, later, retention if first_time else None
        )
        checkpoint.record(Outcome.SUPERSEDED, name, f"topic {name} is compacted", superseded, at)
        reason = f"their keys were deleted from the compacted topic {name} before they were compared"
        checkpoint.record(Outcome.EXPIRED, name, reason, deleted, at)
        return rows - superseded - deleted
