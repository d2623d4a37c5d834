"""Compare a range of rows with Kafka all at once. It uses the same rounds as a step, on one snapshot."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import datetime
from math import inf

import psycopg
from psycopg import sql

from outbox_connectors.definition import CaptureShard, Definition
from outbox_connectors.record import time_text
from outbox_pipeline import sql as statements
from outbox_pipeline.reconciliation.checkpoint import EVERYTHING, Checkpoint, Mark, TopicProgress
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.reconciler import APPLICATION, UNKEPT, Reconciler
from outbox_pipeline.reconciliation.records import OnRecords, RecordIds
from outbox_pipeline.reconciliation.rounds import Round, Routing, lender, pauses
from outbox_pipeline.reconciliation.rows import Rows, open_session, read_state
from outbox_pipeline.reconciliation.standing import OutboxRow, Outcome, Standing
from outbox_pipeline.servers import postgres, shard_layout
from outbox_pipeline.servers.outbox_shape import OutboxShape, beside_parameters


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of `compare`. Its rows can be read until the `with` block ends."""

    _rows: Rows
    _all: PositionSet
    _checkpoint: Checkpoint
    _unfound: PositionSet
    standing: Standing
    duplicated: int  # records beyond the first of their row

    @property
    def written(self) -> int:
        return len(self._all)

    def rows(self, *outcomes: Outcome) -> Iterator[list[OutboxRow]]:
        """Yield the rows with these outcomes in batches, in the order in which they were written."""
        checkpoint = self._checkpoint
        wanted = checkpoint.positions(*outcomes)
        if Outcome.IN_FLIGHT in outcomes:
            wanted |= checkpoint.in_flight
        if Outcome.DELIVERED in outcomes:
            wanted |= self._all - checkpoint.in_flight - checkpoint.positions(*Outcome)
        return self._rows.listed(wanted)

    def without_record(self, *, lost: bool = True) -> Iterator[list[OutboxRow]]:
        """Yield the rows whose records are not on Kafka now, even if they were delivered.

        Without `lost`, those are left out whose records never arrived, or have not arrived yet.
        """
        never = self._checkpoint.positions(Outcome.MISSING) | self._checkpoint.in_flight
        return self._rows.listed(self._unfound if lost else self._unfound - never)


@contextmanager
def compare(
    definition: Definition,
    *,
    since: datetime | None = None,
    before: datetime | None = None,
    after: int | None = None,
    shard: CaptureShard | None = None,
    wait: float = 0.0,
    final: bool = False,
    tick: Callable[[], object] | None = None,
    on_records: OnRecords = lambda records, with_row: None,
    messages: bool = False,
    other_topics: Iterable[str] = (),
    lock_holder: int | None = None,
) -> Iterator[Comparison]:
    """Compare the rows of the outbox and its history with the whole of their topics. Stores nothing.

    The rows are those that occurred from `since` and before `before`, with a position above `after`, of one
    `shard`. They are read from one snapshot, which is held until the block ends.

    It waits up to `wait` seconds for rows in flight. `final` says that the publisher is stopped, so that no
    row is in flight. `on_records` gets the records with an id, also those of `other_topics`, and their
    `messages` if that is set. For `tick` and `lock_holder` see `Reconciler`,
    whose checkpoint decides what the topics no longer show. Raises OutboxError.
    """
    whole = definition.whole
    with Reconciler(whole, store=False) as reconciler:
        stored = reconciler.stored_checkpoint()
    with postgres.as_admin(whole, APPLICATION) as conn:
        try:
            shape = open_session(conn, whole, 0)
            shape.require("comparing rows with Kafka", "id")
            conn.autocommit = False
            conn.execute(statements.get("audit_set_snapshot"))
            condition = _condition(shape, since, before, after, shard)
            rows = Rows(conn, whole, shape, read_state(conn, whole, shape), condition)
            if rows.share_positions():  # then only their physical places tell the rows apart
                rows, stored = Rows(conn, whole, shape, replace(rows.state, sequence=None), condition), None
            routing = Routing.of(whole, shape)
            if since:
                routing = replace(routing, form=replace(routing.form, since=time_text(since).encode()))
            run = _Run(whole, rows, routing, on_records, other_topics, stored)
            run.compare(wait, final, tick, lock_holder, keep=messages)
            found = run.result()
        except psycopg.Error as error:
            raise postgres.failure(error) from error
        yield found


