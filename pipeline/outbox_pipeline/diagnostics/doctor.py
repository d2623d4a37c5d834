"""Check the set-up of a pipeline for known problems: server, privileges, versions, table and connector.

Unlike `plan`, `doctor` also reports risks in a pipeline that matches its definition. The pipeline's current
health is assessed by the rules of `status`, and `with_status` adds those findings to the report.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any

import psycopg

from outbox_connectors import checks
from outbox_connectors.checks import Finding, Severity, value_rules
from outbox_connectors.checks.codes import Trait, has_trait
from outbox_connectors.connector.ownership import has_heartbeat_table
from outbox_connectors.connector.profile import known_losses, protected_overrides
from outbox_connectors.definition import Capture, Definition
from outbox_connectors.errors import OutboxError
from outbox_connectors.findings import NextStep, worst
from outbox_connectors.shared.text.shell import Command, Outboxctl, outboxctl
from outbox_pipeline import provision
from outbox_pipeline.connect import heartbeats, offsets
from outbox_pipeline.connect.client import OFFSET_NOT_OFFERED, ConnectClient
from outbox_pipeline.database_checks import (
    connector_checks,
    database_checks,
    missing_heartbeat,
    server,
)
from outbox_pipeline.database_checks.database_checks import LATE_PUBLICATION, ConnectorState, SourceDatabase
from outbox_pipeline.destinations import destination_of
from outbox_pipeline.destinations.kafka import event_topics
from outbox_pipeline.diagnostics import delete_exemptions, patroni, role_reach
from outbox_pipeline.diagnostics.topic_replicas import replica_findings
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import (
    debezium_connector,
    external_connector,
    indexes,
    message_rights,
    newer_servers,
    publications,
    roles,
    tables,
)
from outbox_pipeline.relay import maintenance_rights
from outbox_pipeline.servers import Connection, postgres
from outbox_pipeline.servers.kafka import GIVE_ADDRESS, UNKNOWN_ADDRESS
from outbox_pipeline.servers.plan import APPLY, ChangeKind, ObjectPlan, Plan, State
from outbox_pipeline.servers.postgres import catalog, locks, server_major, shard_layout, slots
from outbox_pipeline.servers.postgres.positions import PositionCode
from outbox_pipeline.servers.postgres.shell_commands import CommandTarget, for_standby
from outbox_pipeline.servers.state import publisher

# Kinds of objects that do not stop delivery merely because `apply` cannot change them.
_WORK_WHILE_BLOCKED = frozenset({event_topics.KIND, indexes.KIND, roles.GRANTS})
_PLAN_SOURCE = "outboxctl plan"
_STATUS_SOURCE = "outboxctl status"
# `status` reports it if one of these objects is missing, because it can also detect whether events were lost.
_ABSENCE_IS_A_VERDICT = frozenset({slots.KIND, tables.KIND})
# Maps a difference in the plan to the findings that describe the same problem with a better next step.
_EXPLAINED_BY: dict[str, set[str]] = {
    "server_blocked": {server.WRONG_SETTING},
    "shards_blocked": {shard_layout.SHARDS_DIFFER},
    "slot_blocked": {
        PositionCode.SLOT_FOREIGN,
        PositionCode.SLOT_LOST,
        PositionCode.SLOT_TAKEN,
        LATE_PUBLICATION,
    },
    LATE_PUBLICATION: {"publication_missing"},
    "connector_different": {"configuration_drift"},
    "connector_blocked": {"connector_stopped"},
}


@dataclass(frozen=True, slots=True)
class Report:
    """The findings, sorted by severity. `unreachable` lists the objects that could not be read."""

    findings: tuple[Finding, ...]
    unreachable: tuple[str, ...]

    @property
    def severity(self) -> Severity:
        return worst(self.findings)

    @property
    def is_inconclusive(self) -> bool:
        """Whether some objects could not be read and there is no critical finding."""
        return bool(self.unreachable) and self.severity is not Severity.CRITICAL

    def document(self) -> dict[str, Any]:
        """Return the JSON document that `doctor` and `failover-check` print with --json."""
        return {
            "severity": self.severity.value,
            "findings": [finding.document() for finding in self.findings],
            "unreachable": list(self.unreachable),
        }


def with_status(report: Report, status: Sequence[Finding], not_checked: Sequence[str] = ()) -> Report:
    """Merge the findings of `status` into a report, removing the findings that they supersede. No I/O.

    `not_checked` lists what `status` could not check. If the database is a copy, only the findings of
    `status` are kept, because the advice in the other findings could be harmful on a copy.
    """
    checked = {finding.code for finding in report.findings}
    faults = [
        replace(finding, next_step=_after_doctor(finding.next_step), source=finding.source or _STATUS_SOURCE)
        for finding in status
        if finding.severity is not Severity.OK
        and not (finding.restates and checked.issuperset(finding.restates))
    ]

    codes = {fault.code for fault in faults}
    if "other_database" in codes:
        return Report(tuple(faults), ())

    all_codes = codes | checked
    of_setup = [
        finding
        for finding in report.findings
        if finding.code not in codes and all_codes.isdisjoint(_EXPLAINED_BY.get(finding.code, ()))
    ]
    return Report(_worst_first([*faults, *of_setup]), (*report.unreachable, *not_checked))


def _after_doctor(step: NextStep) -> NextStep:
    """Remove the advice to run `outboxctl doctor` from a step, because the user has just run it."""
    others = [
        command
        for command in step.commands
        if not (isinstance(command, Outboxctl) and command.name == "doctor")
    ]
    return replace(step, commands=tuple(others))


def examine(pipeline: Pipeline) -> Report:
    """Check the set-up of an outbox that a connector publishes.

    The checks change nothing and take no locks that block writers.

    Raises Unreachable if PostgreSQL does not answer. If Kafka or Kafka Connect does not answer, no
    error is raised. Instead, the report's `unreachable` field lists the objects that could not be checked.
    Kafka and Connect are queried concurrently, so their time-outs do not add up.
    """
    conn, client, definition = pipeline.conn, pipeline.client, pipeline.definition
    plan = provision.compare(pipeline)
    findings = [finding for planned in plan.objects for finding in _plan_findings(planned)]
    if plan.objects[0].kind == shard_layout.KIND:  # the live shards do not match the definition
        return Report(tuple(findings), ())

    live = server.read(conn)
    findings += server.findings(live)
    findings += message_rights.findings(message_rights.read(conn), live.provider)
    findings += role_reach.findings(role_reach.read(conn, definition), definition, live.provider)
    for shard in pipeline.shards:
        findings += _check_slot(conn, shard.definition)
    findings += _transport_findings(conn, definition)
    findings += delete_exemptions.check(conn, definition.outbox.table)

    unreachable = [
        f"{planned.kind} {planned.name}: {planned.why}" for planned in plan.objects if planned.unreachable
    ]

    kafka_answers = not any(
        planned.unreachable for planned in plan.objects if planned.kind == event_topics.KIND
    )
    findings += checks.retention(definition)
    if kafka_answers:
        try:
            findings += _check_topics(definition)
        except OutboxError as error:
            unreachable.append(str(error))

    connect_answers = not any(
        planned.unreachable for planned in plan.objects if planned.kind == debezium_connector.KIND
    )
    findings += newer_servers.check(conn, client if connect_answers else None)
    connector_findings = _check_connector if definition.connect.has_api else external_connector.findings
    if connect_answers:
        try:
            findings += debezium_connector.check_versions(client, definition)
        except OutboxError as error:
            unreachable.append(str(error))

    for shard in pipeline.shards:
        findings += _check_heartbeat_sender(conn, client if connect_answers else None, shard.definition)
        if connect_answers:
            try:
                findings += connector_findings(shard)
            except OutboxError as error:
                unreachable.append(str(error))

    return _report(definition, findings, unreachable)


def examine_relayed(pipeline: Pipeline, plan: Plan) -> Report:
    """Check the set-up of an outbox that the relay publishes. `plan` covers the relay's objects."""
    conn, definition = pipeline.conn, pipeline.definition
    findings = [finding for planned in plan.objects for finding in _plan_findings(planned, plan.command)]
    findings += _transport_findings(conn, definition)
    findings += delete_exemptions.check(conn, definition.outbox.table)
    findings += maintenance_rights.check(conn, definition)
    findings += newer_servers.check(conn)

    if slot := slots.find_any(conn, definition):
        cause = f"slot {slot.name} exists: a connector publishes this outbox, so the relay does not start"
        step = NextStep(publisher.with_kafka(definition, f"run {outboxctl('switch --to relay')}"))
        findings.append(Finding(cause, step, code="slot_blocks_relay", severity=Severity.CRITICAL))

    unreachable = [
        f"{planned.kind} {planned.name}: {planned.why}" for planned in plan.objects if planned.unreachable
    ]
    if definition.has_kafka and unreachable:
        return _report(definition, findings, unreachable)

    try:
        findings += destination_of(definition).read_risks()
        if definition.has_kafka:
            findings += replica_findings(event_topics.read_cluster(definition))
    except OutboxError as error:
        unreachable.append(str(error))

    return _report(definition, findings, unreachable)


