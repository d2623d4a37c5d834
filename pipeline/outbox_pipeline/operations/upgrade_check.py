"""Check a pipeline before or after a major upgrade of PostgreSQL, and report the remaining steps.

The rules are based on three facts:

- When upgrading from PostgreSQL 16 or older, pg_upgrade drops logical slots without a warning.
- When upgrading from 17 or newer, pg_upgrade requires fully consumed slots and recreates them at
  the end of the new WAL. The connector's stored offset would then be behind the slot's position,
  so the offset must be removed before the upgrade.
- PostgreSQL 17 changed the signature of `pg_logical_emit_message`. If anyone has changed the
  privileges on this function, an upgrade from 16 or older to 17 or newer fails when it restores
  those privileges. `pg_upgrade --check` does not detect this.

Sources: the PostgreSQL manual's page on pg_upgrade, and tests/upgrades/test_postgres.py.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from psycopg import sql

from outbox_connectors import checks
from outbox_connectors.definition import Definition
from outbox_connectors.errors import Refused, UsageError
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.shared.text import shell
from outbox_pipeline import sql as statements
from outbox_pipeline.connect import identity, offsets, registration
from outbox_pipeline.handle import Pipeline
from outbox_pipeline.operations import cutover, recover
from outbox_pipeline.provision import captured_table, message_rights
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import on_one_line
from outbox_pipeline.servers.postgres import lsn, read_rows, slots
from outbox_pipeline.servers.postgres.positions import APPLY, SlotAndOffset, judge
from outbox_pipeline.servers.postgres.shell_commands import psql
from outbox_pipeline.servers.state import origin, publisher, shard_layout
from outbox_pipeline.servers.state.publisher import Publisher

_BEYOND_EVERY_COMMIT = 2**63 - 1
KEEPS_SLOTS = 17  # the oldest major version whose logical slots pg_upgrade keeps
NEW_MESSAGE_FUNCTION = 17


@dataclass(frozen=True, slots=True)
class UpgradeServer:
    """The server state that affects pg_upgrade. `flushed` is the end of the WAL, or None on a standby."""

    major: int
    database: str
    flushed: int | None
    other_slots: list[str]
    prepared: int
    writers: list[str]  # connected roles that write events or ticks
    messages_revoked: bool
    message_grantees: list[str]
    other_databases_with_grants: list[str]


@dataclass(frozen=True, slots=True)
class UpgradeConnector:
    """The state of a connector and its slot during an upgrade.

    `undelivered` is the number of events in the slot that have not reached Kafka, or None if not counted.
    """

    name: str
    state: SlotAndOffset
    working: bool
    failed: bool
    undelivered: int | None

    def command(self, words: str) -> str:
        return shell.command("outboxctl connectors {} {}", words.split(), self.name)


def server_before(server: UpgradeServer, target: int) -> Iterator[Finding]:
    """Yield a finding for each server-level obstacle to an upgrade to major version `target`."""
    if server.writers:
        yield Finding(
            "writers_connected",
            Severity.CRITICAL,
            f"{', '.join(server.writers)} can still write events or ticks, which this check would not see",
            NextStep("stop outboxctl watch and the applications that write events"),
        )
    if server.prepared:
        yield Finding(
            "prepared_transactions",
            Severity.CRITICAL,
            f"pg_upgrade refuses a server with prepared transactions, and this one has {server.prepared}",
            NextStep("let their transaction manager finish them", (psql("TABLE pg_prepared_xacts"),)),
        )
    if server.major < NEW_MESSAGE_FUNCTION <= target:
        yield from _changed_rights(server)
    if server.other_slots:
        effect = "drops them" if server.major < KEEPS_SLOTS else "requires them to be fully consumed"
        yield Finding(
            "other_slots",
            Severity.WARNING,
            f"there are other logical slots, and pg_upgrade {effect}: {', '.join(server.other_slots)}",
            NextStep("run this check for each pipeline, and tell the owners of the remaining slots"),
        )


def _changed_rights(server: UpgradeServer) -> Iterator[Finding]:
    cause = f"pg_upgrade would fail because the privileges on {message_rights.NAME} were changed in database"
    restore = [sql.SQL(statements.get("grant_messages", server.major)).format(role=sql.SQL("PUBLIC"))]
    if server.message_grantees:
        roles = sql.SQL(", ").join(map(sql.Identifier, server.message_grantees))
        restore.append(statements.compose("upgrade_revoke_messages", roles=roles))
    if server.messages_revoked or server.message_grantees:
        step = NextStep(commands=(psql(on_one_line(restore)),))
        yield Finding("message_rights", Severity.CRITICAL, f"{cause} {server.database}", step)
    for database in server.other_databases_with_grants:
        step = NextStep(
            "run this check for the pipeline in that database, or restore the default rights there"
        )
        yield Finding("message_rights_elsewhere", Severity.CRITICAL, f"{cause} {database}", step)


def connector_before(connector: UpgradeConnector, server: UpgradeServer) -> Finding | None:
    """Return None if a connector is ready for a PostgreSQL upgrade, otherwise a finding."""
    if broken := broken_slot(connector.state):
        return broken
    kept, mode = server.major >= KEEPS_SLOTS, connector.state.snapshot_mode
    if kept and mode != "no_data":
        return Finding(
            "snapshot_mode",
            Severity.CRITICAL,
            f"the stored offset must be removed, and snapshot.mode={mode} may then send every row again",
            NextStep("first set snapshot.mode: no_data in connect.config", (APPLY,)),
        )
    if connector.undelivered is None:
        return Finding(
            "connector_not_stopped",
            Severity.CRITICAL,
            f"the events in the slot can be counted only when connector {connector.name} has stopped",
            NextStep("stop the writers first, and let the connector catch up", (connector.command("stop"),)),
        )
    if connector.undelivered:
        return Finding(
            "events_in_slot",
            Severity.CRITICAL,
            f"slot {connector.state.slot_name} holds events that are not in Kafka: {connector.undelivered:,}",
            NextStep("let it catch up", (connector.command("resume"),)),
        )
    return _unread_log(connector, server) if kept else None


def _unread_log(connector: UpgradeConnector, server: UpgradeServer) -> Finding | None:
    state = connector.state
    confirmed = (state.slot.confirmed_lsn if state.slot else None) or 0
    # This position was read before the events were counted, so advancing to it later cannot skip an event.
    end = max(server.flushed or 0, confirmed)
    arguments = sql.SQL(", ").join(map(sql.Literal, (state.slot_name, lsn.text(end)))).as_string(None)
    advance = psql(f"SELECT pg_replication_slot_advance({arguments})")
    if state.offset is not None:
        return Finding(
            "offset_stored",
            Severity.CRITICAL,
            f"the upgrade would invalidate the stored offset of connector {connector.name}. The offset can "
            "be reset safely, because the connector has delivered every event",
            NextStep(commands=(connector.command("offsets reset --yes"), advance)),
        )
    if confirmed == end:
        return None
    return Finding(
        "slot_not_at_end",
        Severity.WARNING,
        f"pg_upgrade may refuse slot {state.slot_name}, which is {end - confirmed:,} bytes behind the end of "
        "the WAL. It does so if those bytes contain any change to this database. The slot holds no event, so "
        "it is safe to advance it",
        NextStep(commands=(advance,)),
    )


def connector_after(connector: UpgradeConnector) -> Finding | None:
    """Return a finding with the connector's next post-upgrade step, or None if the connector is running."""
    if broken := broken_slot(connector.state):
        return broken
    if connector.working:
        return None
    step = NextStep(commands=("outboxctl status" if connector.failed else connector.command("resume"),))
    return Finding(
        "connector_not_running", Severity.CRITICAL, f"connector {connector.name} is not running", step
    )


