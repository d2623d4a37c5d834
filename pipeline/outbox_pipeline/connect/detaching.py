"""Detach a connector from its slot: stop the connector, wait for its task to exit, and change its offset."""

from __future__ import annotations

import time
from collections.abc import Callable

from outbox_connectors.definition import Definition
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.errors import Failed
from outbox_pipeline.servers import Connection, slots, time_limits

_POLL_SECONDS = 0.1


def detach(
    conn: Connection,
    client: ConnectClient,
    definition: Definition,
    change_offset: Callable[[str], None],
    *,
    again: str,
    sleep: Callable[[float], None] = time.sleep,
    clock: Callable[[], float] = time.monotonic,
) -> None:
    """Stop the connector, wait until its slot is inactive, and call `change_offset(connector_name)`.

    `change_offset` is retried until it succeeds. Kafka Connect accepts an offset change only after the
    connector's task has closed its producer. Success therefore guarantees that the connector will send
    no more records. A STOPPED status and an inactive slot are not enough to guarantee this.

    If the connector does not exist, this function only waits for the slot. It is safe to call twice.

    Raises Failed if it has not finished within time_limits.SLOT_DETACH seconds.
    """
    name = definition.connect.connector
    registered = client.config(name) is not None
    if registered:
        client.stop(name)
    deadline = clock() + time_limits.SLOT_DETACH
    while (slot := slots.read(conn, definition.postgres.slot)) is not None and slot.active:
        if clock() > deadline:
            raise Failed(
                f"the slot is still in use by pid {slot.active_pid}",
                where=f"slot {definition.postgres.slot}",
                remedy="identify that client in pg_stat_activity and stop it, "
                f"then run outboxctl {again} again",
            )
        sleep(_POLL_SECONDS)
    while registered:
        try:
            change_offset(name)
            return
        except Failed:  # the task has not ended yet
            if clock() > deadline:
                raise
            sleep(_POLL_SECONDS)
