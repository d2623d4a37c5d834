"""Check a pipeline before or after a major upgrade of PostgreSQL, and report the remaining steps."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from psycopg.rows import class_row

from outbox_connectors import checks
from outbox_connectors.definition import Definition
from outbox_connectors.findings import Finding, Severity
from outbox_pipeline import sql as statements
from outbox_pipeline.connect import offsets, registration
from outbox_pipeline.errors import Refused, UsageError
from outbox_pipeline.handle import Pipeline
from outbox_pipeline.operations import connector_start, recover, upgrade_rules
from outbox_pipeline.operations.upgrade_rules import UpgradeConnector, UpgradeServer
from outbox_pipeline.provision import captured_table
from outbox_pipeline.servers import Connection, publisher, shard_layout, slots
from outbox_pipeline.servers.publisher import Publisher

_BEYOND_EVERY_COMMIT = 2**63 - 1


@dataclass(frozen=True, slots=True)
class UpgradeReport:
    """The remaining steps, in order, for a PostgreSQL upgrade from version `major` to `target`."""

    major: int
    target: int
    findings: tuple[Finding, ...]
    relayed: bool

    @property
    def phase(self) -> str:
        """`before` if the server has not been upgraded yet, otherwise `after`."""
        return "before" if self.major < self.target else "after"

    @property
    def severity(self) -> Severity:
        """The severity of the worst finding."""
        return checks.worst(list(self.findings))

    @property
    def next_step(self) -> str:
        """The instruction that is shown to the user after the findings."""
        if self.severity is Severity.CRITICAL:
            return "take the steps above in order, then run this check again"
        if self.phase == "before":
            return "stop PostgreSQL, run pg_upgrade, and run this check again before the writers start"
        if self.relayed:
            return "start the relay, the writers and outboxctl watch"
        return "run outboxctl apply and outboxctl doctor, then start the writers and outboxctl watch"

    def document(self) -> dict[str, Any]:
        """Return the report as a JSON document."""
        return {
            "major": self.major,
            "target": self.target,
            "phase": self.phase,
            "severity": self.severity,
            "findings": [found.document() for found in self.findings],
            "next_step": self.next_step,
        }


def check(pipeline: Pipeline, target: int) -> UpgradeReport:
    """Report the remaining steps for an upgrade to PostgreSQL major version `target`. Changes nothing.

    Before the upgrade, counts undelivered events by peeking at the slot of each stopped connector. Raises
    Refused if the server is a standby or if the procedure does not support this pipeline. Can also raise
    UsageError, Failed or Unreachable.
    """
    definition = pipeline.definition
    relayed = (
        definition.rabbitmq is not None
        or publisher.read_current(pipeline.conn, definition) is Publisher.RELAY
    )
    shards = () if relayed else definition.shards
    server = _read_server(pipeline.conn, definition, [shard.postgres.slot for shard in shards])
    if target < server.major:
        raise UsageError(
            f"--to {target}: the server is PostgreSQL {server.major}", remedy="give the new major version"
        )
    before = server.major < target
    if before and not relayed:
        _refuse_unsupported(pipeline, server)
    findings = list(upgrade_rules.server_before(server, target)) if before else []
    for shard in shards:
        connector = _read_connector(pipeline.of(shard), count=before)
        found = (
            upgrade_rules.connector_before(connector, server)
            if before
            else upgrade_rules.connector_after(connector)
        )
        findings += [found] if found else []
    return UpgradeReport(server.major, target, tuple(findings), relayed)


def _read_server(conn: Connection, definition: Definition, own_slots: list[str]) -> UpgradeServer:
    values = {
        "slots": own_slots,
        "writers": list(definition.outbox.writers),
        "ticker": slots.TICKER_APPLICATION,
    }
    with conn.cursor(row_factory=class_row(UpgradeServer)) as cursor:
        (server,) = cursor.execute(statements.get("upgrade_read_server"), values)
    if server.flushed is None:
        raise Refused("this server is a standby", remedy="point postgres.admin to the primary")
    return server


def _refuse_unsupported(pipeline: Pipeline, server: UpgradeServer) -> None:
    """Raise Refused if the upgrade procedure would not work for this pipeline, or would lose changes.

    The check runs before the upgrade, so that the user finds out while the old server still exists.
    """
    definition = pipeline.definition
    connector_start.refuse_operator(definition)
    shard_layout.refuse_other(pipeline.conn, definition)
    name = definition.connect.connector
    config = None if definition.ownership.our_connector else pipeline.client.config(name)
    captured = captured_table.captured_by(pipeline.conn, config) if config else []
    if others := [table for table in captured if table != definition.outbox.table]:
        raise Refused(
            f"the connector also captures table {others[0]}, whose changes this check cannot count",
            where=f"connector {name}",
            remedy='follow "Upgrading PostgreSQL" in the manual of Debezium',
        )
    if server.major < upgrade_rules.KEEPS_SLOTS:
        recover.plan(pipeline)


def _read_connector(pipeline: Pipeline, *, count: bool) -> UpgradeConnector:
    conn, client = pipeline.conn, pipeline.client
    name = pipeline.connector
    config, status = client.config(name), client.status(name)
    if config is None or status is None:
        raise client.absent(name)
    positions = pipeline.positions(config)
    state = offsets.state_of(positions)
    idle = status.stopped and positions.slot is not None and not positions.slot.active
    countable = count and idle and upgrade_rules.broken_slot(state) is None
    undelivered = _undelivered(conn, positions) if countable else None
    return UpgradeConnector(name, state, registration.is_working(status), status.failed, undelivered)


def _undelivered(conn: Connection, positions: offsets.Positions) -> int:
    publication = positions.config.get("publication.name", "dbz_publication")
    held = offsets.peek(conn, positions.slot_name, publication, _BEYOND_EVERY_COMMIT, positions.offset)
    return offsets.effect(held, _BEYOND_EVERY_COMMIT, positions.confirmed or 0, positions.offset).skipped
