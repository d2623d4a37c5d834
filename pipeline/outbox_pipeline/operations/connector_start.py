"""Stop and start the connector for a recovery, a switch or a reshard."""

from __future__ import annotations

import time
from collections.abc import Callable

from outbox_connectors.connector.ownership import has_heartbeat_table
from outbox_connectors.definition import Definition, ManagedBy
from outbox_pipeline import provision
from outbox_pipeline.connect.answers import SourceOffset
from outbox_pipeline.errors import Failed, Refused
from outbox_pipeline.handle import Pipeline
from outbox_pipeline.provision import delivery_check
from outbox_pipeline.provision.debezium_connector import HALTED
from outbox_pipeline.servers import lsn, slots, time_limits

POLL_SECONDS = 0.1


def start(pipeline: Pipeline, *, outdated: Callable[[SourceOffset | None], bool]) -> None:
    """Start the pipeline's connectors, and wait until a canary reaches Kafka.

    A stopped or paused connector resumes from its stored offset. If `outdated` returns True for that
    offset, the connector resumes from the position of its replication slot instead.

    If any connector is missing or is neither stopped nor paused, `provision.apply` is run to create or
    repair it. Errors from provisioning and from the delivery test propagate.
    """
    resumed = [resume(shard, outdated) for shard in pipeline.shards]
    if not all(resumed):
        provision.apply(pipeline)
    wait_for_canary(pipeline)


def resume(shard: Pipeline, outdated: Callable[[SourceOffset | None], bool]) -> bool:
    """Resume the connector if it is stopped or paused, and return whether it was resumed."""
    client = shard.client
    name = shard.connector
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
    name, slot = (
        pipeline.connector,
        slots.read(pipeline.conn, pipeline.slot),
    )
    confirmed = lsn.parsed(slot.confirmed_flush_lsn) if slot else None
    if confirmed is None or (client.config(name) or {}).get("snapshot.mode") == "no_data":
        client.reset_offsets(name)
    else:  # without a stored offset it would publish every row of the outbox again
        client.set_offset(name, confirmed)


def refuse_operator(definition: Definition) -> None:
    """Raise Refused if a Kubernetes operator manages the connector.

    Call this before stopping the connector temporarily. An operator would restart it too early.
    """
    if definition.connect.managed_by is ManagedBy.OPERATOR:
        raise Refused(
            "this command stops and starts the connector, which a Kubernetes operator manages",
            where=f"connector {definition.connect.connector}",
            remedy="pause the operator's reconciliation, and temporarily set connect.managed_by: outboxctl",
        )


def wait_for_canary(pipeline: Pipeline) -> None:
    """Send a canary through each connector, and wait for it. Without a heartbeat table, wait for the task."""
    if not has_heartbeat_table(pipeline.definition):
        delivery_check.check_delivery(pipeline)
        name = pipeline.connector
        pipeline.say(f"connector {name} is running; it is not set up for canaries, so none was sent")
        return
    for shard in pipeline.shards:
        seconds = delivery_check.send_canary(shard).seconds
        pipeline.say(f"connector {shard.connector} works: a canary took {seconds * 1000:.0f} ms")


def detach(shard: Pipeline, change_offset: Callable[[str], None], *, again: str) -> None:
    """Stop the connector, wait until its slot is inactive, and call `change_offset(connector_name)`.

    `change_offset` is retried until it succeeds. Kafka Connect accepts an offset change only after the
    connector's task has closed its producer. Success therefore guarantees that the connector will send
    no more records. A STOPPED status and an inactive slot are not enough to guarantee this.

    If the connector does not exist, this function only waits for the slot. It is safe to call twice.

    Raises Failed if it has not finished within time_limits.SLOT_DETACH seconds.
    """
    client, name = shard.client, shard.connector
    registered = client.config(name) is not None
    if registered:
        client.stop(name)
    deadline = time.monotonic() + time_limits.SLOT_DETACH
    while (slot := slots.read(shard.conn, shard.slot)) is not None and slot.active:
        if time.monotonic() > deadline:
            raise Failed(
                f"the slot is still in use by pid {slot.active_pid}",
                where=f"slot {shard.slot}",
                remedy="identify that client in pg_stat_activity and stop it, "
                f"then run outboxctl {again} again",
            )
        time.sleep(POLL_SECONDS)
    while registered:
        try:
            change_offset(name)
            return
        except Failed:  # the task has not ended yet
            if time.monotonic() > deadline:
                raise
            time.sleep(POLL_SECONDS)
