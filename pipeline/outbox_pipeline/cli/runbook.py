"""`outboxctl runbook`: print what to do about a verdict or an alert."""

from __future__ import annotations

import re

import click

from outbox_connectors.errors import ExitCode
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.watch.output import runbook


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
