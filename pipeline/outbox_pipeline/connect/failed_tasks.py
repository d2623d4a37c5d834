"""Restart the failed tasks of a connector, unless the restart would fail or lose rows.

The safety checks are the same as those of `outboxctl connectors restart --failed`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import psycopg

from outbox_pipeline.connect import offsets, restart_guard
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.errors import Refused, Unreachable


def restart_failed(
    client: ConnectClient,
    name: str,
    database: Callable[[str], psycopg.Connection[Any]],
    *,
    diverged: Callable[[psycopg.Connection[Any]], Collection[int]],
    dry_run: bool = False,
) -> bool:
    """Restart the connector's failed tasks and return whether there was anything to restart.

    Does not wait for the tasks to start. With `dry_run`, all checks run but nothing is restarted.

    `database(dbname)` opens a connection to PostgreSQL. `diverged(conn)` returns the stored offsets that a
    restore or failover is known to have made invalid.

    Raises Refused if the restart would fail or lose rows, or if PostgreSQL is unreachable. Raises Unreachable
    if Connect does not respond.
    """
    status = client.status(name)
    if status is None or not status.failed or status.state == "STOPPED":
        return False
    config = client.config(name) or {}
    try:
        restart_guard.protect(client, name, "restart", database)
        with database(config.get("database.dbname", "")) as conn:
            positions = offsets.read(conn, config, lambda: client.offsets(name), diverged=diverged(conn))
    except Unreachable as error:
        raise Refused(
            f"restart of connector {name} refused: slot and offset cannot be compared: {error}"
        ) from error
    offsets.refuse_unsafe_start("restart", positions)
    if not dry_run:
        client.restart(name, only_failed=True)
    return True
