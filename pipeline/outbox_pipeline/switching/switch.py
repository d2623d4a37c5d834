"""Change the publisher of a live outbox without losing events.

To switch to the relay:

1. Move the rows that are already in Kafka from the outbox to the relay's history table. Repeat that for the
   rows that were written meanwhile, until few remain.
2. Stop the connector, and move the last rows that it has published. The relay will publish the others.
3. Drop the replication slot.

To switch to the connector:

1. Lock out the relay's workers and create a replication slot.
2. Advance the slot past all committed rows. This moment is the cutover.
3. Use the relay to publish the rows committed before the cutover.
4. Start the connector, which publishes the rows committed after the cutover.

If a worker has a batch in flight in step 1, that batch is published again in step 3.

To resume an interrupted switch, run it again. It inspects the servers to see which steps are done.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from math import inf
from threading import Event
from typing import LiteralString

import psycopg
from psycopg import sql

from outbox_connectors.errors import Failed, Refused
from outbox_connectors.shared.service import backoff
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import provision
from outbox_pipeline import sql as statements
from outbox_pipeline.connect import registration
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import indexes, preflight, tables
from outbox_pipeline.provision.debezium_connector import refuse_old_versions
from outbox_pipeline.provision.pipeline import apply_steps, final_steps, table_steps
from outbox_pipeline.reconciliation import (
    OutboxRow,
    Outcome,
    Reconciler,
    ResumePoint,
    compare,
    delivery,
    find_in_outbox,
)
from outbox_pipeline.reconciliation.checkpoint import Checkpoint, TopicProgress
from outbox_pipeline.reconciliation.expiry import PartitionProgress
from outbox_pipeline.reconciliation.position_set import PositionSet
from outbox_pipeline.reconciliation.rounds import kafka_lender
from outbox_pipeline.relay import RelaySettings, admission, relay_objects
from outbox_pipeline.relay.wakeup import Waiter
from outbox_pipeline.relay.worker import RelayWorker
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.kafka import open_administrator
from outbox_pipeline.servers.postgres import (
    catalog,
    delete_trigger,
    open_writers,
    outbox_shape,
    row_format,
    shard_layout,
    slot_events,
    slots,
    snapshots,
)
from outbox_pipeline.servers.postgres.open_writers import TransactionStaysOpen
from outbox_pipeline.servers.postgres.outbox_shape import EventId, OutboxShape
from outbox_pipeline.servers.state import gap_table, publisher
from outbox_pipeline.servers.state.publisher import Publisher
from outbox_pipeline.servers.state.relay_names import RelayNames, blocked, relay_names
from outbox_pipeline.switching import cutover, older_rows
from outbox_pipeline.switching.cutover import detach

_Offsets = dict[str, TopicProgress]  # by topic
BATCH_ROWS = 5000
WORKERS_EXIT_SECONDS = 180.0
OPEN_WRITERS_SECONDS = 5.0  # this wait only shortens the pause, so the switch continues after a timeout
NO_CUTOVER_YET = -1  # stored instead of a position while a switch has begun but has no cutover yet


def move_to_relay(pipeline: Pipeline, *, delivered_until: int | None = None) -> int:
    """Switch the outbox from the connector to the relay. The relay must be started separately.

    The relay must not repeat what the connector has published. Rows whose ids are found in Kafka are
    therefore moved from the outbox to the history table. Most rows are moved while the connector is
    still running, so that delivery pauses only briefly. The switch works even if the slot was dropped
    or the database was restored. Returns the number of rows moved.

    Raises Refused if it is not known whether a row was delivered, for example because its record may have
    expired. All rows up to the position `delivered_until` are treated as delivered.

    Raises Failed if the relay is not set up or if the connector does not stop.
    """
    conn, definition, on_progress = pipeline.conn, pipeline.definition, pipeline.on_progress
    check_to_relay(pipeline)
    relay_objects.add_history(pipeline)
    with pipeline.hold_lock():
        shard_layout.refuse_other(conn, definition)  # a reshard may have held the lock
        if delivered_until is None:
            _refuse_older_rows(pipeline)
            moved = 0
        else:
            moved = _archive_until(pipeline, delivered_until)
        swept, read_until = _archive_while_connector_runs(pipeline)
        moved += swept
        on_progress(f"{moved:,} delivered, superseded or written-off rows moved to the history table")
        if not is_relayed(pipeline):
            # The offset belongs to the slot, which is dropped too.
            for shard in pipeline.shards:
                detach(shard, shard.client.reset_offsets, again="switch")
                on_progress(f"connector {shard.connector} is stopped")
                _record_events_without_rows(shard)
            moved += _archive_published(pipeline, read_until, refuses=False)  # nothing is published any more
            on_progress(
                f"{moved:,} delivered, superseded or written-off rows moved in total; "
                "the relay will publish the rest"
            )
        if slots.find_any(conn, definition):
            # Until the slot is dropped, the connector remains the stored publisher.
            publisher.write(conn, definition, Publisher.CDC, publisher.Why.SWITCH_TO_RELAY)
            _drop_slot(pipeline)
        _write_cutover(pipeline, None)
        publisher.write(conn, definition, Publisher.RELAY, publisher.Why.SWITCH_TO_RELAY)
        with suppress(psycopg.errors.InsufficientPrivilege):
            gap_table.mark_repaired(conn, definition)
    return moved


def _record_events_without_rows(shard: Pipeline) -> None:
    """Record a gap before the slot is dropped, if it may have held events that have no outbox row."""
    conn, definition = shard.conn, shard.definition
    if delivery.read_rows_kept(definition):
        return
    if _find_lost_slots(shard) or cutover.why_slot_has_more(conn, definition):
        cause = f"slot {shard.slot} was abandoned, and may have held events that have no outbox row"
        gap_table.record(conn, definition, gap_table.Gap(gap_table.EVENTS_MISSING, cause))


def is_relayed(pipeline: Pipeline) -> bool:
    """Return whether the relay is the outbox's publisher. Queries only PostgreSQL."""
    return publisher.read_current(pipeline.conn, pipeline.definition) is Publisher.RELAY


