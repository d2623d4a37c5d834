"""Check a live pipeline for known problems: server, privileges, versions, connector, slot and offsets.

Unlike `plan`, `doctor` also reports risks in a pipeline that matches its definition.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Any

from outbox_connectors import checks
from outbox_connectors.checks import Finding, Severity, value_rules
from outbox_connectors.connector.profile import known_losses, protected_overrides
from outbox_connectors.definition import Capture, Definition
from outbox_connectors.errors import ExitCode, OutboxError
from outbox_connectors.findings import NextStep
from outbox_pipeline import provision
from outbox_pipeline.connect import heartbeats, offsets, registration
from outbox_pipeline.connect.client import OFFSET_NOT_OFFERED, ConnectClient, ConnectorStatus
from outbox_pipeline.destinations import destination_of
from outbox_pipeline.destinations.kafka import event_topics
from outbox_pipeline.handle import Pipeline
from outbox_pipeline.provision import (
    auxiliary,
    captured_table,
    debezium_connector,
    external_connector,
    message_rights,
    patroni,
    publications,
    role_reach,
    server,
)
from outbox_pipeline.servers import Connection, postgres
from outbox_pipeline.servers.plan import ObjectPlan, Plan, State
from outbox_pipeline.servers.postgres import captured_tables, catalog, server_major, slots
from outbox_pipeline.servers.postgres.positions import APPLY, RECOVERY, PositionCode
from outbox_pipeline.servers.postgres.shell_commands import CommandTarget
from outbox_pipeline.servers.state import publisher, shard_layout
from outbox_pipeline.servers.state.gap_table import EVENTS_MISSING

# Kinds of objects for which any difference can lose rows or stop the pipeline.
_VITAL = frozenset({server.KIND, publications.KIND, slots.KIND, debezium_connector.KIND})
_PLAN_SOURCE = "outboxctl plan"


@dataclass(frozen=True, slots=True)
class Report:
    """The findings, the worst first, and the objects that could not be read (`unreachable`)."""

    findings: tuple[Finding, ...]
    unreachable: tuple[str, ...]

    @property
    def severity(self) -> Severity:
        return checks.worst(list(self.findings))

    @property
    def exit_code(self) -> ExitCode:
        """The exit code of `outboxctl doctor`.

        The first case that applies decides:

        - 5: there is a critical finding.
        - 6: one of the pipeline's objects, such as a table or topic, could not be read.
        - 4: there is a warning.
        - 0: none of the above.
        """
        if self.unreachable and self.severity is not Severity.CRITICAL:
            return ExitCode.UNREACHABLE
        return self.severity.exit_code

    def document(self) -> dict[str, Any]:
        """Return the JSON document of `outboxctl doctor --json`."""
        return {
            "severity": self.severity.value,
            "findings": [found.document() for found in self.findings],
            "unreachable": list(self.unreachable),
        }


def examine(pipeline: Pipeline) -> Report:
    """Run all checks of `outboxctl doctor` and return the report.

    The checks leave the pipeline's objects unchanged and take no locks that block writers. If they discover a
    gap, they record it.

    Raises Unreachable if PostgreSQL does not answer. If Kafka or Kafka Connect does not answer, no
    error is raised. Instead, the report's `unreachable` field lists the objects that could not be checked.
    Kafka and Connect are queried concurrently, so their time-outs do not add up.
    """
    conn, client, definition = pipeline.conn, pipeline.client, pipeline.definition
    plan = provision.compare(pipeline)
    found = [finding for planned in plan.objects for finding in _plan_findings(planned)]
    if plan.objects[0].kind == shard_layout.KIND:  # the live shards do not match the definition
        return Report(tuple(found), ())
    found += server.findings(server.read(conn))
    declared = checks.retention(definition)
    found += declared
    found += message_rights.findings(message_rights.read(conn))
    found += role_reach.findings(role_reach.read(conn, definition), definition)
    for shard in pipeline.shards:
        found += _slot_findings(conn, shard.definition)
    if cause := auxiliary.missing_events(pipeline):
        source = "tables OUTBOX_checkpoint and OUTBOX_gap"
        found.append(Finding(EVENTS_MISSING, Severity.CRITICAL, cause, RECOVERY, source))
    found += _transport_findings(conn, definition)
    unreachable = [
        f"{planned.kind} {planned.name}: {planned.why}" for planned in plan.objects if planned.unreachable
    ]
    if not any(planned.unreachable for planned in plan.objects if planned.kind == event_topics.KIND):
        try:
            found += event_topics.replica_findings(event_topics.read_cluster(definition))
            if not declared:  # a topic may have the broker's default
                found += checks.retention(definition, event_topics.read_retentions(definition))
        except OutboxError as error:
            unreachable.append(str(error))
    connect_answers = not any(
        planned.unreachable for planned in plan.objects if planned.kind == debezium_connector.KIND
    )
    connector_findings = _connector_findings if definition.connect.has_api else external_connector.findings
    if connect_answers:
        try:
            found += debezium_connector.version_findings(client, definition)
        except OutboxError as error:
            unreachable.append(str(error))
    for shard in pipeline.shards:
        found += _heartbeat_findings(conn, client if connect_answers else None, shard.definition)
        if connect_answers:
            try:
                found += connector_findings(shard)
            except OutboxError as error:
                unreachable.append(str(error))
    return _report(definition, found, unreachable)


def examine_relayed(pipeline: Pipeline, plan: Plan) -> Report:
    """Check a pipeline that has no connector. `plan` is that of the relay's objects. Writes nothing."""
    conn, definition = pipeline.conn, pipeline.definition
    destination = destination_of(definition)
    found = [finding for planned in plan.objects for finding in _plan_findings(planned)]
    found += (*_transport_findings(conn, definition), *destination.risks())
    if slot := slots.find_any(conn, definition):
        cause = f"slot {slot.name} exists: a connector publishes this outbox, so the relay does not start"
        step = NextStep(publisher.with_kafka(definition, "run outboxctl switch --to relay"))
        found.append(Finding("two_publishers", Severity.CRITICAL, cause, step))
    unreachable = [
        f"{planned.kind} {planned.name}: {planned.why}" for planned in plan.objects if planned.unreachable
    ]
    if not unreachable and (source := destination.source()):
        try:
            with closing(source):
                sample = source.look()
            found += sample.faults
            unreachable += sample.notes
        except OutboxError as error:
            unreachable.append(str(error))
    return _report(definition, found, unreachable)


