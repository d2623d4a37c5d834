"""`outboxctl doctor`: check the live system for known problems."""

from __future__ import annotations

import click

from outbox_connectors.checks.finding_kinds import mentioned
from outbox_connectors.definition import Capture
from outbox_connectors.findings import Finding, Severity
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.provision import systems
from outbox_pipeline.provision import doctor as examination

_COLOURS = {Severity.WARNING: "yellow", Severity.CRITICAL: "red", Severity.OK: "green"}


@click.command()
@click.option(
    "--all",
    "everything",
    is_flag=True,
    help="Also report harmless differences from this project's record format and connector settings.",
)
@pass_invocation
def doctor(invocation: Invocation, everything: bool) -> int:
    """Check server, privileges, connector and versions for known problems.

    Prints the cause and the next step of each finding. Exits 0 when there is none, 4 for a warning, 5 for a
    critical finding, 6 when an object could not be read.
    """
    definition = invocation.definition()
    if definition.capture is Capture.OUTBOX:
        with systems(definition) as (conn, client):
            report = examination.examine(conn, client, definition)
    else:
        report = examination.examine_without_outbox(definition)
    if invocation.json:
        output.json_document(report.document())
        return report.exit_code
    shown = mentioned(report.findings, everything=everything)
    for found in shown:
        print_finding(found)
    for unseen in report.unseen:
        output.warning(f"not checked: {unseen}")
    if not shown and not report.unseen:
        output.line("no known problem found")
    return report.exit_code


def print_finding(found: Finding) -> None:
    """Print a finding with its next step and its source."""
    kind = f" ({found.kind.replace('_', ' ')})" if found.kind is not None else ""
    output.labelled(
        found.severity.ljust(8), f"  {found.code}{kind}: {found.cause}", colour=_COLOURS[found.severity]
    )
    for label, part in found.next_step.labelled():
        output.line(f"{'':8}  {label}: {part}")
    if found.source:
        output.line(f"{'':8}  source: {found.source}")