def check_to_relay(pipeline: Pipeline) -> None:
    """Check that the relay can take over from the connector. Changes nothing.

    Raises:

    - Failed if the relay has not been set up;
    - Refused if the relay cannot produce the same records as the connector;
    - Refused if a required privilege or topic is missing, or there is too little disk space;
    - Unreachable if a server does not respond.
    """
    definition = pipeline.definition
    check_relay(pipeline)
    if is_relayed(pipeline):
        # Only rows are moved, as after a restore. Such a pipeline may have no Kafka Connect at all.
        _check_preconditions(pipeline, changes_slots=False)
        return

    refuse_old_versions(pipeline)
    registration.refuse_other_form(definition, pipeline.client)
    _check_preconditions(pipeline)
    if reason := cutover.why_table_is_not_enough(pipeline):
        raise Refused(
            f"a relay cannot replace this connector: {reason}",
            where=f"connector {definition.connect.connector}",
            remedy="nothing was changed; keep the connector",
        )
    if not delete_trigger.is_enabled(pipeline.conn, definition.outbox.table):
        raise Refused(
            "the application may delete rows, and a relay cannot publish deleted rows",
            where=f"table {definition.outbox.table}",
            remedy=f"nothing was changed; {delete_trigger.OPT_IN} and run {outboxctl('apply')}",
        )


def check_to_cdc(pipeline: Pipeline) -> None:
    """Check the prerequisites for a switch to the connector. Changes nothing.

    Raises Refused if:

    - outbox rows are waiting behind a dead letter, because the connector would never publish them;
    - a relay is running, and this role may not terminate its sessions;
    - the connector's records would differ from the relay's;
    - `apply` would be unable to create an object, or privileges, topics or disk space are missing.

    Raises Failed if the relay is not set up or Kafka Connect rejects the connector's configuration, and
    Unreachable if a server does not respond.
    """
    definition = pipeline.definition
    check_relay(pipeline)
    registration.refuse_other_form(definition, pipeline.client)
    provision.check(pipeline, error=Refused)
    if is_relayed(pipeline):
        _refuse_waiting_rows(pipeline, "relay_count_blocked")
        check_may_stop_workers(pipeline.conn, relay_names(definition))
    _check_preconditions(pipeline)


