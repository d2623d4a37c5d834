"""Change a connector's state, rejecting changes that could lose rows."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import psycopg

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed, OutboxError, Refused, Unreachable
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_connectors.shared.text.masking import Secret
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.connect import offsets, registration, restart_guard, source_database
from outbox_pipeline.connect.client import ConnectClient, ConnectorStatus
from outbox_pipeline.connect.offsets import OffsetChange, Positions
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.state import gap_table
from outbox_pipeline.servers.state.gap_table import OFFSET_MOVED, Gap


@dataclass(frozen=True, slots=True)
class Target:
    """A connector on a Kafka Connect cluster, and how to reach its database."""

    client: ConnectClient
    name: str
    admin: Callable[[], Secret]  # finds the libpq conninfo; empty: libpq's own PG* environment
    definition: Definition | None = None
    application: str = "outboxctl connectors"

    @property
    def pipeline(self) -> Definition | None:
        """The pipeline definition that this connector belongs to, or None."""
        shards = self.definition.shards if self.definition else ()
        return self.definition if any(shard.connect.connector == self.name for shard in shards) else None

    def open_database(self, name: str) -> psycopg.Connection[Any]:
        return postgres.open_admin_session(self.admin(), name, self.application)

    def status(self) -> ConnectorStatus:
        """Fetch the connector's status from Kafka Connect. Raises Failed if there is no such connector."""
        status = self.client.status(self.name)
        if status is None:
            raise self.client.absent(self.name)
        return status

    def read_positions(self, config: Mapping[str, str]) -> Positions:
        """Connect to the connector's database, and read its slot, stored offset and the end of the WAL."""
        with self.open_database(config.get("database.dbname", "")) as conn:
            known: frozenset[int] = frozenset()
            if (
                self.definition is not None
                and config.get("slot.name", "debezium") == self.definition.postgres.slot
            ):
                known = gap_table.read_diverged_offsets(conn, self.definition)
            return offsets.read(conn, config, lambda: self.client.offsets(self.name), diverged=known)

    def config(self) -> dict[str, str]:
        """Read the connector's configuration; raises Failed if it does not exist."""
        config = self.client.config(self.name)
        if config is None:
            raise self.client.absent(self.name)
        return config

    def refuse_copy(self, warn: OnProgress | None) -> None:
        """Raise Refused if the connector belongs to the definition, but the database is not the pipeline's.

        The check can take seconds, because it may make Connect log in to the database and wait for a
        heartbeat.

        If PostgreSQL is unreachable or rejects the login, the method calls `warn` and returns, so that a
        connector can be stopped while its database is down. If `warn` is None, it raises Refused instead.
        """
        definition = self.pipeline
        if definition is None or not definition.ownership.has_outbox:
            return
        try:
            conn = self.open_database(definition.postgres.database)
        except Unreachable as error:
            unchecked = f"{source_database.NOT_CHECKED}: {error}"
            if warn is None:
                raise Refused(unchecked, where=f"connector {self.name}") from error
            warn(unchecked)
            return
        with conn:
            source_database.refuse_other_database(conn, definition, self.client, warn)

    def protect(self, action: str) -> None:
        """Raise Refused if stopping or starting the connector's task now could lose rows.

        A task can drop its slot when it stops, and skip rows when it resumes from its stored offset. Queries
        Kafka Connect and, if necessary, PostgreSQL. Raises Unreachable if a server cannot be reached.
        """
        restart_guard.protect(self.client, self.name, action, self.open_database)


def resume(target: Target, before: ConnectorStatus, *, dry_run: bool, force: bool) -> None:
    """Resume a connector. Safety checks are skipped if it is paused, because its task keeps its position."""
    # A stopped connector is UNASSIGNED for a moment after its configuration has changed.
    if before.state in ("STOPPED", "UNASSIGNED") and not force:
        _check_start(target, "resume")
    if not dry_run:
        target.client.resume(target.name)


def check_end(target: Target, before: ConnectorStatus, action: str, *, force: bool) -> None:
    """Raise Refused if a connector that is stopped or deleted now could lose rows at its next start."""
    if before.state != "STOPPED" and not force:
        target.protect(action)


def restart(
    target: Target, before: ConnectorStatus, *, only_failed: bool, dry_run: bool, force: bool
) -> bool:
    """Restart a connector, and wait up to a few seconds for its previous FAILED status to clear.

    Returns False if `only_failed` is set and nothing has failed. Otherwise returns True, even in a dry run.
    Unless `force` is set, raises Refused if the restart is not known to be safe.
    """
    if before.state == "STOPPED":
        problem = f"connector {target.name} is STOPPED: a restart does nothing"
        raise Failed(problem, remedy=str(outboxctl("connectors resume")))
    if only_failed and not before.failed:
        return False
    if not force:
        _check_start(target, "restart")
    if not dry_run:
        target.client.restart(target.name, only_failed=only_failed)
        registration.await_restart(target.client, target.name)
    return True


def restart_failed(target: Target, *, dry_run: bool = False) -> bool:
    """Restart the failed tasks after the same checks as `restart`, without waiting for them to start.

    Returns False if nothing has failed, or if the connector is stopped or missing. Raises Refused if the
    restart would fail or lose rows, if the database is a copy, or if PostgreSQL is unreachable.
    """
    status = target.client.status(target.name)
    if status is None or not status.failed or status.state == "STOPPED":
        return False
    target.refuse_copy(warn=None)
    _check_start(target, "restart")
    if not dry_run:
        target.client.restart(target.name, only_failed=True)
    return True


def _check_start(target: Target, action: str) -> None:
    """Raise Refused if starting the task would fail or could lose rows, or if that cannot be checked.

    Queries Kafka Connect and PostgreSQL, and changes nothing. Raises Failed or Unreachable if the connector's
    configuration cannot be read.
    """
    config = target.config()
    try:
        target.protect(action)
        positions = target.read_positions(config)
    except Unreachable as error:
        raise Refused(
            f"{action} of connector {target.name} refused: slot and offset cannot be compared: {error}",
            remedy=f"make PostgreSQL reachable, or {action} --force",
        ) from error
    offsets.refuse_unsafe_start(action, positions)


def set_offset(
    target: Target, positions: Positions, wanted: int, change: OffsetChange, warn: OnProgress
) -> None:
    """Set the stored offset, and record a gap if the change may skip rows."""
    target.client.set_offset(target.name, wanted)
    if change.skipped != 0:
        _record_gap(target, positions, f"was set to {change.want}", warn)


def reset_offset(target: Target, positions: Positions | None, warn: OnProgress) -> None:
    """Delete the stored offset, and record a gap if the connector has no slot to resume from."""
    target.client.reset_offsets(target.name)
    if positions is not None and (positions.slot is None or positions.slot.lost):
        _record_gap(target, positions, "was removed while there was no slot to resume from", warn)


def _record_gap(target: Target, positions: Positions, change: str, warn: OnProgress) -> None:
    """Record a gap if the slot belongs to the definition. If recording fails, only a warning is issued."""
    definition = target.definition
    if definition is None or positions.slot_name != definition.postgres.slot:
        return
    try:
        with postgres.connect_as_admin(definition, "outboxctl connectors") as conn:
            gap_table.record(conn, definition, Gap(OFFSET_MOVED, f"the stored offset {change}"))
    except (OutboxError, psycopg.Error) as error:
        warn(f"could not record that rows were skipped: {error}")
