"""Report the unchanged behaviour, the risks and the harmless differences of a pipeline being adopted."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace

from outbox_connectors.connector import profile, wire_form
from outbox_connectors.connector.record_format import headers_of
from outbox_connectors.connector.wire_form import deviations
from outbox_connectors.definition import Definition, RowPolicy
from outbox_connectors.errors import Refused
from outbox_connectors.findings import Finding, FindingKind, NextStep, Problem, Severity
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline import provision
from outbox_pipeline.adopt import corrections
from outbox_pipeline.adopt.description import Description
from outbox_pipeline.adopt.survey import Survey
from outbox_pipeline.connect import offsets
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.destinations.kafka import event_topics
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.provision import auxiliary, external_connector, indexes, publications, tables
from outbox_pipeline.provision.debezium_connector import check_versions
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import ChangeKind, ObjectPlan, State
from outbox_pipeline.servers.postgres import delete_trigger, lsn, position_column, row_format, trust
from outbox_pipeline.servers.postgres.outbox_shape import read_planned
from outbox_pipeline.switching import record_sample

FOREIGN_CODE = "foreign_code"
_REQUESTED = "requested by an option passed to adopt"
_HARMFUL = (FindingKind.LOSES_EVENTS, FindingKind.STOPS, FindingKind.EXPOSES)


@dataclass(frozen=True, slots=True)
class AdoptionReport:
    """The report that `outboxctl adopt` prints about an existing connector.

    `same` lists what adoption leaves unchanged. `unsafe` lists what can lose events, stop delivery or expose
    data. `different` lists other deviations from the recommended setup. `limits` lists the commands that
    cannot work for this connector, each with the reason.
    """

    same: tuple[str, ...]
    unsafe: tuple[Finding, ...]
    different: tuple[str, ...]
    limits: tuple[str, ...]

    def document(self) -> dict[str, object]:
        return {**asdict(self), "unsafe": [found.document() for found in self.unsafe]}


def refuse_foreign_code(report: AdoptionReport) -> None:
    """Raise Refused if the report warns that commands could run untrusted database code."""
    for finding in report.unsafe:
        if finding.code == FOREIGN_CODE:
            raise Refused(finding.cause, remedy=f"no file was written; {finding.next_step}")


def changes_of(found: Finding) -> list[str]:
    """Return the changes that `apply` makes to fix an unsafe finding. Empty if it needs a manual fix."""
    changes = found.evidence.get("changes")
    return changes if isinstance(changes, list) else []


def build(
    conn: Connection, client: ConnectClient, survey: Survey, description: Description
) -> AdoptionReport:
    """Build the adoption report by comparing the generated definition with the live servers.

    The report lists the same changes as `outboxctl plan`, apart from the optional tables.
    """
    definition, connector = description.definition, survey.connector
    pipeline, has_api = Pipeline(conn, definition, get_client=lambda: client), definition.connect.has_api
    positions = pipeline.read_positions(connector.config)
    left = corrections.findings(survey, corrections.corrected(connector.config, description.corrections))
    # apply adds the trigger. The other codes only compare the records with our own format.
    left = [one for one in left if not re.fullmatch("no_row_trigger|contract_.*|.*_converter", one.code)]
    lossy = [one for one in left if one.kind in _HARMFUL]
    lossy += check_versions(client, definition)
    lossy += _find_code_trusted_by_the_file(conn, survey)
    if positions.offset is not None:
        lossy += [one for one in offsets.verdicts(positions) if one.severity is Severity.CRITICAL]
    changes: dict[Problem, list[str]] = {}
    for planned in provision.compare(pipeline).objects:
        if planned.optional:
            continue
        if planned.kind == external_connector.KIND and not has_api:
            lossy += _left_to_service(planned, description)
        elif planned.state is State.BLOCKED:
            code, cause = f"{planned.kind}_{planned.state}", f"{planned.kind} {planned.name} {planned.why}"
            lossy.append(Finding(cause, NextStep(planned.remedy), code=code, severity=Severity.CRITICAL))
        else:
            for problem, change in _changes(planned, description):
                changes.setdefault(problem, []).append(change)
    different = [one.cause for one in left if one.kind not in _HARMFUL]
    different += publications.surplus(survey.publication, definition) if survey.publication else ()
    corrected = [
        Finding.of(problem, code="corrected_by_apply", severity=Severity.WARNING, evidence={"changes": made})
        for problem, made in changes.items()
    ]
    equal, limits = _find_limits(conn, survey, definition)
    return AdoptionReport(
        same=tuple(_same(survey, definition, positions, equal)),
        unsafe=(*corrected, *lossy),
        different=tuple(different),
        limits=(*limits, *limits_of_deleted_rows(definition, "the verdict healthy, switch --to relay")),
    )


def limits_of_deleted_rows(definition: Definition, lacking: str) -> Iterator[str]:
    """If rows may be deleted, yield a line about the unavailable features and how to enable them."""
    if definition.outbox.rows is RowPolicy.DELETED:
        yield f"{lacking}: rows may be deleted; {delete_trigger.OPT_IN}"


def _find_code_trusted_by_the_file(conn: Connection, survey: Survey) -> Iterator[Finding]:
    """Report untrusted database code that commands could run once a definition file exists."""
    for untrusted in trust.find_untrusted_of_outbox(conn, survey.table_name, trust.NAMED_BY_CONNECTOR):
        if untrusted.what:
            yield Finding(
                f"{untrusted.object}: {untrusted.what}, which belongs to role {untrusted.owner}",
                NextStep(
                    "review the code and make a superuser its owner, or run outboxctl as its current owner"
                ),
                explanation=(
                    f"with a definition file, even {outboxctl('status')} may run that code with your "
                    "privileges",
                ),
                code=FOREIGN_CODE,
                severity=Severity.CRITICAL,
                kind=FindingKind.EXPOSES,
            )


def _left_to_service(planned: ObjectPlan, description: Description) -> Iterator[Finding]:
    """Yield findings for an external connector. Its owner must fix them, because `apply` cannot."""
    if planned.state is not State.PRESENT:
        cause = f"connector {planned.name} {planned.why}"
        yield Finding(cause, NextStep(planned.remedy), code="connector_down", severity=Severity.CRITICAL)
    for correction in description.corrections:
        properties = ", ".join(f"{key}={value}" for key, value in correction.properties.items())
        step = NextStep(
            sentence(
                "after {}, set these properties in the connector's service: {}",
                outboxctl("apply"),
                properties,
            )
        )
        yield Finding.of(correction.problem, next_step=step, code=correction.code, severity=Severity.WARNING)


def _changes(planned: ObjectPlan, description: Description) -> Iterator[tuple[Problem, str]]:
    title = f"{planned.kind} {planned.name}"
    if planned.state is State.MISSING:
        of_heartbeats = (
            one.problem for one in description.corrections if one.code in ("no_heartbeat", "no_canary")
        )
        usual = Problem(_REQUESTED if planned.kind == indexes.KIND else "an object does not exist")
        for_heartbeats = planned.kind in (event_topics.KIND, auxiliary.HEARTBEAT)
        yield next(of_heartbeats, usual) if for_heartbeats else usual, f"{title}: create"
        return

    usual = Problem(_REQUESTED if planned.kind == tables.KIND else f"{title} differs from the file")
    problems = {
        (ChangeKind.PROPERTY, key): one.problem for one in description.corrections for key in one.properties
    }
    problems[ChangeKind.ROW_TRIGGER, ""] = Problem(
        "rows written by one COPY share a WAL position, so a connector restart partway through loses the rest"
    )
    # The warnings estimate how long writers are blocked.
    problems[ChangeKind.MISSING_COLUMN, "position"] = usual.explained(*planned.warnings)
    for change in planned.changes:
        problem = problems.get((change.kind, change.subject), usual)
        yield problem, f"{title}: {change.field}: {change.have} -> {change.want}"


def _same(survey: Survey, definition: Definition, positions: offsets.Positions, equal: int) -> Iterator[str]:
    record, outbox = definition.record, definition.outbox
    if positions.slot is not None and not positions.offset_known:
        yield f"slot {positions.slot_name}"
    elif positions.slot is not None:
        stored = positions.offset.resume_at if positions.offset else None
        yield f"slot {positions.slot_name}, stored offset {lsn.text(stored) if stored else 'none'}"
    yield f"topics {definition.kafka.topic}: {', '.join(topic.name for topic in survey.topics) or 'none yet'}"
    yield f"key: column {outbox.column('aggregate_id')}, encoding {record.key}"
    form = ", expanded" * record.expand_json + ", in an envelope" * bool(record.envelope)
    yield f"value: column {outbox.column('payload')}, encoding {record.value}{form}"
    names = ", ".join(("id", *(placed.name for placed in headers_of(definition))))
    yield f"headers: {'four Debezium context headers, ' * record.context_headers}{names}"
    if equal:
        yield f"the {equal} newest records equal those that the relay would write"


def _find_limits(conn: Connection, survey: Survey, definition: Definition) -> tuple[int, tuple[str, ...]]:
    """Find the outboxctl commands that would not work with the existing connector being adopted.

    Some commands, such as `replay`, must turn an outbox row into exactly the same Kafka record as the
    connector does.

    Returns (number of records reproduced exactly, one message per limitation).
    """
    deviating = deviations(profile.render_for_oldest(definition), definition)
    in_file = replace(definition, source="the definition file")
    equal, reasons = 0, [f"{one}; {wire_form.remedy(one, in_file)}" for one in deviating]
    # Reading a table can run code written by the table's owner, who may not be trusted yet.
    readable = not trust.find_untrusted_of_outbox(conn, survey.table_name, trust.NAMED_BY_CONNECTOR)
    try:
        rows = row_format.read(conn, definition)
        if readable and not reasons:
            compared = record_sample.compare(
                conn, rows, survey.sample, [tables.identifier(survey.table_name)]
            )
            equal, reasons = compared.equal, [compared.problem] if compared.problem else []
    except Refused as error:
        reasons.append(error.problem)
    found = [f"relay, switch, replay, recover: {reason}" for reason in reasons]
    columns = read_planned(conn, definition.outbox).columns
    if "position" not in columns and not reasons:
        found.append(
            "relay, switch, recover: the rows have no order until you set outbox.add_position: true; "
            + position_column.estimate_rewrite(conn, definition.outbox.table)
        )
    if "occurred_at" not in columns:
        found.append(
            "prune, --since: no column with the event's time was found; set outbox.columns.occurred_at"
        )
    if reason := corrections.why_no_heartbeat_table(survey, definition):
        found.append(f"heartbeats and canaries: disabled, because {reason}")
    if not definition.connect.has_api:
        found.append("connectors, switch, reshard: these commands need Kafka Connect's REST API")
    return equal, tuple(found)
