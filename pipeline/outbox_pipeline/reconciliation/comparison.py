"""Compare a range of rows with Kafka in one pass, using a single database snapshot.

The comparison runs the same rounds as `Reconciler.step`, but reads the records again. The stored checkpoint
helps to classify rows without a record. The checkpoint is accepted as evidence of delivery only if the row's
record must have been removed by now, through retention or compaction.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from copy import deepcopy
from dataclasses import dataclass, replace
from datetime import datetime
from math import inf
from typing import Final

import psycopg
from psycopg import sql

from outbox_connectors.definition import CaptureShard, Definition
from outbox_connectors.errors import Failed
from outbox_connectors.record import time_text
from outbox_connectors.shared.text import formatting
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_pipeline import sql as statements
from outbox_pipeline.reconciliation import expiry, kept_rows
from outbox_pipeline.reconciliation.checkpoint import MAX_BIGINT, Checkpoint, Mark, TopicProgress
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.reconciler import APPLICATION, Reconciler
from outbox_pipeline.reconciliation.records import OnRecords, RecordIds, Topics
from outbox_pipeline.reconciliation.resume_point import ResumePoint, look_back
from outbox_pipeline.reconciliation.rounds import Round, Routing, kafka_lender, poll_until
from outbox_pipeline.reconciliation.rows import OldRows, Rows, open_session, read_state
from outbox_pipeline.reconciliation.status import (
    UNRESOLVED,
    OutboxRow,
    Outcome,
    ReasonCode,
    ReconciliationStatus,
)
from outbox_pipeline.servers import Connection, postgres, time_limits
from outbox_pipeline.servers.kafka.offset_reader import Partition
from outbox_pipeline.servers.postgres import shard_layout, snapshots
from outbox_pipeline.servers.postgres.outbox_shape import OutboxShape, beside_parameters
from outbox_pipeline.servers.state.relay_names import relay_names

# The search starts this long before the oldest row. Earlier records are read only if some are not found.
MARGIN_SECONDS: Final = 600.0
REREADS: Final = 10  # no further round after this many, if retention keeps interrupting the reads


@dataclass(slots=True)
class Comparison:
    """The result of `compare`. Its rows can be read until the `with` block ends."""

    _rows: Rows
    _all: PositionSet
    checkpoint: Checkpoint  # of these rows alone
    found: PositionSet  # the rows whose records are on Kafka now; without Kafka, those in the history
    # The rows that the stored checkpoint has found, and whose records have expired since.
    delivered_earlier: PositionSet
    lost_with_topic: PositionSet  # the rows that it had found in a topic that was deleted since
    status: ReconciliationStatus
    duplicated: int  # records beyond the first of their row; counted only with `on_records`
    earliest: float | None  # when the oldest row occurred, in epoch seconds

    @property
    def written(self) -> int:
        return len(self._all)

    def numbers(self, *outcomes: Outcome) -> PositionSet:
        """Return the numbers (see `Rows`) of the rows with these outcomes."""
        numbers = self.checkpoint.positions(*outcomes)
        if Outcome.IN_FLIGHT in outcomes:
            numbers |= self.checkpoint.in_flight
        if Outcome.DELIVERED in outcomes:
            numbers |= self.found | self.delivered_earlier
        return numbers

    def rows(self, *outcomes: Outcome) -> Iterator[list[OutboxRow]]:
        """Yield batches of the rows with these outcomes, in the order in which the rows were written."""
        return self._rows.read_batches(self.numbers(*outcomes))

    def read_unarchived(self) -> PositionSet:
        """Return the in-flight rows that had not been moved to the history when the snapshot was taken."""
        return self._rows.read_in_outbox(self.checkpoint.in_flight)

    def session(self, conn: Connection | None = None) -> Rows:
        """Return the compared rows. If `conn` is given, omit rows that have changed since the snapshot."""
        return self._rows if conn is None else self._rows.read_unchanged_in(conn)

    def write_off(self, conn: Connection, numbers: PositionSet, reason: str) -> None:
        """Write off these rows, with one INSERT into the write-off table on the session `conn`.

        Rows that have changed since the snapshot are skipped.
        """
        self.session(conn).write_off(numbers, reason)
        self._rows.refresh()  # raises TableRewritten if a rewrite has hidden the rows from the INSERT

        for group in list(self.checkpoint.groups):
            why = f"{reason} ({self._rows.state.role})"
            of_group = group.positions & numbers
            self.checkpoint.set_outcome(
                Outcome.WRITTEN_OFF, group.topic, ReasonCode.OPERATOR, of_group, self._rows.state.at, why
            )
        self.status = _read_status(self.checkpoint, self._rows, self.status.kept_since)

    def update_checkpoint(self, reconciler: Reconciler) -> bool:
        """Update the stored checkpoint with this result. Return False if that is not possible.

        The update is committed on the session of `reconciler`. The reconciler may need to read Kafka first.
        """
        if self._rows.state.sequence is None:  # the checkpoint knows rows only by their positions
            return False
        return reconciler.apply_comparison(self.checkpoint, self.found)


def _read_status(checkpoint: Checkpoint, rows: Rows, kept_since: float | None) -> ReconciliationStatus:
    return replace(
        checkpoint.status(rows.state.at),
        missing_ids=rows.read_first_ids(checkpoint.positions(Outcome.MISSING)),
        rows_kept=rows.state.rows_kept,
        kept_since=kept_since,
    )


@contextmanager
def compare(
    definition: Definition,
    *,
    since: datetime | None = None,
    old: OldRows | None = None,
    after: int | None = None,
    shard: CaptureShard | None = None,
    wait: float = 0.0,
    final: bool = False,
    send_heartbeat: Callable[[], object] | None = None,
    on_records: OnRecords | None = None,
    messages: bool = False,
    other_topics: Iterable[str] = (),
    lock_holder: int | None = None,
    resume_at: ResumePoint | None = None,
    on_progress: OnProgress | None = None,
) -> Iterator[Comparison]:
    """Compare the rows of the outbox and its history with their topics. Stores nothing.

    The rows can be filtered by time (`since`), age and table (`old`), position (`after`) and `shard`. They
    are read from one snapshot, which is held until the block ends. The tables are locked only during each
    query. If a table is rewritten between queries, the next query raises TableRewritten, even inside the
    block. See `snapshots.repeated_after_rewrite`.

    With `resume_at`, the rows and records that its checkpoint has already processed are skipped.
    `on_progress` receives progress messages during long reads and waits.

    Waits up to `wait` seconds for rows in flight. Set `final` if the publisher is stopped, in which case no
    row can be in flight.

    If `on_records` is given, the rows' topics and `other_topics` are read in full, and the callback receives
    every record that has an id. If `messages` is set, the callback also receives the Kafka messages.

    `send_heartbeat` is called once a second while waiting for a slot. A caller that holds the pipeline's lock
    must pass its backend's pid as `lock_holder`. While any other session holds that lock, slot positions are
    ignored, because a command may have advanced a slot past rows that it has not published yet. Raises
    OutboxError on failure.
    """
    whole = definition.whole
    stored = resume_at.checkpoint if resume_at else _load_checkpoint(whole)

    with (
        postgres.connect_as_admin(whole, APPLICATION, waits_for_locks=True) as conn,
        closing(postgres.connect_as_admin(whole, APPLICATION, only_look=True)) as keeper,
    ):
        try:
            shape = open_session(conn, whole, 0)
            shape.require("comparing rows with Kafka", "id")
            if old or resume_at:  # the planner may not know that such rows lie together
                conn.execute(statements.get("reconcile_set_index_scans"))
            condition = _condition(shape, since, after, shard, resume_at)
            rows = _take_snapshot(keeper, conn, whole, shape, condition)

            routing = Routing.of(whole, shape)
            form = replace(routing.form, dated=on_records is not None)
            if since:
                form = replace(form, since=time_text(since).encode())
            routing = replace(routing, form=form)

            run = _begin_run(whole, rows, routing, stored, old, on_progress)
            if on_records:
                run.observe(on_records, other_topics, messages=messages)

            with kafka_lender(whole)() as kafka:
                if resume_at:
                    run.resume_reading(kafka)
                comparison = run.compare(kafka, wait, send_heartbeat, lock_holder, final=final)
        except psycopg.Error as error:
            raise postgres.failure(error) from error
        yield comparison


def _load_checkpoint(definition: Definition) -> Checkpoint | None:
    with Reconciler(definition, store=False) as reconciler:
        stored = reconciler.load_checkpoint()
        if stored and stored.former_topics:  # only a step finds the last rows that were sent there
            reconciler.step()
            stored = reconciler.load_checkpoint()
    return stored


def _begin_run(
    definition: Definition,
    rows: Rows,
    routing: Routing,
    stored: Checkpoint | None,
    old: OldRows | None,
    on_progress: OnProgress | None,
) -> ComparisonRun:
    """Select the rows to compare. If `old` is set, omit newer rows unless they can affect the result."""
    if old and rows.state.ids_indexed and rows.detect_renumbering(share_positions=False) is rows:
        run = ComparisonRun(definition, rows.only(old), routing, stored, on_progress)
        if not run.depends_on_others(rows, old):
            run.select_old(old)
            return run

    run = ComparisonRun(definition, rows, routing, stored, on_progress)
    renumbered = rows.detect_renumbering(share_positions=run.shares_positions)
    if renumbered is not rows:  # the stored checkpoint knows rows only by their positions
        run = ComparisonRun(definition, renumbered, routing, None, on_progress)
    if old:
        run.select_old(old)
    return run


def _take_snapshot(
    keeper: Connection,
    conn: Connection,
    definition: Definition,
    shape: OutboxShape,
    condition: sql.Composable,
) -> Rows:
    names = relay_names(definition)
    history = [names.history] if "history" in read_state(conn, definition, shape).present else []
    tables = [names.qualified(table).as_string(conn) for table in (names.outbox, *history)]

    snapshot = snapshots.ExportedSnapshot.take(keeper, conn, tables)
    with snapshot.reading(conn):
        state = read_state(conn, definition, shape)
    return Rows(conn, definition, shape, state, condition, snapshot=snapshot)


def _condition(
    shape: OutboxShape,
    since: datetime | None,
    after: int | None,
    shard: CaptureShard | None,
    resume_at: ResumePoint | None,
) -> sql.Composable:
    of_shard = beside_parameters(shard_layout.condition(shard, shape.columns.get("aggregate_id", "")))
    limits = {"since": sql.Literal(since), "after": sql.Literal(after)}
    in_range = shape.statement("reconcile_range", of_shard=of_shard, **limits)
    if resume_at is None:
        return in_range
    return sql.SQL(" AND ").join([in_range, resume_at.condition(shape)])


class ComparisonRun:
    """The state of a single comparison.

    Records are matched against all `rows`, because several rows may have the same id.
    """

    def __init__(
        self,
        definition: Definition,
        rows: Rows,
        routing: Routing,
        stored: Checkpoint | None,
        on_progress: OnProgress | None = None,
    ) -> None:
        self._on_progress = on_progress
        self._definition = definition
        self._rows = rows
        self._routing = routing
        self._stored = stored or Checkpoint()
        self._lsn = rows.read_log_end()

        self._by_topic: defaultdict[str, PositionSet] = defaultdict(PositionSet)
        count = 0
        times = []
        for group in rows.read_groups(-MAX_BIGINT, MAX_BIGINT):
            self._by_topic[group.topic] |= group.numbers
            count += group.count
            if group.earliest is not None:
                times.append(group.earliest)
        self._earliest = min(times, default=None)
        self._all = self._wanted = PositionSet.union(self._by_topic.values())
        self.shares_positions = count > len(self._all)  # only `setval` or a writer can cause that

        self._checkpoint = Checkpoint(first_look=False, restarted_at=self._stored.restarted_at)
        self._checkpoint.add_rows(self._by_topic, self._all.last if self._all else 0)
        self._on_records: OnRecords | None = None
        self._messages = False
        self._resumed = False
        self._matched = 0
        self._delivered_earlier = PositionSet()
        self._before: float | None = None  # the wanted rows are older than this epoch time
        self._prunes_expired = False  # whether every wanted row may be deleted if it was delivered earlier

    def depends_on_others(self, every: Rows, old: OldRows) -> bool:
        """Return whether the outcome of the selected rows can depend on other rows in `every`.

        Another row may supersede a selected row in a compacted topic, or have the same id. A row with the
        same position also matters if rows may be deleted on the evidence of the stored checkpoint.
        """
        if self.shares_positions:
            return True
        with kafka_lender(self._definition)() as kafka:
            existing = [name for name, state in kafka.describe(self._by_topic).items() if state.id]
            retentions = [kafka.read_retention(name) for name in existing]
        if any(retention.tombstones_ms is not None for retention in retentions):
            return True

        age = self._rows.state.at - (self._earliest or 0.0) + MARGIN_SECONDS
        may_have_expired = any(retention.by_size or retention.seconds < age for retention in retentions)
        uses_checkpoint = self._definition.outbox.prune_expired or (old.history_tables and may_have_expired)
        if self._all and uses_checkpoint and self._stored.position:
            groups = every.read_groups(self._all.first, self._all.last, only=self._all)
            if sum(group.count for group in groups) > len(self._all):
                return True
        return every.repeats_an_id_of(self._rows)

    def select_old(self, old: OldRows) -> None:
        """Limit the result to the `old` rows."""
        considered = self._all - old.ignored if self._rows.state.sequence else self._all
        only = None if considered == self._all else considered
        groups = list(self._rows.only(old).read_groups(-MAX_BIGINT, MAX_BIGINT, only=only))

        self._wanted = PositionSet.union(group.numbers for group in groups)
        self._earliest = min((group.earliest for group in groups if group.earliest is not None), default=None)
        self._before = old.before.timestamp()
        self._prunes_expired = self._definition.outbox.prune_expired or not old.outbox_tables

    def observe(self, on_records: OnRecords, other_topics: Iterable[str], *, messages: bool) -> None:
        """Read the rows' topics and `other_topics` in full, and pass their records to `on_records`."""

        def count_and_pass(batch: RecordIds, with_row: list[int]) -> None:
            self._matched += len(with_row)
            on_records(batch, with_row)

        self._on_records = count_and_pass
        self._messages = messages
        for name in other_topics:
            self._checkpoint.topics.setdefault(name, TopicProgress())

    def resume_reading(self, kafka: Topics) -> None:
        """Start reading near the stored checkpoint's offsets.

        The rows being compared must not include any that this checkpoint marks as delivered.
        """
        topics = self._checkpoint.topics
        for name, topic in deepcopy(self._stored.topics).items():
            if name in self._by_topic:
                topics[name] = replace(topic, former_template="")
            elif topic.former_template:  # a row may have been sent there before `kafka.topic` was changed
                topics[name] = topic

        look_back(kafka, topics, self._by_topic, min(self._earliest or 0.0, self._rows.state.at))
        self._resumed = True

    def compare(
        self,
        kafka: Topics,
        wait: float,
        send_heartbeat: Callable[[], object] | None,
        lock_holder: int | None,
        *,
        final: bool,
    ) -> Comparison:
        """Run rounds until no row is in flight, or until `wait` seconds have passed since the first round.

        If retention interrupts the reading, a few more rounds may follow. Rows that are missing according to
        the stored checkpoint are not waited for. `final` means that the publisher is stopped, so the slots
        are treated as having passed every row.
        """
        rows, checkpoint = self._rows, self._checkpoint
        sequence = rows.state.sequence
        round_ = Round(
            self._definition,
            self._routing,
            checkpoint,
            rows,
            kafka,
            deadline=inf,
            on_batch=self._on_records,
            with_messages=self._messages,
            wanted=self._wanted,
            stored=self._stored,
            on_progress=self._on_progress,
        )
        checkpoint.relayed = not final and round_.rows.is_relayed()

        deadline, next_line = inf, time_limits.FIRST_LINE
        for attempt, _ in enumerate(poll_until(inf, send_heartbeat, lambda: not checkpoint.relayed)):
            rows.refresh()
            rows.state = replace(rows.state, sequence=sequence)  # the rows must keep their numbers
            shards = self._definition.postgres.shards
            confirmed = [MAX_BIGINT] * shards if final else round_.confirmed(lock_holder)
            mark = Mark(
                rows.state.at, confirmed, round_.read_ends(), checkpoint.position, writers=[], lsn=self._lsn
            )
            checkpoint.marks = [mark]
            self._take_round(round_, mark, first=attempt == 0)

            deadline = min(deadline, time.monotonic() + wait)  # only the first round sets it
            awaited = (checkpoint.in_flight & self._wanted) - self._delivered_earlier
            awaited -= self._stored.positions(Outcome.MISSING)
            if not awaited:
                break
            if time.monotonic() >= deadline and (
                attempt >= REREADS or not self._retention_overtook(kafka, mark)
            ):
                self._judge_passed(round_, mark)
                break

            waited = time.monotonic() - (deadline - wait)
            if next_line <= waited < wait:
                self._report_wait(len(awaited), waited, wait)
                next_line = waited + time_limits.NEXT_LINE

        checkpoint.advance_compared_until()
        return self._conclude()

    def _report_wait(self, events: int, waited: float, limit: float) -> None:
        if self._on_progress:
            action = "the relay to publish" if self._checkpoint.relayed else "the connector to confirm"
            awaited = f"{action} {formatting.count(events, 'event')}"
            self._on_progress(f"waiting for {awaited}: {waited:.0f} s of at most {limit:.0f}")

    def _judge_passed(self, round_: Round, mark: Mark) -> None:
        """Classify the rows that have an outcome in the stored checkpoint, without waiting for the slot."""
        checkpoint, state = self._checkpoint, self._rows.state
        if not state.always:  # a writer may just have filled such a position
            return

        # Only OLDER_RECORD is given without waiting for the slot, so its rows may still be on their way.
        reason = ReasonCode.OLDER_RECORD
        maybe_unsent = checkpoint.in_flight & self._stored.positions(Outcome.UNKNOWN, reason=reason)
        for name, numbers in self._by_topic.items():
            checkpoint.set_outcome(Outcome.UNKNOWN, name, reason, numbers & maybe_unsent, state.at)

        # Every slot has confirmed LSN 0, so this mark makes the rows up to its position due.
        passed = Mark(at=0.0, confirmed=[], ends={}, position=self._stored.decided, writers=[], lsn=0)
        checkpoint.marks = [passed, mark]
        self._take_round(round_, mark, first=False)

    def _take_round(self, round_: Round, mark: Mark, *, first: bool) -> None:
        """Read records and classify rows up to `mark`. Raises Failed if a partition was truncated."""
        checkpoint = self._checkpoint
        if first and not (self._on_records or self._resumed):
            self._read_recent_first(round_, mark)
        round_.read(self._still_needed(mark))
        if checkpoint.unresolved & self._wanted:  # otherwise the reading may have ended early
            round_.judge(mark)

        if checkpoint.started_over:
            raise Failed(f"during the comparison, {checkpoint.started_over}", remedy="run the command again")

        for name, numbers in self._by_topic.items():
            if first:  # this reads the write-off table, and stores nothing
                round_.note_written_off(name, numbers & checkpoint.unresolved & self._wanted)
            if checkpoint.has_read(name, mark):
                self._delivered_earlier |= self._find_delivered_before(round_, name, numbers & self._wanted)

    def _still_needed(self, mark: Mark) -> Mark:
        """When comparing only old rows, return `mark` without the topics whose rows have all been found."""
        if self._before is None:
            return mark
        unfound = (self._checkpoint.unresolved & self._wanted) - self._delivered_earlier
        needed = [name for name, numbers in self._by_topic.items() if numbers & unfound]
        return replace(mark, ends={name: ends for name, ends in mark.ends.items() if name in needed})

    def _read_recent_first(self, round_: Round, mark: Mark) -> None:
        if self._earliest is None or not MARGIN_SECONDS < self._earliest < mark.at:
            return

        topics = self._checkpoint.topics
        first_reading = {}
        for name in mark.ends:
            for index, progress in enumerate(topics[name].partitions):
                first_reading[name, index] = progress

        # The offset at which the first reading begins in each partition; 0 if it skips nothing.
        skipped_to = {name: [0] * len(ends) for name, ends in mark.ends.items()}
        recent = round_.kafka.read_offsets_at(first_reading, self._earliest - MARGIN_SECONDS)
        for (name, index), offset in recent.items():
            progress = first_reading[name, index]
            if progress.start < offset <= mark.ends[name][index]:
                progress.offset = skipped_to[name][index] = offset

        if self._before is not None:  # the records of old rows are usually old too
            later = round_.kafka.read_offsets_at(first_reading, self._before + MARGIN_SECONDS)
            old_ends = {
                name: [min(end, later.get((name, index), end)) for index, end in enumerate(ends)]
                for name, ends in mark.ends.items()
            }
            round_.read(self._still_needed(replace(mark, ends=old_ends)))
            if self._prunes_expired:
                self._stop_looking_for_expired(round_)

        round_.read(self._still_needed(mark))
        self._read_skipped(round_, self._still_needed(replace(mark, ends=skipped_to)), first_reading)

    def _stop_looking_for_expired(self, round_: Round) -> None:
        """Stop searching for delivered rows whose records have expired. They can be pruned anyway."""
        for name, numbers in self._by_topic.items():
            self._delivered_earlier |= self._find_delivered_before(round_, name, numbers & self._wanted)
        round_.wanted = self._wanted - self._delivered_earlier

    def _read_skipped(
        self, round_: Round, skipped: Mark, first_reading: dict[Partition, expiry.PartitionProgress]
    ) -> None:
        """Read the records that the first pass skipped, if some rows have not been found yet.

        `skipped.ends` holds the offsets at which the first pass started, and `first_reading` its progress.
        """
        topics = self._checkpoint.topics
        first_reading = {key: first for key, first in first_reading.items() if key[0] in skipped.ends}
        if self._checkpoint.unresolved & self._wanted:
            for (name, index), first in first_reading.items():
                if skipped.ends[name][index]:
                    topics[name].partitions[index] = expiry.PartitionProgress(first.start)
        round_.read(skipped)

        # Where the two readings join without a gap, continue from the end of the first.
        for (name, index), first in first_reading.items():
            second = topics[name].partitions[index]
            if second.offset >= skipped.ends[name][index] and not first.expired_position:
                second.offset = max(second.offset, first.offset)

    def _retention_overtook(self, kafka: Topics, mark: Mark) -> bool:
        """Return whether retention has removed records before they could be read."""
        topics = self._checkpoint.topics
        needed = self._still_needed(mark).ends
        unfinished = [name for name in needed if not self._checkpoint.has_read(name, mark)]
        if not unfinished:
            return False

        for name, state in kafka.describe(unfinished).items():
            for start, partition in zip(state.starts, topics[name].partitions, strict=False):
                if start > partition.offset:
                    return True
        return False

    def _find_delivered_before(self, round_: Round, name: str, numbers: PositionSet) -> PositionSet:
        """Return the previously delivered rows whose records retention or compaction must have removed."""
        checkpoint, stored = self._checkpoint, self._stored
        topic = checkpoint.topics[name]
        if stored.topics.get(name, TopicProgress()).id != topic.id:
            return PositionSet()

        found_before = (
            (numbers & checkpoint.unresolved).up_to(stored.position)
            - stored.unresolved
            - stored.holes
            - self._delivered_earlier
        )

        gone = found_before & checkpoint.positions(Outcome.UNKNOWN, reason=ReasonCode.KEY_DELETED)
        if found_before - gone and any(partition.expired_position for partition in topic.partitions):
            candidates = self._rows.read_keys_and_times(found_before - gone, keyed=self._routing.keyed)
            by_size = round_.kafka.read_retention(name).by_size
            gone |= expiry.expired_by_now(
                topic.partitions, candidates, round_.read_retained_since(name), by_size=by_size
            )
        return gone

    def _missed_before(self, name: str) -> PositionSet:
        """Return the rows of a topic that the stored checkpoint shows to be missing.

        An in-flight or seemingly expired row is returned if the checkpoint lists it as missing. A row whose
        record appears to have expired is also returned if all expired records were read earlier and none of
        them matched the row.
        """
        checkpoint, stored = self._checkpoint, self._stored
        numbers = self._by_topic[name]
        topic = checkpoint.topics[name]
        expired = checkpoint.positions(Outcome.UNKNOWN, reason=ReasonCode.EXPIRED_UNREAD)
        expired |= checkpoint.positions(Outcome.UNKNOWN, reason=ReasonCode.REMOVED_EARLY)
        missed = numbers & (checkpoint.in_flight | expired) & stored.positions(Outcome.MISSING)

        earlier = stored.topics.get(name, TopicProgress())
        pairs = list(zip(earlier.partitions, topic.partitions, strict=False))
        if pairs and earlier.id == topic.id and all(then.offset >= now.start for then, now in pairs):
            unfound = numbers - (numbers.up_to(stored.position) - stored.in_flight)
            unfound -= unfound.up_to(max(then.expired_position for then, _ in pairs))
            missed |= unfound & expired
        return missed

    def _find_removed_after_delivery(self, name: str) -> PositionSet:
        """Return the previously delivered rows whose records Kafka has removed early.

        The partition must confirm this: either it is empty, or its oldest record is newer than the row.
        """
        checkpoint, stored = self._checkpoint, self._stored
        topic, earlier = checkpoint.topics[name], stored.topics.get(name, TopicProgress())
        pairs = zip(earlier.partitions, topic.partitions, strict=False)
        if earlier.id != topic.id or any(now.offset < then.offset for then, now in pairs):
            return PositionSet()  # the topic was deleted or truncated, which retention never does

        numbers = self._by_topic[name]
        found_before = stored.delivered_among(numbers)
        found_before |= numbers & stored.positions(Outcome.UNKNOWN, reason=ReasonCode.REMOVED_AFTER_DELIVERY)

        missing = found_before & checkpoint.positions(Outcome.MISSING)
        candidates = self._rows.read_keys_and_times(missing, keyed=self._routing.keyed)
        older = found_before & checkpoint.positions(Outcome.UNKNOWN, reason=ReasonCode.REMOVED_EARLY)
        return older | expiry.in_emptied_partition(topic.partitions, candidates)

    def _under_former_name(self, name: str) -> PositionSet:
        """Return the unresolved rows that were delivered before `kafka.topic` was changed."""
        checkpoint, stored = self._checkpoint, self._stored
        unfound = self._by_topic[name] & checkpoint.positions(*UNRESOLVED)
        known = unfound & stored.positions(Outcome.UNKNOWN, reason=ReasonCode.TOPIC_RENAMED)
        if not stored.renamed_after:
            return known
        return known | stored.delivered_among(unfound.up_to(stored.renamed_after))

    def _find_once_delivered(self) -> list[tuple[str, ReasonCode, PositionSet]]:
        """Return the previously delivered rows whose records were removed early or sent to a former topic.

        Their only evidence of delivery is the stored checkpoint, which may be wrong, so these rows become
        unknown. They are grouped by topic and reason. Rows outside the selection are included.
        """
        groups = []
        for name in self._by_topic:
            renamed = self._under_former_name(name) - self._delivered_earlier
            removed = self._find_removed_after_delivery(name) - self._delivered_earlier - renamed
            groups.append((name, ReasonCode.TOPIC_RENAMED, renamed))
            groups.append((name, ReasonCode.REMOVED_AFTER_DELIVERY, removed))
        return groups

    def _conclude(self) -> Comparison:
        checkpoint, rows = self._checkpoint, self._rows
        duplicated = max(0, self._matched - checkpoint.delivered)
        once_delivered = self._find_once_delivered()

        checkpoint.clear_outcome(self._all - self._wanted)
        for name, reason, numbers in once_delivered:
            checkpoint.set_outcome(Outcome.UNKNOWN, name, reason, numbers, rows.state.at)

        delivered = self._wanted - checkpoint.in_flight - checkpoint.positions(*Outcome)
        delivered_earlier = self._delivered_earlier & checkpoint.unresolved
        checkpoint.clear_outcome(delivered_earlier)
        checkpoint.delivered = len(delivered) + len(delivered_earlier)

        for name in self._by_topic:
            checkpoint.set_outcome(
                Outcome.MISSING, name, ReasonCode.NONE, self._missed_before(name), rows.state.at
            )

        kept_since = kept_rows.kept_since(rows.state.trigger, self._stored.late_trigger)
        status = _read_status(checkpoint, rows, kept_since)
        lost = self._stored.positions(Outcome.MISSING, reason=ReasonCode.TOPIC_DELETED)
        return Comparison(
            rows,
            self._wanted,
            checkpoint,
            delivered,
            delivered_earlier,
            lost,
            status,
            duplicated,
            self._earliest,
        )