def examine_without_outbox(definition: Definition) -> Report:
    """Check a connector of ordinary tables, or a slot alone. Writes nothing.

    What cannot be read, because PostgreSQL or Kafka Connect does not answer, is listed as `unreachable`.
    """
    found: list[Finding] = []
    try:
        for finding in (
            _of_tables(definition) if definition.ownership.capture is Capture.TABLES else _of_slot(definition)
        ):
            found.append(finding)
    except OutboxError as error:
        return _report(definition, found, [str(error)])
    return _report(definition, found, [])


def _of_tables(definition: Definition) -> Iterator[Finding]:
    config, name = definition.connect.config, definition.connect.connector
    with ConnectClient(definition.connect) as client:
        of_config = checks.check(config, debezium=client.debezium_version(), own_format=True)
        yield from (one for one in of_config if one.code != "heartbeat_query_unused")  # see captured_table
        yield from debezium_connector.version_findings(client, definition)
        yield from _status_findings(client.status(name))
        with postgres.as_admin(definition, "outboxctl", only_look=True) as conn:
            yield from (*server.findings(server.read(conn)), *_slot_findings(conn, definition))
            yield from captured_table.findings(captured_tables.read(conn, config))
            positions = offsets.read(conn, config, lambda: client.offsets(name), diverged=())
    yield from _position_findings(positions)


