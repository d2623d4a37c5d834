"""Steps shared by recover, switch and reshard: stop the connector, establish the cutover, and restart.

The cutover is a position in the WAL. The connector publishes the transactions that commit after it, and the
relay or `recover` publishes the earlier ones. Establishing the cutover does not block writers, and does not
require a pause in writes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

import psycopg
from psycopg import sql

from outbox_connectors.connector.ownership import has_heartbeat_table
from outbox_connectors.connector.profile import render_for_oldest
from outbox_connectors.definition import Definition, ManagedBy
from outbox_connectors.errors import Failed, Refused
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_pipeline import provision
from outbox_pipeline import sql as statements
from outbox_pipeline.connect import restart_guard
from outbox_pipeline.connect.answers import SourceOffset
from outbox_pipeline.connect.transport import NoConnectApi
from outbox_pipeline.database_checks import routed_table
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import delivery_check
from outbox_pipeline.provision.debezium_connector import HALTED
from outbox_pipeline.provision.pipeline import create_missing_topics
from outbox_pipeline.reconciliation import delivery
from outbox_pipeline.relay import relay_objects
from outbox_pipeline.relay.worker_session import read_highest_position
from outbox_pipeline.servers import Connection, postgres, time_limits
from outbox_pipeline.servers.kafka.topic_reader import topic_pattern
from outbox_pipeline.servers.postgres import (
    catalog,
    live_table,
    open_writers,
    outbox_shape,
    position_column,
    row_format,
    slot_events,
    slots,
)
from outbox_pipeline.servers.postgres.positions import PLUGIN
from outbox_pipeline.servers.state.relay_names import relay_names
from outbox_pipeline.switching import record_sample

POLL_SECONDS = 0.1
BATCH_ROWS = 5000


def await_writers(pipeline: Pipeline, *, new_slot: bool) -> None:
    """Wait for the open transactions that would delay a cutover. Call this before changing anything.

    Normally these are the transactions that write to the outbox. With `new_slot`, transactions on the whole
    server are included, because creating a slot waits for all of them. Raises TransactionStaysOpen after two
    minutes.
    """
    open_writers.wait(
        pipeline.conn, pipeline.definition.outbox.table, pipeline.on_progress, whole_server=new_slot
    )


def establish(
    pipeline: Pipeline, *, check: Callable[[], None] | None = None, shards: Sequence[Definition] = ()
) -> int:
    """Advance the idle slots past all commits so far. Return an upper bound on the skipped positions.

    All skipped rows are visible when this function returns. Rows with a `position` up to the bound can still
    commit later. Those rows stay in the slots (see `slot_events.read_held_ids`). `check` is called before the
    slots are advanced, and can prevent that by raising an exception. If `shards` are given, only their slots
    are advanced.

    Raises TransactionStaysOpen, without advancing any slot, if a writer's transaction does not finish. Raises
    Refused if a slot is in use, and Unreachable if a server does not respond.
    """
    conn, definition = pipeline.conn, pipeline.definition
    shape = outbox_shape.read(conn, definition.outbox)
    position_column.require(conn, shape, "the cutover")

    # A transaction that wrote before the table was published must not commit after the cutover.
    await_writers(pipeline, new_slot=False)
    end = read_log_end(conn)

    # A commit reaches the WAL before its rows are visible, possibly long before if it waits for a standby.
    await_writers(pipeline, new_slot=False)
    until = read_highest_position(conn, shape)

    if check is not None:
        check()
    for shard in shards or definition.shards:
        advance_slots(conn, shard, end)
    return until


def read_log_end(conn: Connection) -> str:
    """Flush the WAL and return its end position. A slot cannot be advanced past the flushed position.

    The flush is forced by committing a change that has no lasting effect, so `conn` must be in autocommit
    mode.
    """
    ((end,),) = conn.execute(statements.get("cutover_read_log_end"))
    conn.execute(statements.get("cutover_flush_log"))
    return str(end)


def advance_slots(conn: Connection, definition: Definition, end: str) -> None:
    """Make the slots skip the transactions that committed before `end`. Raises Refused if one is in use."""
    for shard in definition.shards:
        try:
            conn.execute(statements.get("cutover_advance_slot"), {"slot": shard.postgres.slot, "lsn": end})
        except psycopg.errors.ObjectInUse as error:
            raise slots.SlotInUse(shard.postgres.slot) from error


def start_connectors(pipeline: Pipeline, *, outdated: Callable[[SourceOffset | None], bool]) -> None:
    """Start the pipeline's connectors, and wait until a canary reaches Kafka.

    A connector whose stored offset is `outdated` resumes from the position of its slot instead. If any
    connector was not stopped or paused, `provision.apply` is run to register missing connectors. That call
    takes the pipeline's lock, and may create or update any of the pipeline's objects.
    """
    create_missing_topics(pipeline)  # a connector would wait forever for its heartbeat topic
    resumed = [resume(shard, outdated) for shard in pipeline.shards]
    if not all(resumed):
        provision.apply(pipeline)
    wait_for_canary(pipeline)


def resume(shard: Pipeline, outdated: Callable[[SourceOffset | None], bool]) -> bool:
    """Resume the connector if it is stopped or paused, and return whether it was resumed.

    If its stored offset is `outdated`, the offset is first removed, or moved to the slot's position.
    """
    client, name = shard.client, shard.connector
    status = client.status(name) if client.config(name) is not None else None
    if status is None or status.state not in HALTED:
        return False

    if outdated(client.offsets(name)):
        if not status.stopped:
            client.stop(name)  # offsets can be changed only while the connector is stopped
        _start_at_slot(shard)
    client.resume(name)
    return True


def _start_at_slot(pipeline: Pipeline) -> None:
    """Make a stopped connector start at its slot's position, without a snapshot of the table."""
    client = pipeline.client
    name, slot = pipeline.connector, catalog.read_slot(pipeline.conn, pipeline.slot)
    confirmed = slot.confirmed_lsn if slot else None
    if confirmed is None or (client.config(name) or {}).get("snapshot.mode") == "no_data":
        client.reset_offsets(name)
    else:  # without a stored offset it would publish every row of the outbox again
        client.set_offset(name, confirmed)


