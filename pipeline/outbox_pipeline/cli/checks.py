"""`outboxctl doctor` and `failover-check`: check the live system for problems."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import click

from outbox_connectors.checks.finding_kinds import mentioned
from outbox_connectors.definition import Definition
from outbox_connectors.errors import ExitCode
from outbox_connectors.findings import Finding, Severity
from outbox_connectors.shared.postgres.table_locks import TableBusy
from outbox_pipeline.cli import Invocation, output, pass_invocation, status
from outbox_pipeline.cli.findings import finding_lines
from outbox_pipeline.cli.options import all_findings_option
from outbox_pipeline.cli.output import CommandResult, Lines
from outbox_pipeline.cli.provision import open_for_provisioning
from outbox_pipeline.cli.secret_options import connection_string
from outbox_pipeline.connect import source_database
from outbox_pipeline.diagnostics import doctor as examination
from outbox_pipeline.diagnostics import failover_check as failover
from outbox_pipeline.diagnostics.doctor import Report
from outbox_pipeline.servers.postgres import locks
from outbox_pipeline.servers.postgres.shell_commands import CommandTarget
from outbox_pipeline.switching.relay_set_up import set_up_relay
from outbox_pipeline.watch.output import layout


@click.command()
@all_findings_option
@pass_invocation
def doctor(invocation: Invocation, everything: bool) -> CommandResult:
    """Check server, privileges, connector and versions for known problems.

    The findings of outboxctl status are included. Prints the cause and the next step of each finding. Exits 0
    if there are no findings, 4 for a warning, 5 for a critical finding, 6 when an object could not be read.
    """
    definition = invocation.load_definition()
    try:
        setup_report = _examine_setup(definition)
    except TableBusy as error:
        setup_report = Report((locks.finding(error.problem),), ())

    assessment = status.assess(definition)
    report = examination.with_status(
        setup_report, assessment.verdict.all_findings, assessment.facts.destination.notes
    )

    shown = mentioned(report.findings, everything=everything)
    lines = [
        *_lines(shown),
        *(output.warning_line(f"not checked: {unreachable}") for unreachable in report.unreachable),
    ]
    if not lines:
        lines.append("no known problem found")
    lines += [f"note: {note}" for note in assessment.verdict.notes if note not in report.unreachable]

    outcome = ExitCode.UNREACHABLE if report.is_inconclusive else ExitCode.OK
    return CommandResult(report.document(), lines, outcome, findings=report.findings)


def _examine_setup(definition: Definition) -> Report:
    if not definition.ownership.has_outbox:
        return examination.examine_without_outbox(definition)
    with open_for_provisioning(definition, waits_for_locks=False) as pipeline:
        if source_database.is_meant_for_relay(pipeline.conn, definition):
            return examination.examine_relayed(pipeline, set_up_relay(pipeline, dry_run=True))
        return examination.examine(pipeline)


def _lines(findings: Iterable[Finding]) -> Lines:
    for number, finding in enumerate(findings):
        if number:
            yield ""
        yield from finding_lines(finding)
        if finding.source:
            yield from layout.labelled_lines([("source", finding.source)], output.width())


def _addressed(findings: Iterable[Finding], definition: Definition) -> tuple[Finding, ...]:
    """Add the pipeline and the server to the commands that the findings suggest."""
    address = CommandTarget.of(definition).address
    return tuple(replace(finding, next_step=address(finding.next_step)) for finding in findings)


@click.command("failover-check")
@click.option(
    "--standby",
    required=True,
    metavar="TEXT|@FILE",
    callback=lambda context, parameter, given: connection_string(given, "--standby"),
    help="Connection string of the standby, such as host=db2. Omitted parameters are taken from the "
    "primary's connection settings.",
)
@pass_invocation
def failover_check(invocation: Invocation, standby: str) -> CommandResult:
    """Check whether a standby can be promoted now without losing data. Changes nothing.

    Exits 0 if promotion is safe (go), 4 if it is safe but there is a warning, and 5 if it is unsafe (no-go).
    """
    definition = invocation.load_definition()
    report = Report(_addressed(failover.check(definition, standby), definition), ())
    go = report.severity is not Severity.CRITICAL
    verdict = "go: the standby has the slot and all changes that were read from it" if go else "no-go"
    return CommandResult(
        {"go": go, **report.document()}, [*_lines(report.findings), verdict], findings=report.findings
    )
