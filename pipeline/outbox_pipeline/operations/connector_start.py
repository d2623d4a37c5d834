"""Start the connector after a recovery or a switch, and check with a canary that it delivers."""

from __future__ import annotations

from collections.abc import Callable

import psycopg
from psycopg.rows import TupleRow

from outbox_connectors.connector.ownership import takes_canaries
from outbox_connectors.definition import Definition, ManagedBy
from outbox_pipeline import provision
from outbox_pipeline.connect import canary
from outbox_pipeline.connect.answers import SourceOffset
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.errors import Refused
from outbox_pipeline.ids import gap_table
from outbox_pipeline.provision import delivery_check
from outbox_pipeline.provision.debezium_connector import HALTED
from outbox_pipeline.servers import lsn, slots, time_limits

Say = Callable[[str], None]


def start(
    conn: psycopg.Connection[TupleRow],
    client: ConnectClient,
    definition: Definition,
    *,
    outdated: Callable[[SourceOffset | None], bool],
    say: Say,
) -> None:
    """Start the pipeline's connectors and wait for a canary to confirm delivery.

    1. Each stopped or paused connector is resumed. It continues from its stored offset, or from its slot's
       position if `outdated(stored offset)` returns True.
    2. If any connector was missing or in another state, `provision.apply` is run to create or repair it.
    3. `wait_for_canary` is called. Its errors, and those of `provision.apply`, propagate.
    """
    resumed = [_resume(conn, client, shard, outdated) for shard in definition.shards]
    if not all(resumed):
        provision.apply(conn, client, definition, say=say)
    wait_for_canary(conn, client, definition, say)


def _resume(
    conn: psycopg.Connection[TupleRow],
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


def _start_at_slot(conn: psycopg.Connection[TupleRow], client: ConnectClient, definition: Definition) -> None:
    """Make a stopped connector start at its slot's position, without a snapshot of the table."""
    name, slot = definition.connect.connector, slots.read(conn, definition.postgres.slot)
    confirmed = lsn.parsed(slot.confirmed_flush_lsn) if slot else None
    if confirmed is None or (client.config(name) or {}).get("snapshot.mode") == "no_data":
        client.reset_offsets(name)
    else:  # without a stored offset it would publish every row of the outbox again
        client.set_offset(name, confirmed)


def refuse_operator(definition: Definition) -> None:
    """Raise Refused if a Kubernetes operator manages the connector.

    The operator would start the connector again while the command is running.
    """
    if definition.connect.managed_by is ManagedBy.OPERATOR:
        raise Refused(
            "this command stops and starts the connector, which a Kubernetes operator manages",
            where=f"connector {definition.connect.connector}",
            remedy="pause the operator's reconciliation, and temporarily set connect.managed_by: outboxctl",
        )


def wait_for_canary(
    conn: psycopg.Connection[TupleRow], client: ConnectClient, definition: Definition, say: Say
) -> None:
    """Write a canary and wait until the connector has delivered it to Kafka.

    Times out after time_limits.CANARY_AFTER_START. See `canary.send_and_wait` for the errors raised.
    """
    if not takes_canaries(definition):
        delivery_check.check_delivery(conn, client, definition)
        say(f"connector {definition.connect.connector} runs; it is not set up for canaries, so none was sent")
        return
    for shard in definition.shards:
        diverged = gap_table.diverged_offsets(conn, shard)
        travelled = canary.send_and_wait(
            conn, shard, timeout_seconds=time_limits.CANARY_AFTER_START, diverged=diverged
        )
        say(f"connector {shard.connect.connector} works: a canary took {travelled.seconds * 1000:.0f} ms")