def refuse_operator(definition: Definition) -> None:
    """Raise Refused if the connector is managed by a Kubernetes operator, which would restart it early.

    Call this before stopping the connector temporarily. An external connector cannot be stopped at all.
    """
    if not definition.connect.has_api:
        raise NoConnectApi
    if definition.connect.managed_by is ManagedBy.OPERATOR:
        raise Refused(
            "this command stops and starts the connector, which a Kubernetes operator manages",
            where=f"connector {definition.connect.connector}",
            remedy="pause the operator's reconciliation, and temporarily set connect.managed_by: outboxctl",
        )


def wait_for_canary(pipeline: Pipeline) -> None:
    """Send a canary through each connector, and wait for it to reach Kafka.

    If the pipeline has no heartbeat table, this function only waits for the task to run. Waits up to
    `time_limits.CANARY_AFTER_START` seconds per shard. See `canary.send_and_wait` for the errors raised.
    """
    if not has_heartbeat_table(pipeline.definition):
        delivery_check.check_delivery(pipeline)
        name = pipeline.connector
        pipeline.on_progress(f"connector {name} is running; it is not set up for canaries, so none was sent")
        return

    for shard in pipeline.shards:
        seconds = delivery_check.send_canary(shard).seconds
        pipeline.on_progress(f"connector {shard.connector} works: a canary took {seconds * 1000:.0f} ms")


def detach(shard: Pipeline, change_offset: Callable[[str], None], *, again: str) -> None:
    """Stop the connector, wait until its slot is inactive, and call `change_offset(connector_name)`.

    `change_offset` is retried until it succeeds. Kafka Connect accepts an offset change only after the
    connector's task has closed its producer. Success therefore guarantees that the connector will send
    no more records. A STOPPED status and an inactive slot are not enough to guarantee this.

    This function is idempotent. If the connector does not exist, it only waits for the slot. Raises Failed if
    either wait exceeds time_limits.SLOT_DETACH. The error advises rerunning the command named by `again`.
    """
    client, name = shard.client, shard.connector
    registered = client.config(name) is not None
    if registered:
        shard.on_progress(f"stopping connector {name}")
        client.stop(name)
    _await_release(shard, again)
    if registered:
        _retry(partial(change_offset, name), f"the task of connector {name} to end", shard.on_progress)


def stop_if_slot_lacks_failover(shard: Pipeline) -> None:
    """Stop the connector so that its slot can be converted to a failover slot, if that is necessary.

    A slot loses its failover setting when Debezium recreates it. Waits until the slot is released, and raises
    Failed on timeout. The caller must then alter the slot and resume the connector. The connector is stopped
    only if it is managed by outboxctl, is reading the slot, and can restart without losing rows.
    """
    definition = shard.definition
    slot = catalog.read_slot(shard.conn, shard.slot)
    wanted = slots.wants_failover(definition, postgres.server_major(shard.conn))
    if slot is None or slot.failover or not slot.active or not wanted:
        return
    if definition.connect.managed_by is not ManagedBy.OUTBOXCTL:
        return

    try:
        connect = partial(postgres.open_admin_session, definition.postgres.admin)
        restart_guard.protect(shard.client, shard.connector, "restart", connect)
    except Refused:
        return

    shard.on_progress(f"stopping connector {shard.connector}, so that its slot can become a failover slot")
    shard.client.stop(shard.connector)
    _await_release(shard, "recover")


