"""One round of the reconciliation: take a mark, add new rows, read new records, and classify overdue rows."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Generator, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cache, partial
from math import inf
from typing import Final

from confluent_kafka import KafkaException

from outbox_connectors.connector.profile import render_for_oldest
from outbox_connectors.connector.wire_form import why_topics_unknown
from outbox_connectors.definition import Definition, Encoding, Kafka, RowPolicy
from outbox_connectors.errors import Unreachable
from outbox_connectors.shared.text.formatting import OnProgress, describe_reading
from outbox_pipeline.reconciliation import doubt, expiry, kept_rows
from outbox_pipeline.reconciliation.checkpoint import (
    MAX_BIGINT,
    Checkpoint,
    Mark,
    OutcomeGroup,
    RowDigest,
    TopicProgress,
)
from outbox_pipeline.reconciliation.pairing import Matches, one_row_each, without_earlier, without_older
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.records import (
    Batches,
    KafkaClients,
    OnRecords,
    RecordForm,
    RecordIds,
    TopicOffsets,
    Topics,
)
from outbox_pipeline.reconciliation.rows import Rows, confirmed, own_slots
from outbox_pipeline.reconciliation.status import UNRESOLVED, Outcome, ReasonCode
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.kafka import ClientPool, PerCluster
from outbox_pipeline.servers.kafka.offset_reader import GONE, Partition
from outbox_pipeline.servers.postgres.outbox_shape import HeaderNames, IdKind, OutboxShape

WINDOW: Final = 250_000  # positions for each query
POLL_SECONDS: Final = 0.1
HEARTBEAT_SECONDS: Final = 1.0
SKEW_SECONDS: Final = 60.0  # by which a writer's clock may be ahead of the publisher's
ZONE_SECONDS: Final = 14 * 3600.0  # by which a local time can be ahead of UTC
POOLS: Final[PerCluster[ClientPool[KafkaClients]]] = PerCluster(ClientPool)


@dataclass(frozen=True, slots=True)
class Routing:
    """How rows map to topics and records, according to the definition."""

    form: RecordForm
    why_elsewhere: str | None  # why a row's record may be in another topic
    skew: float | None = None  # seconds by which a row may seem newer than its record; None: ids are UUIDs
    declared: tuple[str, ...] = ()  # topics
    keyed: bool = False  # whether a row's key determines its partition

    @classmethod
    def of(cls, definition: Definition, shape: OutboxShape) -> Routing:
        if not definition.has_kafka:
            return cls(RecordForm(HeaderNames.of({}, shape), Encoding.PLAIN, False), None)

        config = render_for_oldest(definition)
        record = definition.record
        why_elsewhere = _why_records_may_be_elsewhere(definition, config, shape)

        # A serial id can be reused after a restore or a sequence restart, often with the same key.
        verbatim = record.value is Encoding.PLAIN and not (
            record.expand_json or record.envelope or why_elsewhere
        )
        compares_payloads = shape.id_kind is IdKind.NUMBER and verbatim and "payload" in shape.columns

        key_encoding = record.key
        if "key.converter" in definition.connect.config and definition.ownership.our_connector:
            key_encoding = Encoding.OTHER
        own_partitioner = any(
            "partitioner" in name or ":partition" in value for name, value in config.items()
        )

        return cls(
            RecordForm(HeaderNames.of(config, shape), key_encoding, compares_payloads),
            why_elsewhere,
            skew=_allowed_skew(definition, shape),
            declared=tuple(spec.name for spec in definition.kafka.aggregates.values()),
            keyed=key_encoding is Encoding.PLAIN and not (why_elsewhere or own_partitioner),
        )


def _why_records_may_be_elsewhere(
    definition: Definition, config: Mapping[str, str], shape: OutboxShape
) -> str | None:
    if "{aggregate_type}" in definition.kafka.topic and "aggregate_type" not in shape.columns:
        return "outbox.columns.aggregate_type is not set, so the topic of a row is not known"
    if key := why_topics_unknown(config, definition):
        return f"the connector's property {key} may send records to other topics"
    return None


def _allowed_skew(definition: Definition, shape: OutboxShape) -> float | None:
    if shape.id_kind is IdKind.UUID:
        return None
    if definition.record.timestamp not in ("", shape.columns.get("occurred_at")):
        return inf  # the records have the time of another column
    if shape.type_of("occurred_at") == "timestamp with time zone":
        return SKEW_SECONDS
    return SKEW_SECONDS + ZONE_SECONDS


def kafka_lender(definition: Definition) -> Callable[[], AbstractContextManager[Topics]]:
    """Return a function that borrows Kafka clients from a pool.

    If the pipeline does not use Kafka, the function provides a stub. Idle clients stay open as long as the
    function is referenced. A failed request raises Unreachable.
    """
    if not definition.has_kafka:
        return lambda: nullcontext(Topics())
    return partial(_borrow_clients, POOLS.of(definition.kafka), definition.kafka)


@contextmanager
def _borrow_clients(pool: ClientPool[KafkaClients], settings: Kafka) -> Iterator[KafkaClients]:
    with pool.borrow(partial(KafkaClients, settings)) as kafka:
        try:
            yield kafka
        except KafkaException as error:
            raise Unreachable(error.args[0].str(), where=str(kafka.servers), remedy="run it again") from error


def poll_until(
    deadline: float, send_heartbeat: Callable[[], object] | None, wanted: Callable[[], bool]
) -> Iterator[None]:
    """Yield immediately, then periodically until `deadline`. Send heartbeats while `wanted()` is true."""
    sent_at = -HEARTBEAT_SECONDS
    yield
    while (now := time.monotonic()) < deadline:
        if send_heartbeat and now >= sent_at + HEARTBEAT_SECONDS and wanted():
            send_heartbeat()
            sent_at = now
        time.sleep(POLL_SECONDS)
        yield


def _read_ahead(reading: Iterator[Batches]) -> Generator[Batches, None, None]:
    """Prefetch the next records in a thread while PostgreSQL looks up the rows of the previous ones."""
    with ThreadPoolExecutor(1) as thread:
        following = thread.submit(next, reading, None)
        while (batches := following.result()) is not None:
            following = thread.submit(next, reading, None)
            yield batches


@dataclass(slots=True)
class Round:
    """The phases of one round. `checkpoint` stays correct if one of them fails or runs out of time.

    `Reconciler.step` calls `run`, while `compare` calls the phases individually.
    """

    definition: Definition
    routing: Routing
    checkpoint: Checkpoint
    rows: Rows
    kafka: Topics
    deadline: float  # of time.monotonic; inf in a comparison
    on_batch: OnRecords | None = None  # if set, every record is read
    with_messages: bool = False
    wanted: PositionSet | None = None  # if set, reading ends once these rows are found
    stored: Checkpoint | None = None  # of the same rows, if this is a comparison
    on_progress: OnProgress | None = None  # receives progress messages during a long read
    skips_idle: bool = False  # see `read_ends`
    _skipped: list[Partition] = field(default_factory=list)
    _lowest_found: dict[str, int] = field(default_factory=dict)  # a position for each topic
    _present_ends: dict[str, list[int]] = field(default_factory=dict)  # a target's ends may be older

    def run(self, lock_holder: int | None) -> None:
        """Take a mark, and move the checkpoint to the newest mark that is settled.

        Uses `rows.state` without rereading it, so the caller must refresh it between rounds.
        """
        checkpoint, rows, state = self.checkpoint, self.rows, self.rows.state
        doubt.follow_sequence(checkpoint, rows)  # may make the checkpoint start over
        checkpoint.follow_publisher(relayed=rows.is_relayed())

        mark = Mark(  # the order of these readings matters
            at=state.at,
            confirmed=self.confirmed(lock_holder),
            ends=self.read_ends(),
            position=rows.read_last_position(),
            writers=rows.read_writers(),
        )
        checkpoint.add_mark(mark)
        checkpoint.settle(mark.writers, rows.read_log_end())

        target = checkpoint.target
        if target is None:
            return
        self.add_rows(target)
        if checkpoint.position < target.position:
            return  # the time is up

        self.read(target)
        self.judge(target)
        kept_rows.follow_trigger(checkpoint, rows, target)
        checkpoint.advance_compared_until()

    def confirmed(self, lock_holder: int | None) -> list[int]:
        """Return the LSN that each shard's slot has confirmed, or an empty list if slots must be ignored.

        Slots are ignored if a relay is the publisher. They are also ignored while another session holds the
        pipeline's lock, because a command may advance slots before it publishes. `lock_holder` is the pid of
        the caller's session.

        MAX_BIGINT is returned for a lost or missing slot, so that the shard's rows are classified
        immediately.
        """
        state = self.rows.state
        if self.checkpoint.relayed or state.changed_by not in (None, lock_holder):
            return []
        return confirmed(own_slots(state, self.definition), self.definition.postgres.shards)

    def read_ends(self) -> dict[str, list[int]]:
        """Read the partitions' end offsets, and detect partitions that have lost records.

        If a topic was deleted, its delivered rows are marked as missing in the checkpoint. If a partition was
        truncated, the comparison restarts.

        To detect truncation, the last record read from each partition is fetched again. With `skips_idle`,
        idle partitions are checked only when a row's record is not found. They must be checked then, because
        a truncated partition may have grown back to exactly its former end.
        """
        checkpoint = self.checkpoint
        for name in self.routing.declared:
            checkpoint.topics.setdefault(name, TopicProgress())

        described = self._describe()
        to_check: list[Partition] = []
        self._skipped = []
        for name, state in described.items():
            if checkpoint.topics[name].id not in ("", state.id):
                by_topic = self.rows.read_by_topic(-MAX_BIGINT, checkpoint.position)
                checkpoint.note_deleted_topic(name, by_topic, self.rows.state.at)
            if shortened := doubt.shortened_partition(checkpoint, name, state.ends):
                self._start_over(shortened)
                del checkpoint.topics[name].partitions[len(state.ends) :]

            checkpoint.track_topic(name, state.id, state.starts)
            for index, progress in enumerate(checkpoint.topics[name].partitions):
                is_skipped = self.skips_idle and progress.offset == state.ends[index]
                (self._skipped if is_skipped else to_check).append((name, index))

        self._start_over_if_rewritten(to_check)
        self._present_ends = {name: list(state.ends) for name, state in described.items()}
        return dict(self._present_ends)

    def _start_over_if_rewritten(self, partitions: Collection[Partition]) -> bool:
        """Restart the comparison and return True if a partition was truncated and has grown again."""
        rewritten = doubt.find_rewritten_partition(self.checkpoint, self.kafka, self.routing.form, partitions)
        if rewritten:
            self._start_over(rewritten)
        return rewritten is not None

    def _start_over(self, truncated: Partition) -> None:
        name, index = truncated
        self.checkpoint.start_over(f"partition {index} of topic {name} has lost records")

    def _progress(self, partition: Partition) -> expiry.PartitionProgress:
        name, index = partition
        return self.checkpoint.topics[name].partitions[index]

    def _describe(self) -> dict[str, TopicOffsets]:
        """Read the topics' ids and offsets, waiting for a topic that is being created or deleted."""
        deadline = time.monotonic() + time_limits.KAFKA_OFFSETS
        while True:
            try:
                return self.kafka.describe(self.checkpoint.topics)
            except KafkaException as error:  # a topic is being created or deleted
                if error.args[0].code() not in GONE or time.monotonic() > deadline:
                    raise
            time.sleep(POLL_SECONDS)

    def add_rows(self, target: Mark) -> None:
        """Add the rows up to the target as in flight, stopping early if the deadline passes."""
        checkpoint = self.checkpoint
        self._add_late_rows()

        while checkpoint.position < target.position:
            self._add_next_rows(target.position)
            if time.monotonic() > self.deadline:
                break

    def _add_late_rows(self) -> None:
        """Add the rows that have appeared behind the checkpoint's position, such as retried dead letters."""
        checkpoint, rows = self.checkpoint, self.rows
        dead = rows.read_dead_letters()
        holes = checkpoint.holes.up_to(checkpoint.position) - dead
        if holes and (filled := rows.read_by_topic(holes.first, holes.last, holes)):
            checkpoint.add_late_rows(filled, rows.read_log_end())

        reused = rows.read_existing(dead - checkpoint.holes)  # another row may have taken the position
        checkpoint.keep_holes(dead - reused, recent_too=not rows.state.always)

    def _add_next_rows(self, limit: int) -> None:
        checkpoint = self.checkpoint
        after = checkpoint.position
        last = min(after + WINDOW, limit)
        by_topic: defaultdict[str, PositionSet] = defaultdict(PositionSet)
        count = 0
        for group in self.rows.read_groups(after + 1, last):
            by_topic[group.topic] |= group.numbers
            count += group.count
        new = PositionSet.union(by_topic.values())

        if not new and last < limit:  # skip a long range without rows
            last = min((self.rows.read_first_after(last) or MAX_BIGINT) - 1, limit)
        if new and (fingerprint := self.rows.read_fingerprint(new.last)):
            checkpoint.last_row = RowDigest(new.last, fingerprint)

        checkpoint.add_rows(by_topic, last)
        if not self.rows.state.always:  # a writer may take a position long before its INSERT
            checkpoint.note_holes(after, by_topic)

        if count > len(new):
            reason = ReasonCode.SHARED_POSITION
            checkpoint.groups.append(
                OutcomeGroup(Outcome.UNKNOWN, "", reason, self.rows.state.at, unlisted=count - len(new))
            )

    def read(self, target: Mark) -> None:
        """Read records up to the target's end offsets. Call this after adding the target's rows."""
        if self._needs_records():
            self._skip_expired(target)
            self._read_and_match(self._unread(target))
        if not self._needs_records():  # the remaining records belong to no row that is looked for
            for partition, offsets in self._unread(target).items():
                self.checkpoint.advance(*partition, offsets.stop)
                self._progress(partition).awaits_record = False

    def _read_and_match(self, unread: dict[Partition, range]) -> None:
        """Match the records at these offsets with rows, until no more records are needed.

        The reading may also stop early for another reason, such as the deadline.
        """
        if not unread:
            return

        began = time.monotonic()
        reading = self.kafka.read(unread, self.routing.form, self.deadline, messages=self.with_messages)
        with closing(reading), closing(_read_ahead(reading) if self.on_batch else reading) as arriving:
            for batches in arriving:
                self._match(batches)
                if not self._needs_records():
                    break
                self._report_reading(unread, time.monotonic() - began)

    def _report_reading(self, unread: Mapping[Partition, range], seconds: float) -> None:
        if self.on_progress is None or seconds < time_limits.FIRST_LINE:
            return

        total = sum(map(len, unread.values()))
        done = sum(self._progress(partition).offset - offsets.start for partition, offsets in unread.items())
        if 0 < done < total:
            self.on_progress(describe_reading("compared", done, total, seconds))

    def _unread(self, target: Mark) -> dict[Partition, range]:
        unread = {}
        for name, ends in target.ends.items():
            partitions = self.checkpoint.topics[name].partitions
            for index, (progress, end) in enumerate(zip(partitions, ends, strict=False)):
                if progress.offset < end:
                    unread[name, index] = range(progress.offset, end)
        return unread

    def _needs_records(self) -> bool:
        if self.on_batch:
            return True
        if self.checkpoint.relayed and "history" not in self.rows.state.present:
            return False  # a row's removal by the relay is all the evidence that there is
        unresolved = self.checkpoint.unresolved
        return bool(unresolved if self.wanted is None else unresolved & self.wanted)

    def _skip_expired(self, target: Mark) -> None:
        retained_since = cache(self.read_retained_since)
        for (name, index), unread in self._unread(target).items():
            progress = self.checkpoint.topics[name].partitions[index]
            if progress.start > unread.start:
                progress.skip_expired(unread.stop, target.position, retained_since(name))
                if progress.start >= unread.stop and self.rows.has_times:
                    self._look_at_oldest_record((name, index))

    def _look_at_oldest_record(self, partition: Partition) -> None:
        """Save the timestamp of a partition's oldest record, even though it is beyond the target mark.

        Otherwise, rows whose records were removed by size-based retention would be reported as missing.
        """
        name, index = partition
        progress = self._progress(partition)
        left = range(progress.start, self._present_ends[name][index])
        if not left:
            return

        progress.awaits_record = True
        with closing(self.kafka.read({partition: left}, self.routing.form, inf, messages=False)) as reading:
            for batches in reading:
                if partition in batches and batches[partition].first_time is not None:
                    self._note_oldest_time(partition, batches[partition])
                    return

    def read_retained_since(self, name: str) -> float:
        """Return the epoch time at which the topic's retention window starts.

        Returns the current time if the user lacks permission to read the topic's configuration.
        """
        return max(0.0, self.rows.state.at - self.kafka.read_retention(name).seconds)

    def _match(self, batches: Batches) -> None:
        by_topic: defaultdict[str, RecordIds] = defaultdict(RecordIds)
        for partition, batch in batches.items():
            self._note_oldest_time(partition, batch)
            if not self.rows.has_times:
                self._narrow_expired_positions(partition, batch)
            name, _ = partition
            by_topic[name].extend(batch)

        for name, batch in by_topic.items():
            self._match_topic(name, batch)

        for partition, batch in batches.items():
            self.checkpoint.advance(*partition, batch.next_offset)
            if batch.last_record:
                self._progress(partition).last_record = batch.last_record

    def _match_topic(self, name: str, batch: RecordIds) -> None:
        """Mark the rows that match a topic's records as delivered, and pass the records to `on_batch`.

        An in-flight row becomes unknown if its only record may belong to an earlier row with the same id.
        """
        checkpoint, now = self.checkpoint, self.rows.state.at
        unresolved = checkpoint.unresolved
        if not batch.ids or not (unresolved or self.on_batch):
            return

        span = (-MAX_BIGINT, MAX_BIGINT) if self.on_batch else (unresolved.first, unresolved.last)
        matches, maybe_newer = self._find_rows_of(name, batch, span)
        matches = one_row_each(matches, batch.times, unresolved)
        for group in (self.stored or checkpoint).groups:
            if group.outcome is Outcome.MISSING and group.topic == name:
                matches = without_earlier(matches, batch.times, group.positions, group.judged_at)

        checkpoint.set_outcome(
            Outcome.UNKNOWN, name, ReasonCode.OLDER_RECORD, maybe_newer & checkpoint.in_flight, now
        )
        if delivered := checkpoint.note_found(PositionSet.of(matches.numbers)):
            self._lowest_found[name] = min(delivered.first, self._lowest_found.get(name, MAX_BIGINT))
            checkpoint.note_routed(name, now)
            if checkpoint.topics[name].former_template:
                checkpoint.renamed_after = max(checkpoint.renamed_after, delivered.last)

        if self.on_batch:
            self.on_batch(batch, matches.record_indexes)

    def _find_rows_of(
        self, name: str, batch: RecordIds, span: tuple[int, int]
    ) -> tuple[Matches, PositionSet]:
        """Return the rows that match the records, and the rows whose matching record may be too old."""
        keyed = self.rows.compares_keys and self.routing.form.key is not Encoding.OTHER
        former = self.checkpoint.topics[name].former_template
        matches = self.rows.match(name, batch.ids, batch.keys if keyed else [], batch.digests, span, former)
        if self.routing.skew is None:
            return matches, PositionSet()
        return without_older(matches, batch.times, self.routing.skew, self.checkpoint.restarted_at)

    def _note_oldest_time(self, partition: Partition, batch: RecordIds) -> None:
        """Use the time of a partition's oldest record to narrow down which records may have expired."""
        progress = self._progress(partition)
        if batch.first_time is None or (progress.offset and not progress.awaits_record):
            return

        oldest = batch.first_time
        if batch.begins_without_id and not self.definition.ownership.our_table:
            # The records of a former poller cannot be compared, so they are as good as expired.
            progress.expired_position = self.checkpoint.position
            progress.expired_before = self.rows.state.at
            progress.awaits_record = progress.without_ids = True
            if not batch.ids:
                return
            oldest = batch.times[0]

        if progress.awaits_record and self.rows.has_times:
            progress.note_oldest_record(oldest)

    def _narrow_expired_positions(self, partition: Partition, batch: RecordIds) -> None:
        """For an outbox without timestamps, use row positions to narrow down which records may have expired.

        Kafka removes the oldest records first. A row's record therefore cannot have expired if the row is
        newer than the rows that match the oldest remaining records.
        """
        name, _ = partition
        progress = self._progress(partition)

        # No record has been read from these partitions since some expired, so use other partitions' records.
        emptied = [
            other
            for other in self.checkpoint.topics[name].partitions
            if other.expired_position and other.offset == other.start
        ]
        has_use = progress.awaits_record or emptied
        if not (has_use and batch.ids and self.rows.state.sequence):
            return

        matches, _ = self._find_rows_of(name, batch, (-MAX_BIGINT, self.checkpoint.position))
        times = [batch.times[index] for index in matches.record_indexes]
        timed_numbers = list(zip(times, matches.numbers, strict=True))

        if progress.awaits_record:
            progress.note_oldest_rows(timed_numbers)
        for other in emptied:
            if not other.awaits_record:  # it has lost only what is older than the retention
                retained_since_ms = other.expired_before * 1000
                retained = [
                    (written, number) for written, number in timed_numbers if written >= retained_since_ms
                ]
                other.note_oldest_rows(retained)

    def judge(self, target: Mark) -> None:
        """Classify the rows whose records should have been read by now."""
        checkpoint, now = self.checkpoint, self.rows.state.at
        self._leave_out_dead_letters()
        self._note_newly_superseded()

        candidates = checkpoint.in_flight
        if not checkpoint.relayed:
            passed = max(map(checkpoint.passed_position, target.confirmed), default=-MAX_BIGINT)
            candidates = candidates.up_to(passed)

        waiting_count = 0
        for part in candidates.parts(WINDOW if self.rows.state.sequence else MAX_BIGINT):
            in_flight_before = len(checkpoint.in_flight)
            # Rows can wait for the relay for days. Looking for them in the history would read every row
            # that has been published since.
            waiting = self.rows.read_in_outbox(part) if checkpoint.relayed else PositionSet()
            waiting_count += len(waiting)

            due, gone = self._find_due(part - waiting, target)
            if due or (gone and not checkpoint.relayed):  # their records may be at offsets that count as read
                skipped, self._skipped = self._skipped, []
                if self._start_over_if_rewritten(skipped):
                    return

            for name, numbers in due.items():
                self._decide(name, numbers)
            if checkpoint.relayed:
                checkpoint.note_found(gone)  # the relay deletes a row once the broker has confirmed it
            elif self.definition.outbox.rows is RowPolicy.DELETED and not self.rows.state.rows_kept:
                checkpoint.clear_outcome(gone)  # like the rows that were deleted before a step saw them
            else:
                checkpoint.set_outcome(Outcome.UNKNOWN, "", ReasonCode.ROW_DELETED, gone, now)

            # Do not scan a whole backlog, but do not let a few blocked rows hide a later loss either.
            is_backlog = len(checkpoint.in_flight) == in_flight_before and not 0 < waiting_count < WINDOW
            if self.deadline < inf and (is_backlog or time.monotonic() > self.deadline):
                break

    def _leave_out_dead_letters(self) -> None:
        """Stop searching for the records of dead letters, which are reported separately."""
        if unresolved := self.checkpoint.unresolved:
            dead = self.rows.read_dead_letters() & unresolved
            reused = self.rows.read_existing(dead)  # another row may have taken the position
            self.checkpoint.clear_outcome(dead - reused)
            self.checkpoint.holes |= dead - reused

    def _note_newly_superseded(self) -> None:
        missing = [
            group for group in self.checkpoint.groups if group.outcome is Outcome.MISSING and group.positions
        ]
        for group in missing:
            if group.topic in self._lowest_found:
                self._decide_compacted(
                    group.topic, group.positions, self._lowest_found[group.topic], first_time=False
                )

    def _decide(self, name: str, due: PositionSet) -> None:
        """Classify a topic's overdue rows. A row is missing only if no harmless explanation applies."""
        due -= self.note_written_off(name, due)
        if due:
            due = self._decide_compacted(name, due, due.first, first_time=True)

        partitions = self.checkpoint.topics[name].partitions
        old = due.up_to(max((partition.expired_position for partition in partitions), default=0))
        expired = expiry.possibly_expired(
            partitions, self.rows.read_keys_and_times(old, keyed=self.routing.keyed)
        )
        self.checkpoint.note_not_found(name, due, expired, self.rows.state.at, self.routing.why_elsewhere)

        early = self._find_within_retention(name, expired)
        self.checkpoint.set_outcome(
            Outcome.UNKNOWN, name, ReasonCode.REMOVED_EARLY, early, self.rows.state.at
        )

    def _find_within_retention(self, name: str, numbers: PositionSet) -> PositionSet:
        """Return the rows that are too recent to have expired under the topic's current retention."""
        partitions = self.checkpoint.topics[name].partitions
        if not numbers or any(partition.without_ids for partition in partitions):
            return PositionSet()
        if self.kafka.read_retention(name).by_size:  # also if the configuration may not be read
            return PositionSet()

        since = self.read_retained_since(name)
        candidates = self.rows.read_keys_and_times(numbers, keyed=False)
        return PositionSet.of(row.number for row in candidates if (row.occurred_at or 0.0) > since)

    def note_written_off(self, name: str, numbers: PositionSet) -> PositionSet:
        """Mark the rows that are listed in the write-off table as WRITTEN_OFF, and return them."""
        by_reason = self.rows.read_written_off(numbers)
        for reason, written_off in by_reason.items():
            self.checkpoint.set_outcome(
                Outcome.WRITTEN_OFF, name, ReasonCode.OPERATOR, written_off, self.rows.state.at, reason
            )
        return PositionSet.union(by_reason.values())

    def _find_due(self, numbers: PositionSet, target: Mark) -> tuple[dict[str, PositionSet], PositionSet]:
        """Return the overdue rows among `numbers`, by topic, and the rows that no longer exist.

        If the destination is not Kafka, rows in the relay's history are returned as nonexistent, so that
        `judge` treats them as delivered.
        """
        if not numbers:
            return {}, numbers

        due: defaultdict[str, PositionSet] = defaultdict(PositionSet)
        gone = numbers
        for group in self.rows.read_groups(numbers.first, numbers.last, only=numbers, as_of=target.at):
            if group.archived and not self.definition.has_kafka:
                continue

            gone -= group.numbers
            group_due = self.checkpoint.due_among(
                group.numbers, group.topic, group.shard, archived=group.archived
            )
            if group_due:
                due[group.topic] |= group_due
        return due, gone

    def _decide_compacted(
        self, name: str, numbers: PositionSet, after: int, *, first_time: bool
    ) -> PositionSet:
        """Classify the rows whose records compaction may have removed, and return the remaining rows.

        The search for superseding rows covers the range of `numbers` and all positions from `after`. An
        expired tombstone is accepted as the reason for an absent record only if `first_time` is True. Pass
        False for rows that are already marked as missing.
        """
        checkpoint, now = self.checkpoint, self.rows.state.at
        exists = name in checkpoint.topics and checkpoint.topics[name].id
        # Report the loss even if the topic's configuration is unreadable. `recover` checks before publishing.
        tombstones_ms = self.kafka.read_retention(name).tombstones_ms if exists else None
        if tombstones_ms is None:  # it is not compacted
            return numbers
        if not self.rows.has_ranks:
            checkpoint.set_outcome(Outcome.UNKNOWN, name, ReasonCode.NO_ORDER, numbers, now)
            return PositionSet()

        unfound = checkpoint.in_flight | checkpoint.positions(*UNRESOLVED, Outcome.WRITTEN_OFF)
        later = (after if self.rows.state.sequence else -MAX_BIGINT, checkpoint.position)
        superseded, deleted = self.rows.read_compacted(
            name, numbers, unfound, later, tombstones_ms if first_time else None
        )
        checkpoint.set_outcome(Outcome.SUPERSEDED, name, ReasonCode.COMPACTED, superseded, now)
        checkpoint.set_outcome(Outcome.UNKNOWN, name, ReasonCode.KEY_DELETED, deleted, now)
        return numbers - superseded - deleted