def _check_preconditions(pipeline: Pipeline, *, changes_slots: bool = True) -> None:
    names = relay_names(pipeline.definition)
    wanted = {
        names.outbox: ("SELECT", "DELETE"),
        names.history: ("SELECT", "INSERT"),
        names.settings: ("SELECT", "UPDATE"),
    }
    preflight.check_before_cutover(pipeline, wanted, changes_slots=changes_slots)


def check_relay(pipeline: Pipeline) -> None:
    """Raise Failed or Refused if no relay can publish this outbox. Queries only PostgreSQL."""
    conn, definition, names = pipeline.conn, pipeline.definition, relay_names(pipeline.definition)
    cutover.refuse_operator(definition)
    shard_layout.refuse_other(conn, definition)
    tables.refuse_referenced(conn, definition.outbox.table)
    found, remedy = publisher.read_relay_settings(conn, names), f"run {outboxctl('relay --init')}"
    if found is None:
        raise Failed(f"outbox {definition.outbox.table} is not set up for a relay", remedy=remedy)
    if found[0] != definition.pipeline:
        raise Refused(f"the relay of pipeline {found[0]} publishes outbox {definition.outbox.table}")
    row_format.read(conn, definition)  # raises Refused if the records cannot be reproduced


def refuse_unfinished(pipeline: Pipeline) -> None:
    """Raise Refused if a switch from the relay to the connector is unfinished.

    When the switch is run again, it publishes the rows that remain in the outbox. If another command
    published those rows first, they would be sent twice.
    """
    relayed = relay_objects.read(pipeline.conn, relay_names(pipeline.definition)).settings
    if relayed and _read_cutover(pipeline) is not None:
        raise Refused(
            "a switch to the connector was interrupted",
            where=f"table {pipeline.definition.outbox.table}",
            remedy=f"run {outboxctl('switch --to cdc')} again, or --to relay if the slot is gone",
        )


def _statement(pipeline: Pipeline, name: LiteralString, **places: sql.Composable) -> sql.Composed:
    names = relay_names(pipeline.definition)
    places |= {"settings": names.qualified(names.settings), "dead_letter": names.qualified(names.dead_letter)}
    return statements.compose(name, blocked=blocked(names), **places)


def _read_cutover(pipeline: Pipeline) -> int | None:
    row = pipeline.conn.execute(_statement(pipeline, "switch_read_cutover")).fetchone()
    return row[0] if row else None


def _write_cutover(pipeline: Pipeline, until: int | None) -> None:
    pipeline.conn.execute(_statement(pipeline, "switch_write_cutover"), {"until": until})


def _drop_slot(pipeline: Pipeline) -> None:
    for shard in pipeline.shards:
        slots.drop(pipeline.conn, shard.slot)


def _archive_until(pipeline: Pipeline, position: int) -> int:
    shape = outbox_shape.read(pipeline.conn, pipeline.definition.outbox)
    query, moved = shape.statement("switch_read_ids_until"), 0
    while ids := [one for (one,) in pipeline.conn.execute(query, {"until": position, "limit": BATCH_ROWS})]:
        moved += _archive(pipeline, shape, ids)
    return moved


def _archive_while_connector_runs(pipeline: Pipeline) -> tuple[int, _Offsets | None]:
    """Archive published rows in repeated passes. Return the number moved and the Kafka offsets read.

    Passes stop once another one would gain little. The final pass, during which delivery is paused, then only
    has to read recent rows and records.
    """
    if is_relayed(pipeline):
        return _archive_published(pipeline, None, refuses=True), None

    total, previous = 0, inf
    read_until: _Offsets | None = None
    while True:
        ends = _read_topic_ends(pipeline)
        moved = _archive_published(pipeline, read_until, refuses=True)
        total += moved
        read_until = ends or read_until
        if moved <= BATCH_ROWS or moved > previous / 2:  # another sweep would gain little
            return total, read_until

        previous = moved
        pipeline.on_progress(f"{total:,} rows moved so far; vacuuming, then moving the newer rows")
        # Without a vacuum, the relay's first query would also have to scan all the deleted rows.
        names = relay_names(pipeline.definition)
        vacuumed = {"history": names.qualified(names.history), "table": names.qualified(names.outbox)}
        pipeline.conn.execute(_statement(pipeline, "switch_vacuum", **vacuumed))


