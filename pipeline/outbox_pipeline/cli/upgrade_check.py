"""`outboxctl upgrade-check`: show what to do before and after a major upgrade of PostgreSQL."""

from __future__ import annotations

from dataclasses import replace

import click

from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.doctor import print_finding
from outbox_pipeline.cli.provision import systems
from outbox_pipeline.operations.upgrade_check import check
from outbox_pipeline.servers.shell_commands import CommandTarget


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
    with systems(definition) as (conn, client):
        report = check(conn, client, definition, target)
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
