"""`outboxctl doctor`, `failover-check` and `upgrade-check`: findings about the live system."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace

import click
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from outbox_connectors.checks.finding_kinds import mentioned
from outbox_connectors.errors import Unreachable
from outbox_connectors.findings import Finding, Severity
from outbox_connectors.shared.text.masking import Secret
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.provision import set_up_relay, systems
from outbox_pipeline.cli.secret_options import connection_string
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.operations import failover_check as failover
from outbox_pipeline.operations import upgrade_check as upgrade
from outbox_pipeline.provision import doctor as examination
from outbox_pipeline.provision.doctor import Report
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.shell_commands import CommandTarget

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
    if definition.ownership.has_outbox:
        with systems(definition) as pipeline:
            if definition.has_kafka:
                report = examination.examine(pipeline)
            else:
                report = examination.examine_relayed(pipeline, set_up_relay(pipeline, dry_run=True))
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


@click.command("failover-check")
@click.option(
    "--standby",
    required=True,
    metavar="TEXT|@FILE",
    callback=lambda context, parameter, given: connection_string(given, "--standby"),
    help="Connection string of the standby, such as host=db2. What it leaves out is as for the primary.",
)
@pass_invocation
def failover_check(invocation: Invocation, standby: str) -> int:
    """Say whether a standby may be promoted now, without losing a change. Changes nothing.

    Exits 0 for go, 4 for go with a warning, 5 for no-go.
    """
    definition = invocation.definition()
    with ExitStack() as opened:
        primary = opened.enter_context(postgres.as_admin(definition, "outboxctl", only_look=True))
        shared = {**conninfo_to_dict(definition.postgres.admin.value), "hostaddr": None}
        address = make_conninfo("", **{**shared, "target_session_attrs": "any", **conninfo_to_dict(standby)})
        there = replace(definition, postgres=replace(definition.postgres, admin=Secret(address)))
        try:
            second = opened.enter_context(postgres.as_admin(there, "outboxctl", only_look=True))
        except Unreachable as error:
            raise Unreachable(error.problem, where=error.where, remedy="check --standby") from error
        client = opened.enter_context(ConnectClient(definition.connect)) if definition.connect.url else None
        found = failover.check(primary, second, client, definition)
    target = CommandTarget.of(definition)
    report = Report(tuple(replace(one, next_step=target.address(one.next_step)) for one in found), ())
    go = report.severity is not Severity.CRITICAL
    if invocation.json:
        output.json_document({"go": go, **report.document()})
    else:
        for one in report.findings:
            print_finding(one)
        output.line("go: the standby has the slot and all that was read from it" if go else "no-go")
    return report.exit_code


@click.command("upgrade-check")
@click.option(
    "--to",
    "target",
    type=click.IntRange(15, 99),
    required=True,
    metavar="MAJOR",
    help="The new major version.",
)
@pass_invocation
def upgrade_check(invocation: Invocation, target: int) -> int:
    """Show what to do before and after pg_upgrade so that no event is lost. Changes nothing.

    Follow the printed steps and rerun the command until no critical finding remains. Do this on the old
    server before the upgrade, and on the new server afterwards. Exits 0 when ready, 4 when ready with
    warnings, 5 when not ready, 7 when the steps would not work for this pipeline.
    """
    definition = invocation.definition()
    with systems(definition) as pipeline:
        report = upgrade.check(pipeline, target)
    address = CommandTarget.of(definition).address
    findings = tuple(replace(one, next_step=address(one.next_step)) for one in report.findings)
    report = replace(report, findings=findings)
    if invocation.json:
        output.json_document(report.document())
    else:
        output.line(f"PostgreSQL {report.major}, {report.phase} the upgrade to {target}")
        for found in report.findings:
            print_finding(found)
        output.line(f"next: {report.next_step}")
    return report.severity.exit_code