def _read_topic_ends(pipeline: Pipeline) -> _Offsets | None:
    """Return the end offsets of the topics, or None if a writer's transaction stays open.

    Waits until every record before these offsets has a visible row, so that a later pass can match them all.
    The checkpoint's offsets are not used, because an incorrect checkpoint would make the relay publish events
    twice.
    """
    definition = pipeline.definition
    names = preflight.list_existing_topics(open_administrator(definition.kafka), definition)
    with kafka_lender(definition)() as kafka:
        described = kafka.describe(names)

    try:  # a commit can be published before it is visible, while it waits for a standby
        table = definition.outbox.table
        open_writers.wait(pipeline.conn, table, pipeline.on_progress, seconds=OPEN_WRITERS_SECONDS)
    except TransactionStaysOpen:
        return None
    return {
        name: TopicProgress(topic.id, list(map(PartitionProgress, topic.starts, topic.ends)))
        for name, topic in described.items()
    }


@snapshots.repeated_after_rewrite
def _archive_published(pipeline: Pipeline, read_until: _Offsets | None, *, refuses: bool) -> int:
    """Move the rows that the relay must not publish to the history table, and return their number.

    Records before `read_until` are skipped, because an earlier pass has read them. With `refuses`, Refused is
    raised if a row's delivery status is unknown. Callers pass this flag only before the connector is stopped.
    """
    conn, definition = pipeline.conn, pipeline.definition
    shape = outbox_shape.read(conn, definition.outbox)
    left = _read_positions(conn, shape)
    if not left:
        return 0

    resume_at = None
    if read_until is not None:
        with Reconciler(definition, store=False) as reconciler:
            stored = reconciler.load_checkpoint() or Checkpoint()
        resume_at = ResumePoint(replace(stored, topics=read_until, position=left.last, in_flight=left), left)
    with compare(
        definition,
        after=left.first - 1,
        final=True,
        lock_holder=conn.info.backend_pid,
        resume_at=resume_at,
        on_progress=pipeline.on_progress,
    ) as found:
        if refuses and not is_relayed(pipeline):
            _refuse_possibly_delivered(pipeline, found.rows(Outcome.UNKNOWN))
        batches = ([row.id for row in rows] for rows in found.rows(*delivery.DELETABLE))
        return sum(_archive(pipeline, shape, ids) for ids in batches)


def _read_positions(conn: Connection, shape: OutboxShape) -> PositionSet:
    with conn.transaction(), conn.cursor(binary=True) as cursor:
        conn.execute(statements.get("switch_set_index_scan"))
        chunks = cursor.stream(shape.statement("switch_read_positions"), {})
        return PositionSet.union(PositionSet.of(positions) for (positions,) in chunks)


@snapshots.repeated_after_rewrite
def _refuse_older_rows(pipeline: Pipeline) -> None:
    """Raise Refused if the relay would publish rows that may be older than an adopted connector."""
    conn, definition = pipeline.conn, pipeline.definition
    if definition.ownership.our_connector or is_relayed(pipeline):
        return

    with compare(definition, final=True, lock_holder=conn.info.backend_pid) as found:
        older = found.session().read_batches(older_rows.find(pipeline, found))
        _refuse_possibly_delivered(pipeline, older)


def _refuse_possibly_delivered(pipeline: Pipeline, batches: Iterator[list[OutboxRow]]) -> None:
    rows = find_in_outbox(pipeline.conn, pipeline.definition, batches)
    if positions := [row.position for row in rows]:
        shape = outbox_shape.read(pipeline.conn, pipeline.definition.outbox)
        raise Refused(
            f"{len(positions):,} rows (column {shape.columns['position']}: {positions[0]} to "
            f"{positions[-1]}) are in no topic, but may have been delivered; see {outboxctl('audit')} for "
            "details",
            where=f"table {shape.table}",
            remedy="run the command again with --delivered-until N, where N is the position of the last row "
            f"that your consumers have received; publish any later rows with {outboxctl('replay')} first",
        )