def broken_slot(state: SlotAndOffset) -> Finding | None:
    """Return a critical finding if the connector cannot safely resume from its slot and offset, else None."""
    worst = judge(replace(state, slot_existed=True))[0]
    return worst if worst.severity is Severity.CRITICAL else None


@dataclass(frozen=True, slots=True)
class UpgradeReport:
    """The remaining steps, in order, for a PostgreSQL upgrade from version `major` to `target`."""

    major: int
    target: int
    findings: tuple[Finding, ...]
    relayed: bool

    @property
    def phase(self) -> str:
        return "before" if self.major < self.target else "after"

    @property
    def severity(self) -> Severity:
        return checks.worst(list(self.findings))

    @property
    def next_step(self) -> str:
        if self.severity is Severity.CRITICAL:
            return "take the steps above in order, then run this check again"
        if self.phase == "before":
            return "stop PostgreSQL, run pg_upgrade, and run this check again before the writers start"
        if self.relayed:
            return "start the relay, the writers and outboxctl watch"
        return "run outboxctl apply and outboxctl doctor, then start the writers and outboxctl watch"

    def document(self) -> dict[str, Any]:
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

    Before the upgrade, counts undelivered events by peeking at the slot of each stopped connector.

    Raises Refused if the server is a standby or if the procedure does not support this pipeline. Can also
    raise UsageError, Failed or Unreachable.
    """
    definition = pipeline.definition
    relayed = publisher.read_current(pipeline.conn, definition) is Publisher.RELAY
    shards = () if relayed else definition.shards
    server = _read_server(pipeline.conn, definition, [shard.postgres.slot for shard in shards])
    if target < server.major:
        raise UsageError(
            f"--to {target}: the server is PostgreSQL {server.major}", remedy="give the new major version"
        )
    before = server.major < target
    if before and not relayed:
        _refuse_unsupported(pipeline, server)
    findings = list(server_before(server, target)) if before else []
    if difference := origin.read(pipeline.conn, definition).difference:
        if before:
            raise identity.refusal(pipeline.conn, definition, difference)
        return UpgradeReport(server.major, target, (_new_server(pipeline, shards, difference),), relayed)
    for shard in shards:
        connector = _read_connector(pipeline.of(shard), count=before)
        found = connector_before(connector, server) if before else connector_after(connector)
        findings += [found] if found else []
    return UpgradeReport(server.major, target, tuple(findings), relayed)


def _new_server(pipeline: Pipeline, shards: Sequence[Definition], difference: str) -> Finding:
    """Return the step that moves the pipeline to the upgraded server. Raises Refused on a copy."""
    for shard in shards:
        if reason := identity.why_connector_is_elsewhere(pipeline.conn, shard, pipeline.client):
            raise identity.refusal(pipeline.conn, pipeline.definition, reason)
    step = NextStep(
        "pg_upgrade gives a server a new identity. Take this step only on the server that replaces the old "
        "one, never on a copy that was upgraded as a rehearsal",
        ("outboxctl recover --moved" if shards else "outboxctl relay --init --moved",),
    )
    return Finding("other_database", Severity.CRITICAL, difference, step)


def _read_server(conn: Connection, definition: Definition, own_slots: list[str]) -> UpgradeServer:
    values = {
        "slots": own_slots,
        "writers": list(definition.outbox.writers),
        "ticker": slots.TICKER_APPLICATION,
    }
    (server,) = read_rows(conn, UpgradeServer, "upgrade_read_server", **values)
    if server.flushed is None:
        raise Refused("this server is a standby", remedy="point postgres.admin to the primary")
    return server


def _refuse_unsupported(pipeline: Pipeline, server: UpgradeServer) -> None:
    """Raise Refused if the upgrade procedure would not work for this pipeline, or would lose changes.

    The check runs before the upgrade, so that the user finds out while the old server still exists.
    """
    definition = pipeline.definition
    cutover.refuse_operator(definition)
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
    if server.major < KEEPS_SLOTS:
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
    countable = count and idle and broken_slot(state) is None
    undelivered = (
        offsets.effect_of_resuming(conn, positions, _BEYOND_EVERY_COMMIT).skipped if countable else None
    )
    return UpgradeConnector(name, state, registration.is_working(status), status.failed, undelivered)
