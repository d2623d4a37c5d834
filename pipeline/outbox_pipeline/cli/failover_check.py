"""`outboxctl failover-check`: go or no-go for a planned failover."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace

import click
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from outbox_connectors.definition import Secret
from outbox_connectors.errors import Unreachable
from outbox_connectors.findings import Severity
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.cli.doctor import print_finding
from outbox_pipeline.cli.secret_options import connection_string
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.operations.failover_check import check
from outbox_pipeline.provision.doctor import Report
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.shell_commands import CommandTarget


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
        found = check(primary, second, client, definition)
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