def _archive(pipeline: Pipeline, shape: OutboxShape, ids: list[EventId]) -> int:
    names, columns = relay_names(pipeline.definition), outbox_shape.column_list(shape.names)
    query = shape.statement("switch_archive", history=names.qualified(names.history), columns=columns)
    with delete_trigger.allow_deletes(pipeline.conn):
        return pipeline.conn.execute(query, {"ids": ids}).rowcount


def move_to_cdc(pipeline: Pipeline) -> int:
    """Switch publishing from the relay to the Debezium connector, and verify that delivery works.

    Terminates the database sessions of the relay's workers. The relay then refuses to run for as long as the
    connector's slot exists. No writer is blocked. Returns the number of pre-cutover rows that this call
    published.

    If TransactionStaysOpen is raised, the relay remains the publisher.

    Raises Refused in these cases, among others:

    - The relay is holding rows back because it could not publish an earlier row (a dead letter).
    - The slot is missing, and the outbox may still contain rows that the connector published earlier.
    """
    conn, definition, on_progress = pipeline.conn, pipeline.definition, pipeline.on_progress
    check_to_cdc(pipeline)
    relay_objects.add_history(pipeline)
    if slots.find_any(conn, definition) is None:
        # The relay keeps publishing during these steps.
        cutover.await_writers(pipeline, new_slot=True)
        steps = (*table_steps(pipeline, pruned=True), *final_steps(pipeline))
        apply_steps(pipeline, [step for step in steps if step.kind == indexes.KIND])
    with pipeline.hold_lock(), keep_workers_out(conn, relay_names(definition)):
        until = _read_cutover(pipeline)
        slot = slots.find_any(conn, definition)
        stored = publisher.read_stored(conn, definition)
        if until is None and slot is not None and stored is not Publisher.RELAY:
            return _keep_connector(pipeline)
        if until is None and slot is None:
            admission.admit_relay(conn, definition)  # refuses if a row was published already
        if until is None or until == NO_CUTOVER_YET:
            # Record that the switch has begun, so that a rerun does not mistake the new slot for a live one.
            _write_cutover(pipeline, NO_CUTOVER_YET)
            try:
                provision.apply_postgres(pipeline)
                until = _set_cutover(pipeline)
            except TransactionStaysOpen:
                _return_to_relay(pipeline)
                raise
            on_progress(f"the relay publishes the rows up to position {until}")
        elif lost := _find_lost_slots(pipeline):
            raise Refused(
                "the slot was lost during a switch",
                where=f"slot {lost[0]}",
                remedy=f"run {outboxctl('switch --to relay')}, then --to cdc again",
            )
        published_rows = _relay_remaining(pipeline, until)
        _start_connector(pipeline)
        _write_cutover(pipeline, None)
    return published_rows


def _find_lost_slots(pipeline: Pipeline) -> list[str]:
    live = {shard.slot: catalog.read_slot(pipeline.conn, shard.slot) for shard in pipeline.shards}
    return [name for name, slot in live.items() if slot is None or slot.lost]


def _keep_connector(pipeline: Pipeline) -> int:
    """Handle `outboxctl switch --to cdc` for an outbox that the connector already publishes.

    Resumes the connector if it is stopped, then verifies delivery. Raises Refused if the connector is stopped
    and has no stored offset. That state means that an earlier `switch --to relay` was interrupted.
    """
    client = pipeline.client
    names = (shard.connector for shard in pipeline.shards)
    stopped = [name for name in names if (status := client.status(name)) and status.state == "STOPPED"]
    for name in stopped:
        if client.offsets(name) is None:
            raise Refused(
                "an earlier switch to the relay was interrupted",
                where=f"connector {name}",
                remedy=f"finish it: run {outboxctl('switch --to relay')}, then --to cdc",
            )
    for name in stopped:
        client.resume(name)
    cutover.wait_for_canary(pipeline)
    return 0


