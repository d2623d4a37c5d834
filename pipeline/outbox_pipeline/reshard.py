"""Change the number of shards of a live outbox without losing events or reordering an aggregate's events.

1. Prepare: create a publication and a slot for each new shard.
2. Cut over: add the table to the new publications, and wait for the transactions that were open then. In one
   transaction, advance the new slots to the end of the WAL and take the table out of the old publications.
   Transactions that committed earlier are in the old slots, and later ones are in the new slots.
3. Drain: wait until the old connectors have delivered all their rows, then remove them.
4. Start the new connectors. Starting them sooner could deliver an aggregate's events out of order.

An interrupted reshard can be resumed by running it again. `shard_layout` detects the completed steps.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any, LiteralString

import psycopg
from psycopg import sql

from outbox_connectors.definition import Definition
from outbox_connectors.definition_file import sections
from outbox_connectors.errors import Failed, Refused, UsageError
from outbox_connectors.shared.postgres import table_locks
from outbox_connectors.shared.service import backoff
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import provision
from outbox_pipeline import sql as statements
from outbox_pipeline.connect import registration, restart_guard
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.database_checks import server
from outbox_pipeline.destinations.kafka import event_topics
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import (
    auxiliary,
    debezium_connector,
    delivery_check,
    destroy,
    preflight,
    publications,
    shards,
    tables,
)
from outbox_pipeline.provision.debezium_connector import refuse_old_versions
from outbox_pipeline.provision.pipeline import apply_slots_and_topics, refuse_blocked, steps
from outbox_pipeline.recovery import missing_rows, recover
from outbox_pipeline.servers import Connection, postgres
from outbox_pipeline.servers.plan import APPLY, State
from outbox_pipeline.servers.postgres import catalog, lsn, shard_layout, slots
from outbox_pipeline.servers.postgres.open_writers import TransactionStaysOpen
from outbox_pipeline.servers.postgres.positions import RECOVER, UNFINISHED_OFFSET
from outbox_pipeline.servers.postgres.shard_layout import ShardPhase
from outbox_pipeline.servers.state import gap_table, publisher
from outbox_pipeline.servers.state.publisher import Publisher
from outbox_pipeline.switching import cutover, switch
from outbox_pipeline.switching.cutover import detach

LOCK_SECONDS = 3.0  # time allowed for the session of a killed command to close
OFFSET_SECONDS = 60.0  # time allowed for a stopped task to store its last offset
POLL_SECONDS = 0.1
_CAPTURE_KINDS = (publications.KIND, auxiliary.HEARTBEAT, slots.KIND, debezium_connector.KIND)


@dataclass(frozen=True, slots=True)
class ReshardPlan:
    """The remaining steps to change from the `live` shard layout to the `wanted` layout."""

    live: Definition
    wanted: Definition
    abandoned: tuple[Definition, ...]  # shards left by an unfinished reshard to a different count
    retired: tuple[Definition, ...]  # old shards that remain after a completed cutover
    open_transactions: tuple[catalog.OpenTransaction, ...]

    @property
    def cuts_over(self) -> bool:
        return self.live != self.wanted

    @property
    def writers_wait(self) -> str:
        if not self.cuts_over:
            return "writers do not wait"
        oldest = (
            f"the oldest is {self.open_transactions[0]}" if self.open_transactions else "none is open now"
        )
        return (
            "writers wait once, for about a second. If their open transactions finish in that time, no event "
            "is delivered twice. Before that, reshard waits for open transactions without blocking writers "
            f"({oldest})"
        )

    def steps(self) -> Iterator[str]:
        if self.abandoned:
            yield f"remove the objects that an earlier reshard prepared for {_connectors(self.abandoned)}"
        if self.cuts_over:
            yield f"create publication, slot and heartbeat topic for {_connectors(self.wanted.shards)}"
            yield f"move {self.live.outbox.table} to the new publications"
        if old := self.live.shards if self.cuts_over else self.retired:
            yield f"let {_connectors(old)} deliver the remaining rows; new rows are delivered afterwards"
            yield "remove the old connectors, slots, publications and heartbeat topics"
        yield f"start {_connectors(self.wanted.shards)} if necessary, and wait for a canary through each"

    def document(self) -> dict[str, Any]:
        return {
            "from": (self.retired[0] if self.retired else self.live).postgres.shards,
            "to": self.wanted.postgres.shards,
            "steps": list(self.steps()),
            "writers_wait": self.writers_wait,
        }


def _connectors(shards: tuple[Definition, ...]) -> str:
    first, last = shards[0].connect.connector, shards[-1].connect.connector
    return f"connector {first}" if first == last else f"connectors {first} to {last}"


def hold_lock(pipeline: Pipeline) -> AbstractContextManager[None]:
    """Return a context manager that holds the pipeline's lock. Call `plan` and `reshard` inside it.

    If another session holds the lock, entering waits for up to LOCK_SECONDS and then raises Refused.
    """
    return pipeline.hold_lock(LOCK_SECONDS, Refused)


def plan(pipeline: Pipeline, count: int) -> ReshardPlan:
    """Plan the change from the current number of shards to `count`. Changes nothing.

    Raises UsageError if the definition does not support `count` shards, and Refused if a step would fail.
    """
    conn, definition = pipeline.conn, pipeline.definition
    wanted, where = definition.with_shards(count), f"pipeline {definition.pipeline}"
    cutover.refuse_operator(definition)
    if found := sections.unshardable_key(wanted):
        raise UsageError(f"cannot have {count} shards: {found[0]}", where=where, remedy=found[1])
    if publisher.read_current(conn, definition) is Publisher.RELAY:
        raise Refused(
            "a relay publishes this outbox", where=where, remedy=f"run {outboxctl('switch --to cdc')} first"
        )
    refuse_old_versions(pipeline)
    switch.refuse_unfinished(pipeline)
    layout = shard_layout.read(conn, definition)
    active, retired = layout.counts(ShardPhase.ACTIVE), layout.having(ShardPhase.DRAINING, ShardPhase.DRAINED)
    if not active:
        raise Refused("there is no slot to reshard", where=where, remedy=str(APPLY))
    if len(active) > 1 or (retired and active != [count]):
        shard_layout.refuse_other(conn, wanted)
    live, prepared = definition.with_shards(active[0]), layout.having(ShardPhase.PREPARED)
    if live != wanted:
        _check_old(pipeline.of(live))
        _check_new(pipeline.of(live), wanted)
    return ReshardPlan(
        live,
        wanted,
        abandoned=tuple(one.definition(live) for one in prepared if one.shard.count != count),
        retired=tuple(one.definition(live) for one in retired),
        open_transactions=restart_guard.read_open_transactions(conn, live.shards[0].postgres.publication),
    )


def _check_old(live: Pipeline) -> None:
    lost = auxiliary.describe_recorded_loss(live)
    for shard in live.shards:
        found, name = recover.diagnose(shard), shard.definition.postgres.publication
        if found.broken or lost:
            cause = found.cause if found.broken else lost
            raise Refused(f"the pipeline must be repaired first: {cause}", remedy=str(RECOVER))
        publication = catalog.read_publication(live.conn, name)
        if publication and (not publication.ours or publications.other_tables(publication, shard.definition)):
            raise Refused(
                "cannot be replaced: it belongs to another role, or publishes other tables too",
                where=f"publication {name}",
                remedy="connect as the publication's owner, and make sure it contains only the outbox",
            )
    planned = [step.plan() for step in steps(live)]
    for one in planned:
        if one.kind in _CAPTURE_KINDS and one.state is not State.PRESENT:
            remedy = f"finish an interrupted switch, or see {outboxctl('plan')}"
            raise Refused(one.why or f"is {one.state}", where=f"{one.kind} {one.name}", remedy=remedy)
    refuse_blocked(planned, Refused)


def _check_new(live: Pipeline, wanted: Definition) -> None:
    """Check that the shards in `wanted` can be created, and raise Refused if they cannot.

    The old slots are dropped only later, so the server must have room for the old and the new slots at the
    same time.
    """
    conn = live.conn
    missing = sum(catalog.read_slot(conn, shard.postgres.slot) is None for shard in wanted.shards)
    more = max(0, wanted.postgres.shards - live.definition.postgres.shards)
    room = server.plan(server.read(conn), new_slots=missing, new_senders=more)
    objects = (
        step.plan() for step in provision.postgres_steps(live.of(wanted)) if step.kind == publications.KIND
    )
    refuse_blocked((shards.plan_shards(conn, wanted), room, *objects), Refused)
    preflight.check_slot_rights(conn, wanted)
    topic_steps = (step for step in steps(live.of(wanted)) if step.kind == event_topics.KIND)
    event_topics.validate(wanted, [step.plan() for step in topic_steps])
    for name in (shard.connect.connector for shard in wanted.shards):
        if live.client.config(name) is not None:
            problem = "already exists and could deliver new events before older ones"
            raise Refused(
                problem, where=f"connector {name}", remedy="find out who registered it, and delete it"
            )


def reshard(pipeline: Pipeline, planned: ReshardPlan, *, since: datetime | None = None) -> float:
    """Execute a reshard plan, and return how many seconds writers were blocked.

    The caller must hold the pipeline's lock from planning until this function returns.

    `since` matters only if an old shard cannot deliver its remaining events, for example because its slot is
    lost. Those events are then published from the outbox table, except the ones older than `since`.

    To resume, make a new plan and call this function again. May raise Failed, Refused or Unreachable.
    """
    conn, live, wanted, waited = pipeline.conn, pipeline.of(planned.live), pipeline.of(planned.wanted), 0.0
    for shard in map(pipeline.of, planned.abandoned):
        destroy.remove_shard(shard)
    if planned.cuts_over:
        cutover.await_writers(pipeline, new_slot=True)
        try:
            prepare(wanted)
            # After the cutover, new events wait for the old connectors, so let those clear their backlog.
            cutover.wait_for_canary(live)
            waited = cut_over(live, planned.wanted)
        except (TransactionStaysOpen, table_locks.TableBusy):
            for shard in wanted.shards:
                destroy.remove_shard(shard)
            raise
        pipeline.on_progress(
            f"new rows go to the new slots; writers waited for at most {waited * 1000:.0f} ms"
        )
    for shard in _read_shards_in(wanted, ShardPhase.DRAINING):
        _drain(shard, since)
        gap_table.move(conn, shard.definition, planned.wanted.shards[0])
        _store_phase(conn, shard.definition, ShardPhase.DRAINED)
    for shard in _read_shards_in(wanted, ShardPhase.DRAINED):
        destroy.remove_shard(shard)
    for shard in wanted.shards:
        _start(shard)
    cutover.wait_for_canary(wanted)
    for text in auxiliary.read_loss_warnings(wanted):
        pipeline.on_progress(f"warning: {text}")
    return waited


def prepare(wanted: Pipeline) -> None:
    """Create the publications (without the outbox), the slots and the topics of new shards. Idempotent."""
    conn = wanted.conn
    via_root = sql.Literal(publications.needs_root(wanted.definition))
    for shard in wanted.definition.shards:
        if catalog.read_publication(conn, shard.postgres.publication) is None:
            with conn.transaction():
                _run(conn, shard, "reshard_create_publication", via_root=via_root)
                _store_phase(conn, shard, ShardPhase.PREPARED)
        if slots.is_lost(conn, shard.postgres.slot):  # it has never held a row
            slots.drop(conn, shard.postgres.slot)
    apply_slots_and_topics(wanted)


def cut_over(live: Pipeline, wanted: Definition) -> float:
    """Move the outbox table from the old shards' publications to the new ones.

    A transaction that is open at that moment appears in full in the new slots, and its first rows may also be
    in the old slots. To avoid these duplicates, writes are blocked for about a second. Returns the actual
    duration in seconds. If TransactionStaysOpen or TableBusy is raised, the old shards remain live.
    """
    conn, table = live.conn, tables.identifier(live.definition.outbox.table)

    def add() -> None:
        for shard in wanted.shards:
            with suppress(psycopg.errors.DuplicateObject), conn.transaction():  # by an interrupted run
                _run(conn, shard, "add_table_to_publication", table=publications.member(shard))

    def move(other: Connection) -> tuple[float, bool]:
        for shard in live.definition.shards:
            _run(conn, shard, "reshard_drop_table", table=table)
            _store_phase(conn, shard, ShardPhase.DRAINING)
        for shard in wanted.shards:
            _store_phase(conn, shard, ShardPhase.ACTIVE)
        began = time.monotonic()
        alone = _hold_writers(conn, table)
        # Advance before the commit, so that an interruption cannot leave the same rows in old and new slots.
        cutover.advance_slots(other, wanted, cutover.read_log_end(other))
        return began, alone

    table_locks.run(conn, [table], add, on_progress=live.on_progress)
    cutover.await_writers(live, new_slot=False)  # their earlier rows are not in the new publications
    with postgres.connect_as_admin(wanted, "outboxctl reshard") as other:
        cutover.advance_slots(other, wanted, cutover.read_log_end(other))  # writers need not wait for this
        began, alone = table_locks.run(conn, [table], lambda: move(other), on_progress=live.on_progress)
    if not alone:
        live.on_progress(
            "events from currently open transactions may be delivered twice; an inbox skips duplicates"
        )
    return time.monotonic() - began


def _hold_writers(conn: Connection, table: sql.Identifier) -> bool:
    """Block writers until this transaction ends. Return False if the lock cannot be acquired."""
    try:
        with conn.transaction():
            conn.execute(statements.compose("cutover_lock_outbox", table=table))
    except (psycopg.errors.LockNotAvailable, psycopg.errors.DeadlockDetected):
        return False
    return True


def _drain(shard: Pipeline, since: datetime | None) -> None:
    """Deliver the remaining rows of an old shard to Kafka, and stop the shard's connector.

    If the connector cannot deliver them, for example because its slot is lost, this function publishes the
    missing rows from the outbox table, except those older than `since`.
    """
    client, name, found = shard.client, shard.connector, recover.diagnose(shard)
    if found.broken:
        shard.on_progress(found.cause)
        detach(shard, lambda _: client.set_offset(name, UNFINISHED_OFFSET), again="reshard")
        missing_rows.publish_all(shard, found.cause, since=since)
        return
    status = client.status(name)
    if status is None or not registration.is_working(status):
        debezium_connector.register(shard)
    client.resume(name)  # the status may not show yet that an interrupted run has stopped it
    last = delivery_check.send_canary(shard)
    client.stop(name)  # a task stores its offset when it stops; a running one by default only once a minute
    _await_offset(client, name, lsn.parse(last.lsn))
    shard.on_progress(f"connector {name} has delivered all its rows")


def _await_offset(client: ConnectClient, name: str, position: int) -> None:
    """Wait until the connector's stored offset reaches `position`, the WAL position of a canary.

    Reaching that offset proves that Kafka has all earlier records. Seeing the canary in Kafka would not prove
    it, because earlier records may still be on their way to other partitions. Raises Failed after
    OFFSET_SECONDS.
    """
    for _ in backoff.pace_attempts(OFFSET_SECONDS, POLL_SECONDS):
        stored = client.offsets(name)
        # The last record may be an early row of a transaction that has committed after the canary.
        if stored is not None and max(stored.resume_at or 0, stored.lsn_commit or 0) >= position:
            return
    raise Failed(
        "stopped before Kafka acknowledged all its records",
        where=f"connector {name}",
        remedy="check the brokers, then run this command again",
    )


def _start(shard: Pipeline) -> None:
    found = recover.diagnose(shard)
    if found.broken:
        raise Refused(
            found.cause, remedy=f"with postgres.shards: {shard.definition.postgres.shards}, run {RECOVER}"
        )
    if shard.client.config(shard.connector) is None:
        debezium_connector.register(shard)


def _read_shards_in(pipeline: Pipeline, phase: ShardPhase) -> list[Pipeline]:
    found = shard_layout.read(pipeline.conn, pipeline.definition).having(phase)
    return [pipeline.of(one.definition(pipeline.definition)) for one in found]


def _store_phase(conn: Connection, shard: Definition, phase: ShardPhase) -> None:
    _run(conn, shard, "comment_on_publication", comment=sql.Literal(phase.comment))


def _run(conn: Connection, shard: Definition, name: LiteralString, **parts: sql.Composable) -> None:
    publication = sql.Identifier(shard.postgres.publication)
    conn.execute(statements.compose(name, publication=publication, **parts))