def _position_findings(positions: offsets.Positions) -> Iterator[Finding]:
    yield from (one for one in offsets.verdicts(positions) if one.severity is not Severity.OK)
    if not positions.offset_known:
        yield Finding("offset_not_checked", Severity.OK, OFFSET_NOT_OFFERED)


def _of_slot(definition: Definition) -> Iterator[Finding]:
    name = definition.postgres.slot
    with postgres.as_admin(definition, "outboxctl", only_look=True) as conn:
        yield from (*server.findings(server.read(conn)), *_slot_findings(conn, definition))
        if (slot := catalog.read_slot(conn, name)) is None or slot.lost:
            code = PositionCode.SLOT_LOST if slot else PositionCode.SLOT_MISSING
            yield Finding(code, Severity.CRITICAL, f"slot {name} is missing or lost", RECOVERY)


def _report(definition: Definition, found: list[Finding], unreachable: list[str]) -> Report:
    target = CommandTarget.of(definition)
    unique = dict.fromkeys(
        replace(one, next_step=target.address(one.next_step)) for one in _with_position_next_step(found)
    )
    order = list(Severity)
    return Report(tuple(sorted(unique, key=lambda f: -order.index(f.severity))), tuple(unreachable))


def _plan_findings(planned: ObjectPlan) -> Iterator[Finding]:
    title = f"{planned.kind} {planned.name}"
    for warning in planned.warnings:
        yield Finding(f"{planned.kind}_warning", Severity.WARNING, warning, NextStep(), _PLAN_SOURCE)
    if planned.state is State.PRESENT or planned.unreachable:
        return
    fields = ", ".join(f"{change.field} is {change.have}" for change in planned.changes[:3])
    vital = planned.kind in _VITAL or planned.state is State.BLOCKED
    yield Finding(
        f"{planned.kind}_{planned.state}",
        Severity.CRITICAL if vital else Severity.WARNING,
        f"{title} {planned.why or f'is {planned.state}' + (f': {fields}' if fields else '')}",
        NextStep(planned.remedy) or NextStep(commands=(APPLY,)),
        _PLAN_SOURCE,
    )


def _with_position_next_step(found: list[Finding]) -> list[Finding]:
    """Return the findings, with improved advice for a missing or unusable slot.

    The check from `outboxctl plan` looks only at the slot. The position check also looks at the connector's
    stored offset, so it gives better advice. If both report the problem, both findings get the `next_step` of
    the position check.
    """
    codes = tuple(code for code in PositionCode if code.startswith("slot_"))
    step = next((one.next_step for one in found if one.code in codes and one.source != _PLAN_SOURCE), None)
    ours = (f"{slots.KIND}_{State.MISSING}", f"{slots.KIND}_{State.BLOCKED}")
    return [
        replace(one, next_step=step)
        if step is not None and one.code in ours and one.source == _PLAN_SOURCE
        else one
        for one in found
    ]


def _slot_findings(conn: Connection, definition: Definition) -> Iterator[Finding]:
    live = catalog.read_slot(conn, definition.postgres.slot)
    if live is None or live.lost:
        return  # the plan reports it
    name, source = definition.postgres.slot, "PostgreSQL docs, pg_replication_slots"
    if live.unreserved:
        cause = f"slot {name} is about to be lost: the next checkpoint may remove WAL it needs"
        yield Finding(
            "slot_unreserved", Severity.CRITICAL, cause, NextStep("start the connector now"), source
        )
    elif live.wal_status == "extended":
        cause = f"slot {name} keeps more WAL than max_wal_size"
        yield Finding(
            "slot_extended", Severity.WARNING, cause, NextStep("find out why the connector lags"), source
        )
    if live.unread:
        cause = f"no client reads slot {name}, and the server keeps WAL for it"
        yield Finding(
            "connector_down",
            Severity.WARNING,
            cause,
            NextStep(commands=("outboxctl connectors status",)),
            source,
        )
    skips = server_major(conn) >= 18 and definition.ownership.has_outbox
    if skips and slots.publication_newer_than_slot(conn, definition.postgres.publication, name):
        yield Finding(
            "publication_late",
            Severity.WARNING,
            f"publication {definition.postgres.publication} was created or changed, and slot {name} is "
            "still reading WAL from before that change: rows written before the change are not delivered",
            RECOVERY,
            "measured on PostgreSQL 18",
        )
    yield from patroni.findings(conn, live)
    yield from _transaction_findings(conn)


