"""`outboxctl alerts` and `runbook`: Prometheus alert rules, and what to do when one fires."""

from __future__ import annotations

import re

import click

from outbox_connectors.errors import ExitCode
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.watch.output import alerting, runbook


@click.command()
@click.option(
    "--postgres-exporter",
    is_flag=True,
    help="Print rules for the metrics of postgres_exporter instead of those of outboxctl watch.",
)
@pass_invocation
def alerts(invocation: Invocation, postgres_exporter: bool) -> int:
    """Print Prometheus alert rules with the definition's names and limits.

    Example: outboxctl alerts > outbox-alerts.yml && promtool check rules outbox-alerts.yml
    """
    if postgres_exporter and invocation.definition().rabbitmq is not None:
        raise invocation.needs_kafka("--postgres-exporter")
    file = alerting.POSTGRES_EXPORTER if postgres_exporter else alerting.OWN
    text = alerting.rules(invocation.definition(), file)
    if invocation.json:
        output.json_document({"file": file, "rules": text})
    else:
        output.lines(text.rstrip("\n"))
    return ExitCode.OK


@click.command("runbook")
@click.argument("name", required=False)
@pass_invocation
def runbook_(invocation: Invocation, name: str | None) -> int:
    """Print what to do about a verdict or an alert.

    Without NAME, list the runbooks. Needs neither a definition file nor a server.

    Example: outboxctl runbook slot_lost
    """
    if name is None:
        _list(invocation.json)
    elif invocation.json:
        output.json_document({"name": name, "summary": runbook.summary(name), "markdown": runbook.read(name)})
    else:
        output.lines(re.sub(r"^(```|<!--).*\n", "", runbook.read(name), flags=re.M).rstrip())
    return ExitCode.OK


def _list(as_json: bool) -> None:
    entries = [{"name": name, "summary": runbook.summary(name)} for name in runbook.names()]
    if as_json:
        output.json_document({"runbooks": entries})
        return
    width = max(len(entry["name"]) for entry in entries)
    for entry in entries:
        output.line(f"{entry['name']:{width}}  {entry['summary']}")
