"""Start the connector after a recovery or after a switch from the relay to the connector."""

from __future__ import annotations

from collections.abc import Callable

from outbox_connectors.connector.ownership import has_heartbeat_table
from outbox_connectors.definition import Definition, ManagedBy
from outbox_pipeline import provision
from outbox_pipeline.connect import canary
from outbox_pipeline.connect.answers import SourceOffset
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.errors import Refused
from outbox_pipeline.provision import delivery_check
from outbox_pipeline.provision.debezium_connector import HALTED
from outbox_pipeline.servers import Connection, Say, gap_table, lsn, slots, time_limits


def start(
    conn: Connection,
    client: ConnectClient,
    definition: Definition,
    *,
    outdated: Callable[[SourceOffset | None], bool],
    say: Say,
) -> None:
    """Start the pipeline's connectors, and wait until a canary reaches Kafka.

    A stopped or paused connector resumes from its stored offset. If `outdated` returns True for that
    offset, the connector resumes from the position of its replication slot instead.

    If any connector is missing or is neither stopped nor paused, `provision.apply` is run to create or
    repair it. Errors from provisioning and from the delivery test propagate.
    """
    resumed = [resume(conn, client, shard, outdated) for shard in definition.shards]
    if not all(resumed):
        provision.apply(conn, client, definition, say=say)
    wait_for_canary(conn, client, definition, say)


def resume(
    conn: Connection,
    client: ConnectClient,
    shard: Definition,
    outdated: Callable[[SourceOffset | None], bool],
) -> bool:
    """Resume the connector if it is stopped or paused, and return whether it was resumed."""
    name = shard.connect.connector
    status = client.status(name) if client.config(name) is not None else None
    if status is None or status.state not in HALTED:
        return False
    if outdated(client.offsets(name)):
        if not status.stopped:
            client.stop(name)  # offsets can be changed only while the connector is stopped
        _start_at_slot(conn, client, shard)
    client.resume(name)
    return True


def _start_at_slot(conn: Connection, client: ConnectClient, definition: Definition) -> None:
    """Make a stopped connector start at its slot's position, without a snapshot of the table."""
    name, slot = definition.connect.connector, slots.read(conn, definition.postgres.slot)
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


def wait_for_canary(conn: Connection, client: ConnectClient, definition: Definition, say: Say) -> None:
    """Send a canary through the connector, and wait until it arrives in Kafka.

    Waits up to `time_limits.CANARY_AFTER_START` seconds per shard. See `canary.send_and_wait` for the
    errors raised. If the connector is not set up for canaries, this only checks that it is running.
    """
    if not has_heartbeat_table(definition):
        delivery_check.check_delivery(conn, client, definition)
        name = definition.connect.connector
        say(f"connector {name} is running; it is not set up for canaries, so none was sent")
        return
    for shard in definition.shards:
        diverged = gap_table.diverged_offsets(conn, shard)
        travelled = canary.send_and_wait(
            conn, shard, timeout_seconds=time_limits.CANARY_AFTER_START, diverged=diverged
        )
        say(f"connector {shard.connect.connector} works: a canary took {travelled.seconds * 1000:.0f} ms")