def _await_release(shard: Pipeline, again: str) -> None:
    """Wait until the slot is idle or gone. On timeout, raise Failed with advice to rerun `again`."""
    awaited = f"slot {shard.slot} to be released"
    for _ in time_limits.poll(time_limits.SLOT_DETACH, POLL_SECONDS, awaited, shard.on_progress):
        slot = catalog.read_slot(shard.conn, shard.slot)
        if slot is None or not slot.active:
            return
        reader = slot.active_pid
    raise Failed(
        f"the slot is still in use by pid {reader}",
        where=f"slot {shard.slot}",
        remedy=f"identify that client in pg_stat_activity and stop it, then run outboxctl {again} again",
    )


def _retry(action: Callable[[], None], awaited: str, on_progress: OnProgress) -> None:
    """Retry `action` while it raises Failed. After SLOT_DETACH seconds, let the error propagate."""
    for _ in time_limits.poll(time_limits.SLOT_DETACH, POLL_SECONDS, awaited, on_progress):
        with suppress(Failed):
            action()
            return
    action()


def why_table_is_not_enough(pipeline: Pipeline) -> str | None:
    """Return the reason why the connector's records cannot be rebuilt from the outbox table, or None.

    A recovery skips the slot's unread changes and publishes them from the table instead. That can lose events
    if the connector is adopted and, for example, also captures other tables. The same applies to a switch to
    the relay. For an adopted connector, this function queries PostgreSQL, Kafka Connect and Kafka, and may
    raise Refused or Unreachable.
    """
    definition = pipeline.definition
    if definition.ownership.our_connector:
        return None

    captured = routed_table.list_captured_by(pipeline.conn, render_for_oldest(definition))
    if others := [table for table in captured if table != definition.outbox.table]:
        return f"the connector also captures table {others[0]}"
    return _why_records_differ(pipeline)


def _why_records_differ(pipeline: Pipeline) -> str | None:
    conn, client, definition = pipeline.conn, pipeline.client, pipeline.definition
    used = filter(topic_pattern(definition.kafka.topic).fullmatch, client.used_topics(pipeline.connector))
    sample = record_sample.read_newest(
        definition.kafka, {*used, *(spec.name for spec in definition.kafka.aggregates.values())}
    )
    if not sample:
        return "the connector's topics are empty, so its record format cannot be checked against a row"

    rows = row_format.read(conn, definition)
    return record_sample.compare(conn, rows, sample, _read_row_tables(conn, definition)).problem or None


def _read_row_tables(conn: Connection, definition: Definition) -> list[sql.Identifier]:
    names = relay_names(definition)
    history = [names.history] if relay_objects.read(conn, names).history else []
    return [names.qualified(table) for table in (names.outbox, *history)]


def why_slot_has_more(conn: Connection, definition: Definition) -> str | None:
    """Check whether an idle slot may hold an event that has no outbox row. Return the reason, or None.

    `outbox.add(keep=False)` writes such events. The slot is decoded but not advanced.
    """
    slot = catalog.read_slot(conn, definition.postgres.slot)
    if slot is None or live_table.read(conn, definition.outbox.table) is None:
        return None
    # If all events are known to have rows, a slot that uses another plugin is accepted and treated as empty.
    if slot.plugin != PLUGIN and not delivery.read_rows_kept(definition):
        return f"rows may have been deleted, and the events in a {slot.plugin} slot cannot be listed"

    try:
        ids_in_slot = list(slot_events.read_held_ids(conn, definition))
    except slots.SlotInUse:
        return "the slot is still in use, so its events cannot be compared with the table"
    except psycopg.errors.UndefinedObject:
        return None  # changes from a time without the publication can never be decoded

    shape = outbox_shape.read(conn, definition.outbox)
    lookups = [shape.statement("ids_find", table=table) for table in _read_row_tables(conn, definition)]
    for start in range(0, len(ids_in_slot), BATCH_ROWS):
        without_row = set(ids_in_slot[start : start + BATCH_ROWS])
        for query in lookups:
            without_row -= {event_id for (event_id,) in conn.execute(query, {"ids": list(without_row)})}
        if without_row:
            return f"event {min(map(str, without_row))} is in the slot, and its row was deleted"
    return None