def examine_without_outbox(definition: Definition) -> Report:
    """Check a connector that captures ordinary tables, or a standalone slot. Writes nothing.

    If PostgreSQL or Kafka Connect does not respond, the error is listed in `unreachable`.
    """
    findings: list[Finding] = []
    try:
        for finding in (
            _inspect_tables(definition)
            if definition.ownership.capture is Capture.TABLES
            else _inspect_slot(definition)
        ):
            findings.append(finding)
    except psycopg.errors.LockNotAvailable as error:
        findings.append(locks.finding(postgres.failure(error).problem))
    except OutboxError as error:
        return _report(definition, findings, [str(error)])
    return _report(definition, findings, [])


def _inspect_tables(definition: Definition) -> Iterator[Finding]:
    config, name = definition.connect.config, definition.connect.connector
    with ConnectClient(definition.connect) as client, ExitStack() as stack:
        yield from debezium_connector.check_versions(client, definition)
        try:
            conn = stack.enter_context(postgres.connect_as_admin(definition, "outboxctl", only_look=True))
        except OutboxError:
            yield from _run_connector_checks(None, client, definition, config)
            raise

        yield from (*server.findings(server.read(conn)), *_check_slot(conn, definition))
        yield from _run_connector_checks(conn, client, definition, config)
        yield from newer_servers.check(conn, client)
        positions = offsets.read(conn, config, lambda: client.offsets(name), diverged=())
    yield from _position_findings(positions)


