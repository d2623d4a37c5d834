"""Compare a range of rows with Kafka all at once. It uses the same rounds as a step, on one snapshot."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import datetime
from math import inf

import psycopg
from confluent_kafka import Message
from psycopg import sql

from outbox_connectors.definition import CaptureShard, Definition
from outbox_pipeline import sql as statements
from outbox_pipeline.reconciliation.checkpoint import EVERYTHING, Checkpoint, Mark
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.reconciler import APPLICATION, Reconciler
from outbox_pipeline.reconciliation.rounds import POOLS, Round, Routing, borrowed, pauses
from outbox_pipeline.reconciliation.rows import Rows, open_session, read_state
from outbox_pipeline.reconciliation.standing import OutboxRow, Outcome, Standing
from outbox_pipeline.servers import postgres, shard_filter
from outbox_pipeline.servers.outbox_shape import OutboxShape, beside_parameters


@dataclass(slots=True)
class Comparison:
    """The result of `compare`. Its rows can be read until the `with` block ends."""

    _rows: Rows
    _all: PositionSet
    _checkpoint: Checkpoint
    standing: Standing = field(default_factory=Standing)
    duplicated: int = 0  # records beyond the first of their row
    unexpected: int = 0  # records with an id and without a row in the range

    @property
    def written(self) -> int:
        """The number of rows in the range."""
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
    on_records: Callable[[list[Message]], None] | None = None,
    lock_holder: int | None = None,
) -> Iterator[Comparison]:
    """Compare the rows of the outbox and its history with the whole of their topics. Stores nothing.

    The rows are those that occurred from `since` and before `before`, with a position above `after`, of one
    `shard`. They are read from one snapshot, which is held until the block ends.

    It waits up to `wait` seconds for rows in flight. `final` says that the publisher is stopped, so that no
    row is in flight. `on_records` gets the first record of each row. For `tick` and `lock_holder` see
    `Reconciler`, whose checkpoint decides what the topics no longer show. Raises OutboxError.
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
            found = _run(whole, rows, wait, final, tick, on_records, lock_holder)
            if stored:
                found._checkpoint.learn_from(stored)
            missing = rows.first_ids(found._checkpoint.positions(Outcome.MISSING))
            found.standing = replace(found._checkpoint.standing(rows.state.at), missing_ids=missing)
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
    of_shard = beside_parameters(shard_filter.condition(shard, shape.columns.get("aggregate_id", "")))
    limits = {"since": sql.Literal(since), "before": sql.Literal(before), "after": sql.Literal(after)}
    return shape.statement("reconcile_range", of_shard=of_shard, **limits)


def _run(
    definition: Definition,
    rows: Rows,
    wait: float,
    final: bool,
    tick: Callable[[], object] | None,
    on_records: Callable[[list[Message]], None] | None,
    lock_holder: int | None,
) -> Comparison:
    checkpoint = Checkpoint(relayed=not final and rows.is_relayed())
    lsn, routing = rows.log_end(), Routing.of(definition, rows.shape)
    by_topic = rows.by_topic(-EVERYTHING, EVERYTHING)
    found = Comparison(rows, PositionSet.union(by_topic.values()), checkpoint)
    checkpoint.admit(by_topic, found._all.last if found._all else 0)
    del by_topic

    def observe(records: int, matched: int, first: list[Message]) -> None:
        found.duplicated += matched
        found.unexpected += records - matched
        if on_records:
            on_records(first)

    def ticked() -> bool:
        if tick and not checkpoint.relayed:
            tick()
        return True

    with borrowed(POOLS.of(definition.kafka), definition) as kafka:
        deadline = inf
        for _ in pauses(inf, ticked):
            rows.state = read_state(rows.conn, definition, rows.shape)
            this = Round(definition, routing, checkpoint, rows, kafka, inf, observe, bool(on_records))
            vouched = [EVERYTHING] * definition.postgres.shards if final else this.vouched(lock_holder)
            mark = Mark(rows.state.at, vouched, this.ends(), checkpoint.position, [], lsn)
            checkpoint.marks = [mark]
            this.read(mark)
            this.judge(mark)
            deadline = min(deadline, time.monotonic() + wait)
            if not checkpoint.in_flight or time.monotonic() >= deadline:
                break
    checkpoint.prove()
    found.duplicated = max(0, found.duplicated - checkpoint.delivered)
    return found
