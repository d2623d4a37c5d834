"""`outboxctl alerts`, `dashboard` and `runbook`: print Prometheus rules, the dashboard and the runbooks."""

from __future__ import annotations

import json
import re

import click

from outbox_pipeline.cli import Invocation, pass_invocation
from outbox_pipeline.cli.output import CommandResult
from outbox_pipeline.watch.output import alerting, runbook


@click.command()
@click.option(
    "--postgres-exporter",
    is_flag=True,
    help="Print rules for the metrics of postgres_exporter instead of those of outboxctl watch.",
)
@pass_invocation
def alerts(invocation: Invocation, postgres_exporter: bool) -> CommandResult:
    """Print Prometheus alert rules for the pipeline in the definition file.

    Example: outboxctl alerts > outbox-alerts.yml && promtool check rules outbox-alerts.yml
    """
    invocation.require("--postgres-exporter", postgres_exporter)
    file = alerting.POSTGRES_EXPORTER if postgres_exporter else alerting.OWN
    text = alerting.rules(invocation.load_definition(), file)
    return CommandResult({"file": file, "rules": text}, text.rstrip("\n").split("\n"), verbatim=True)


@click.command()
def dashboard() -> CommandResult:
    """Print the Grafana dashboard as JSON.

    The dashboard shows every pipeline whose metrics Prometheus collects from outboxctl watch. This command
    does not need a definition file or a server.

    Example: outboxctl dashboard > outbox-dashboard.json
    """
    return CommandResult(json.loads(alerting.dashboard()))


@click.command("runbook")
@click.argument("name", required=False)
def runbook_(name: str | None) -> CommandResult:
    """Print what to do about a verdict or an alert.

    Without NAME, list the runbooks. This command does not need a definition file or a server.

    Example: outboxctl runbook slot_lost
    """
    if name is None:
        entries = [{"name": one, "summary": runbook.summary(one)} for one in runbook.names()]
        width = max(len(entry["name"]) for entry in entries)
        return CommandResult(
            {"runbooks": entries}, [f"{one['name']:{width}}  {one['summary']}" for one in entries]
        )
    text = runbook.read(name)
    plain = re.sub(r"^(```|<!--).*\n", "", text, flags=re.M).rstrip()
    return CommandResult(
        {"name": name, "summary": runbook.summary(name), "markdown": text}, plain.split("\n")
    )