def _condition(
    shape: OutboxShape,
    since: datetime | None,
    before: datetime | None,
    after: int | None,
    shard: CaptureShard | None,
) -> sql.Composable:
    of_shard = beside_parameters(shard_layout.condition(shard, shape.columns.get("aggregate_id", "")))
    limits = {"since": sql.Literal(since), "before": sql.Literal(before), "after": sql.Literal(after)}
    return shape.statement("reconcile_range", of_shard=of_shard, **limits)


class _Run:
    def __init__(
        self,
        definition: Definition,
        rows: Rows,
        routing: Routing,
        on_records: OnRecords,
        other_topics: Iterable[str],
        stored: Checkpoint | None,
    ) -> None:
        self._definition, self._rows, self._routing = definition, rows, routing
        self._on_records, self._matched = on_records, 0
        self._lsn = rows.log_end()
        by_topic = rows.by_topic(-EVERYTHING, EVERYTHING)
        self._all = PositionSet.union(by_topic.values())
        self._rewritten = rows.rewritten(stored.stamps, stored.position) if stored else PositionSet()
        if stored:
            stored.note_rewritten(
                self._rewritten, timed="occurred_at" in rows.shape.columns, at=rows.state.at
            )
        self._stored, self._checkpoint = stored, (stored or Checkpoint()).for_comparison()
        for name in other_topics:
            self._checkpoint.topics.setdefault(name, TopicProgress())
        self._checkpoint.admit(by_topic, self._all.last if self._all else 0)

    def compare(
        self,
        wait: float,
        final: bool,
        tick: Callable[[], object] | None,
        lock_holder: int | None,
        *,
        keep: bool,
    ) -> None:
        definition, rows, checkpoint = self._definition, self._rows, self._checkpoint
        checkpoint.relayed = not final and rows.is_relayed()
        deadline = inf
        with lender(definition)() as kafka:
            for _ in pauses(inf, tick, lambda: not checkpoint.relayed):
                rows.state = replace(
                    read_state(rows.conn, definition, rows.shape), sequence=rows.state.sequence
                )
                this = Round(
                    definition, self._routing, checkpoint, rows, kafka, inf, self._observe, keep, self._stored
                )
                vouched = [EVERYTHING] * definition.postgres.shards if final else this.vouched(lock_holder)
                mark = Mark(rows.state.at, vouched, this.ends(), checkpoint.position, [], self._lsn)
                checkpoint.marks = [mark]
                self._read_as_stored(this, mark)
                this.read(mark)
                this.judge(mark)
                deadline = min(deadline, time.monotonic() + wait)
                if not checkpoint.in_flight or time.monotonic() >= deadline:
                    break
        checkpoint.prove()

    def _read_as_stored(self, this: Round, mark: Mark) -> None:
        """Read the records that the stored checkpoint has read. They are not those of its missing rows."""
        checkpoint, stored = self._checkpoint, self._stored or Checkpoint()
        if lost := stored.positions(Outcome.MISSING) & checkpoint.in_flight:
            ends = {
                name: list(map(min, mark.ends[name], one.offsets))
                for name, one in stored.topics.items()
                if name in mark.ends and one.id == checkpoint.topics[name].id
            }
            checkpoint.in_flight -= lost
            this.read(replace(mark, ends=ends))
            checkpoint.in_flight |= lost

    def _observe(self, batch: RecordIds, with_row: list[int]) -> None:
        self._matched += len(with_row)
        self._on_records(batch, with_row)

    def result(self) -> Comparison:
        checkpoint, rows, stored = self._checkpoint, self._rows, self._stored
        duplicated = max(0, self._matched - checkpoint.delivered)
        unfound = checkpoint.in_flight | checkpoint.positions(*Outcome)
        if stored:
            checkpoint.learn_from(stored, self._rewritten)
        standing = checkpoint.standing(rows.state.at)
        standing = replace(standing, missing_ids=rows.first_ids(checkpoint.positions(Outcome.MISSING)))
        emptied = rows.state.deleted and not self._all and not rows.is_relayed()
        if stored.unkept_at if stored and stored.position else emptied:
            standing = replace(standing, unavailable=UNKEPT[0], remedy=UNKEPT[1])
        return Comparison(rows, self._all, checkpoint, unfound, standing, duplicated)