def _check_topics(definition: Definition) -> Iterator[Finding]:
    """Check the topics' replicas and retention in Kafka. Callers check the definition's retention."""
    if not definition.kafka.client:
        cause = f"the topics were not checked, because {UNKNOWN_ADDRESS}"
        yield Finding(cause, NextStep(GIVE_ADDRESS), code="topics_not_checked", severity=Severity.OK)
        return

    yield from replica_findings(event_topics.read_cluster(definition))
    yield from checks.retention(definition, event_topics.read_retentions(definition))


def _position_findings(positions: offsets.Positions) -> Iterator[Finding]:
    """Yield problems that `status` misses: a pending snapshot, or an offset from a diverged history."""
    for finding in offsets.verdicts(positions):
        proven_diverged = finding.code == PositionCode.HISTORY_DIVERGED and positions.diverged
        sends_all_rows = finding.code == PositionCode.SNAPSHOT_AHEAD and finding.severity is not Severity.OK
        if proven_diverged or sends_all_rows:
            yield finding
    if not positions.offset_known:
        yield Finding(OFFSET_NOT_OFFERED, code="offset_not_checked", severity=Severity.OK)


def _inspect_slot(definition: Definition) -> Iterator[Finding]:
    with postgres.connect_as_admin(definition, "outboxctl", only_look=True) as conn:
        yield from (*server.findings(server.read(conn)), *_check_slot(conn, definition))
        yield from newer_servers.check(conn)


