"""Helpers for commands that use the reconciliation to check whether rows were delivered."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from itertools import chain, islice
from typing import Final

import psycopg

from outbox_connectors.connector.ownership import has_heartbeat_table
from outbox_connectors.definition import Definition
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_pipeline.connect import heartbeats
from outbox_pipeline.reconciliation import OutboxRow, Outcome, Reconciler, ReconciliationStatus
from outbox_pipeline.reconciliation.status import Awaited
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import catalog

DELETABLE: Final = (Outcome.DELIVERED, Outcome.SUPERSEDED, Outcome.WRITTEN_OFF)
STEP_SECONDS = 5.0  # between two lines of progress


def heartbeat_sender(conn: Connection, definition: Definition) -> Callable[[], None]:
    """Return a function that sends a heartbeat through each slot, so that idle slots advance.

    No heartbeat is written if it could harm the connector, or if the session is not allowed to write.
    """

    @cache
    def find_shards() -> list[Definition]:
        """Return the shards that have a slot and can receive heartbeats. Cached after the first call."""
        live = (
            shard for shard in definition.shards if catalog.read_slot(conn, shard.postgres.slot) is not None
        )
        return [shard for shard in live if has_heartbeat_table(shard) and heartbeats.why_not(shard) is None]

    def send_heartbeat() -> None:
        errors = psycopg.errors
        with suppress(errors.InsufficientPrivilege, errors.ReadOnlySqlTransaction, errors.UndefinedTable):
            for shard in find_shards():
                heartbeats.write(conn, shard)

    return send_heartbeat


def catch_up(
    reconciler: Reconciler,
    seconds: float,
    on_progress: OnProgress,
    send_heartbeat: Callable[[], None] | None = None,
) -> ReconciliationStatus:
    """Bring the checkpoint up to date, reporting progress every few seconds.

    Waits up to `seconds` for the publisher and for open transactions. The comparison itself continues for as
    long as it makes progress. Returns the last status, even after a timeout or if rows cannot be compared.
    Check its `awaited` and `unavailable` fields for those cases. May raise Unreachable.
    """
    deadline = time.monotonic() + seconds
    began: float | None = None  # the time of the first step, by the server's clock
    previous: ReconciliationStatus | None = None
    while True:
        seconds_left = deadline - time.monotonic()
        may_wait = seconds_left > 1
        step_seconds = min(STEP_SECONDS, seconds_left) if may_wait else STEP_SECONDS
        status = reconciler.step(step_seconds, wait=may_wait, send_heartbeat=send_heartbeat)
        began = began or status.at
        if status.unavailable or status.awaited is None or (status.compared_until or 0.0) >= began:
            return status

        on_progress(f"{status.delivered:,} events found on Kafka; waiting for {status.waiting_for}")
        advanced = (
            previous is None or status.position != previous.position or status.delivered != previous.delivered
        )
        is_catching_up = status.awaited is Awaited.CATCHING_UP and advanced
        if deadline - time.monotonic() <= 1 and not is_catching_up:
            return status
        previous = status


def read_rows_kept(definition: Definition) -> bool:
    """Return True if it is certain that every undelivered event still has its outbox row."""
    with Reconciler(definition, store=False) as reconciler:
        return reconciler.status().kept_since is not None


def reasons(status: ReconciliationStatus) -> tuple[str, ...]:
    """Return one line for each known cause of missing or unknown rows."""
    return tuple(
        f"{group.count:,} {group.outcome} in topic {group.topic}: {group.why}"
        for group in status.groups
        if group.why and group.outcome not in DELETABLE
    )


def first_ids(batches: Iterable[list[OutboxRow]], count: int) -> list[str]:
    """Return the ids of the first `count` rows as text."""
    return [str(row.id) for row in islice(chain.from_iterable(batches), count)]