def _transport_findings(conn: Connection, definition: Definition) -> Iterator[Finding]:
    mode = (
        next((option.val for option in conn.pgconn.info if option.keyword == b"sslmode"), None) or b"prefer"
    )
    yield from value_rules.sslmode_findings(conn.info.host, mode.decode(), prefix="postgres.admin's ")
    yield from value_rules.plain_http_findings(definition.connect)


def _transaction_findings(conn: Connection) -> Iterator[Finding]:
    old = [writer for writer in catalog.read_writers(conn) if (writer.seconds or 0) > catalog.PINNED_SECONDS]
    if old:
        cause = f"{old[0]} has an open write transaction: the slot keeps all WAL since it began"
        remedy = "have its application, or its transaction manager, commit it or roll it back"
        yield Finding(
            "pinned_by_transaction", Severity.WARNING, cause, NextStep(remedy), "PostgreSQL docs, restart_lsn"
        )


def _heartbeat_findings(
    conn: Connection, client: ConnectClient | None, definition: Definition
) -> Iterator[Finding]:
    if definition.watch.heartbeat_interval is None or slots.has_heartbeat_sender(conn):
        return
    reason = (
        "Kafka Connect does not answer"
        if client is None
        else heartbeats.why_not(definition, client=client, only_ours=True)
    )
    cause = "no process sends the heartbeat: the slot of an idle outbox does not advance and WAL accumulates"
    remedy = "run outboxctl watch (or watch --heartbeat-only) as a service"
    if reason:
        cause += f"; outboxctl watch would not send it either: {reason}"
        remedy = (
            "run outboxctl doctor again when Kafka Connect answers"
            if client is None
            else "see outboxctl plan, and docs/explanation/slots.md on connectors that apply did not create"
        )
    yield Finding(
        "heartbeat_missing", Severity.WARNING, cause, NextStep(remedy), "measured on PostgreSQL 15 and 18"
    )


def _connector_findings(shard: Pipeline) -> Iterator[Finding]:
    conn, client, definition = shard.conn, shard.client, shard.definition
    name, major, version = definition.connect.connector, server_major(conn), client.debezium_version()
    if version is not None:
        yield from protected_overrides(definition, debezium=version, postgres_major=major)
        yield from known_losses(definition, debezium=version)
    config = client.config(name)
    if config is None:
        return
    yield from checks.check(
        (client.stored_config(name) or {}) | config,  # with the secrets that connect.preserve leaves out
        debezium=version,
        postgres_major=major,
        table=captured_table.read(conn, config),
        own_format=not definition.ownership.all_ours,
    )
    for verdict in _position_findings(shard.positions(config)):
        yield replace(verdict, cause=definition.about(verdict.cause), source="offset against slot")
    yield from _status_findings(client.status(name))


def _status_findings(status: ConnectorStatus | None) -> Iterator[Finding]:
    explanation = "" if status is None else registration.explain(status)
    if status is not None and explanation:
        cause = f"connector {status.name}: {explanation}"
        step = NextStep("see the cause and its repair", ("outboxctl status",))
        halted = "connector_stopped" if status.state in debezium_connector.HALTED else "connector_down"
        yield Finding(
            "task_failed" if status.failed else halted, Severity.CRITICAL, cause, step, "Kafka Connect"
        )