def check_may_stop_workers(conn: Connection, names: RelayNames) -> None:
    """Raise Refused if a relay is running, and this role may not terminate its sessions. Changes nothing."""
    protected = conn.execute(statements.get("switch_find_protected_worker"), {"lock": names.lock}).fetchone()
    if protected is None:
        return

    relay_role, is_superuser, own_role = protected
    alternative = f"have a superuser run: GRANT pg_signal_backend TO {own_role}"
    if is_superuser:
        alternative = "run the command as a superuser"
    raise Refused(
        f"the relay is running as role {relay_role}, and role {own_role} may not terminate its sessions",
        where=f"table {names.schema}.{names.outbox}",
        remedy=f"stop the relay and run the command again, or {alternative}",
    )


@contextmanager
def keep_workers_out(conn: Connection, names: RelayNames) -> Iterator[None]:
    """Terminate the relay workers' database sessions and lock the workers out until the context exits.

    Raises Refused if this role may not terminate them.
    """
    lock = {"lock": names.lock}
    for _ in backoff.pace_attempts(WORKERS_EXIT_SECONDS, 0.05):
        if next(iter(conn.execute(statements.get("switch_block_relay_start"), lock)))[0]:
            break
        check_may_stop_workers(conn, names)
        conn.execute(statements.get("switch_end_workers"), lock)
    else:
        raise Failed("the relay's workers keep reconnecting", remedy="stop the relay first")
    try:
        yield
    finally:
        if not conn.closed and not conn.broken:
            conn.execute(statements.get("switch_allow_relay_start"), lock)


def _set_cutover(pipeline: Pipeline) -> int:
    """Choose and return the outbox position at which the connector takes over from the relay.

    In a single transaction, this stores the position and marks the connector as the outbox's publisher. A row
    with a lower position may have committed after the cutover. The connector publishes such rows, so they are
    moved to the history table.
    """
    conn, definition = pipeline.conn, pipeline.definition
    until = cutover.establish(pipeline)
    cutover.await_writers(pipeline, new_slot=False)  # they may hold rows below the position
    held = list(slot_events.read_held_ids(conn, definition))
    shape = outbox_shape.read(conn, definition.outbox)
    with conn.transaction():
        below = conn.execute(shape.statement("switch_read_ids_among"), {"ids": held, "until": until})
        _archive(pipeline, shape, [event_id for (event_id,) in below])
        _write_cutover(pipeline, until)
        publisher.write(conn, definition, Publisher.CDC, publisher.Why.SWITCH_TO_CDC)
    return until


def _return_to_relay(pipeline: Pipeline) -> None:
    """Cancel a switch to the connector before its cutover, when no connector has read the slots yet."""
    _drop_slot(pipeline)
    publisher.write(pipeline.conn, pipeline.definition, Publisher.RELAY, publisher.Why.SWITCH_ABANDONED)
    _write_cutover(pipeline, None)


def _relay_remaining(pipeline: Pipeline, until: int) -> int:
    definition = pipeline.definition
    stripes = relay_objects.read_current_options(pipeline.conn, definition).stripes
    worker = RelayWorker(
        definition,
        stripes,
        RelaySettings(until_empty=True),
        on_progress=pipeline.on_progress,
        waiter=Waiter(),
        stop=Event(),
        until=until,
    )
    published_rows = worker.run().published
    _refuse_waiting_rows(pipeline, "switch_count_left", until=until)
    pipeline.on_progress(f"the relay has published {published_rows:,} more rows")
    return published_rows


def _refuse_waiting_rows(pipeline: Pipeline, count: LiteralString, **values: int) -> None:
    places = row_format.read(pipeline.conn, pipeline.definition).places()
    ((waiting,),) = pipeline.conn.execute(_statement(pipeline, count, **places), values)
    if waiting:
        raise Refused(
            f"{waiting} rows are blocked by dead letters, and the connector would never publish them",
            remedy=f"retry or discard the dead letters ({outboxctl('dead-letters outbox')}), then switch "
            "again",
        )


def _start_connector(pipeline: Pipeline) -> None:
    # A stored offset belongs to a slot that no longer exists.
    cutover.start_connectors(pipeline, outdated=lambda _: True)