def _report(definition: Definition, findings: list[Finding], unreachable: list[str]) -> Report:
    target = CommandTarget.of(definition)
    addressed = [replace(finding, next_step=target.address(finding.next_step)) for finding in findings]
    return Report(_worst_first(list(dict.fromkeys(addressed))), tuple(unreachable))


def _worst_first(findings: Sequence[Finding]) -> tuple[Finding, ...]:
    return tuple(sorted(findings, key=lambda finding: (-finding.severity.rank, finding.is_precaution)))


def _plan_findings(planned: ObjectPlan, repair: Command = APPLY) -> Iterator[Finding]:
    """Yield an object's warnings and differences. A missing object is skipped if `status` reports it.

    `repair` is the command that carries out the plan. The current role's rights affect only the advice.
    """
    if planned.optional or planned.has_verdict:  # a watched connector works without an optional one
        return

    advice = ""
    if planned.state_if_permitted is not None:
        advice = "run this as the pipeline's owner, because the current role may not make the change"
        planned = replace(planned, state=planned.state_if_permitted, why="", remedy="")

    title = f"{planned.kind} {planned.name}"
    for warning in planned.warnings:
        yield Finding(
            warning,
            NextStep(),
            code=f"{planned.kind}_warning",
            severity=Severity.WARNING,
            source=_PLAN_SOURCE,
        )

    if planned.state is State.PRESENT or planned.unreachable:
        return
    if planned.state is State.MISSING and planned.kind in _ABSENCE_IS_A_VERDICT:
        return

    fields = ", ".join(f"{change.field} is {change.have}" for change in planned.changes[:3])
    state = f"is {planned.state}: {fields}" if fields else f"is {planned.state}"
    yield Finding(
        f"{title} {planned.why or state}",
        NextStep(planned.remedy) or NextStep(advice, (repair,)),
        code=f"{planned.kind}_{planned.state}",
        severity=Severity.CRITICAL if _stops_delivery(planned) else Severity.WARNING,
        source=_PLAN_SOURCE,
    )


def _stops_delivery(planned: ObjectPlan) -> bool:
    """Return whether a difference from the definition shows that the pipeline cannot work.

    Most differences do not stop the pipeline. `outboxctl status` reports any resulting task failure or
    misrouted events.
    """
    if planned.state is not State.BLOCKED:
        is_missing_connector = planned.kind == debezium_connector.KIND and planned.state is State.MISSING
        return is_missing_connector or planned.kind == publications.KIND

    if planned.kind == debezium_connector.KIND:
        return not (planned.guarded or debezium_connector.halted(planned))
    if planned.kind == tables.KIND and planned.changes:
        return any(change.kind is ChangeKind.MISSING_COLUMN for change in planned.changes)
    return planned.kind not in _WORK_WHILE_BLOCKED


def _check_slot(conn: Connection, definition: Definition) -> Iterator[Finding]:
    live = catalog.read_slot(conn, definition.postgres.slot)
    if live is None or live.lost:
        return  # status reports it

    yield from patroni.findings(conn, live)


def _transport_findings(conn: Connection, definition: Definition) -> Iterator[Finding]:
    mode = (
        next((option.val for option in conn.pgconn.info if option.keyword == b"sslmode"), None) or b"prefer"
    )
    yield from value_rules.sslmode_findings(conn.info.host, mode.decode(), prefix="postgres.admin's ")
    yield from value_rules.plain_http_findings(definition.connect)


def _check_heartbeat_sender(
    conn: Connection, client: ConnectClient | None, definition: Definition
) -> Iterator[Finding]:
    """Warn if heartbeats are configured but not being sent. `client` is None if Connect is unreachable.

    The check looks for the sender's PostgreSQL session, not for heartbeat rows. If there is no sender,
    Connect and Kafka are queried to determine whether the watch would send heartbeats.
    """
    if definition.watch.heartbeat_interval is None or slots.has_heartbeat_sender(conn):
        return

    reason = (
        "Kafka Connect does not answer"
        if client is None
        else heartbeats.why_not(definition, client=client, only_ours=True)
    )
    cause = "no process sends the heartbeat: the slot of an idle outbox does not advance and WAL accumulates"
    remedy = f"run {outboxctl('watch')} (or watch --heartbeat-only) as a service"
    also = ""
    if reason:
        also = f"{outboxctl('watch')} would not send it either: {reason}"
        remedy = (
            f"run {outboxctl('doctor')} again when Kafka Connect is reachable"
            if client is None
            else f"run {outboxctl('plan')}. If apply did not create the connector, see "
            "docs/explanation/slots.md"
        )

    yield Finding(
        cause,
        NextStep(remedy),
        explanation=(also,),
        code="no_heartbeat_sender",
        severity=Severity.WARNING,
        source="measured on PostgreSQL 15 and 18",
    )


def _run_connector_checks(
    conn: Connection | None, client: ConnectClient, definition: Definition, config: Mapping[str, str]
) -> list[Finding]:
    """Run the checks that `register` runs, and add advice about heartbeats.

    `conn` is None if PostgreSQL cannot be reached. Only the configuration is checked then.
    """
    debezium = client.debezium_version()
    database, state = None, ConnectorState()
    if conn is not None:
        database = database_checks.read(conn, config, debezium)
        state = database_checks.fetch_state(client, definition.connect.connector)

    # An `observed` definition was derived from the live servers, so there is no file to apply.
    pipeline = None if definition.observed else definition
    checked = connector_checks.run(config, database, state, debezium=debezium, pipeline=pipeline)
    findings = [*checked.of_config]
    for finding in checked.of_database:
        # For an outbox, the plan and `status` report these, with steps that also publish the skipped events.
        if not (definition.ownership.has_outbox and has_trait(finding, Trait.SKIPPED_TABLE)):
            findings.append(finding)

    return findings if database is None else _with_heartbeat_advice(findings, database, definition)


def _with_heartbeat_advice(
    findings: list[Finding], database: SourceDatabase, definition: Definition
) -> list[Finding]:
    """Recommend a heartbeat query for a connector that cannot use the pipeline's heartbeat table."""
    missing = missing_heartbeat.check(database.tables)
    if missing and database.server.in_recovery:
        missing = replace(missing, next_step=for_standby(missing.next_step))
    if not definition.ownership.has_outbox:
        # `missing` also covers a query that never runs.
        others = [finding for finding in findings if finding.code != "heartbeat_query_unused"]
        return [*others, missing] if missing else others

    if missing is None or definition.observed or has_heartbeat_table(definition):
        return findings

    advice = f"{missing.next_step.advice}. Set the properties under connect.config in the definition"
    step = replace(missing.next_step, advice=advice)
    return [
        replace(finding, next_step=step) if finding.code in ("no_heartbeat", "bare_heartbeat") else finding
        for finding in findings
    ]


def _check_connector(shard: Pipeline) -> Iterator[Finding]:
    conn, client, definition = shard.conn, shard.client, shard.definition
    name, major, version = definition.connect.connector, server_major(conn), client.debezium_version()
    if version is not None:
        yield from protected_overrides(definition, debezium=version, postgres_major=major)
        yield from known_losses(definition, debezium=version)

    config = client.config(name)
    if config is None:
        return

    with_secrets = (client.stored_config(name) or {}) | config  # connect.preserve leaves them out
    yield from _run_connector_checks(conn, client, definition, with_secrets)

    for verdict in _position_findings(shard.read_positions(config)):
        yield replace(verdict, summary=definition.about(verdict.summary), source="offset against slot")
