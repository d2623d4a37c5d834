"""`outboxctl alerts`, `dashboard` and `runbook`: print Prometheus rules, the dashboard and the runbooks."""

from __future__ import annotations

import json
import re
import sys
from difflib import get_close_matches

import click

from outbox_connectors.errors import UsageError
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.cli import Invocation, documentation, pass_invocation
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
    return CommandResult({"file": file, "rules": text}, text.rstrip("\n").split("\n"))


@click.command()
def dashboard() -> CommandResult:
    """Print the Grafana dashboard as JSON.

    The dashboard shows every pipeline whose metrics Prometheus collects from outboxctl watch. This command
    does not need a definition file or a server.

    Example: outboxctl dashboard > outbox-dashboard.json
    """
    return CommandResult(json.loads(alerting.dashboard()))


def _complete_name(_context: click.Context, _parameter: click.Parameter, start: str) -> list[str]:
    return [name for name in (*runbook.names(), *documentation.paths()) if name.startswith(start)]


@click.command("runbook")
@click.argument("name", required=False, shell_complete=_complete_name)
def runbook_(name: str | None) -> CommandResult:
    """Print what to do about a verdict or an alert, or a page of the documentation.

    NAME is a verdict, an alert or a page. A page is found by its name, in whichever folder. Its path tells
    pages with the same name apart. With PAGE#ANCHOR, only that section is printed. Without NAME, list the
    runbooks. This command does not need a definition file or a server.

    \b
    Examples:
      outboxctl runbook slot_lost
      outboxctl runbook recover
      outboxctl runbook docs/index.md
    """
    if name is None:
        entries = [{"name": one, "summary": runbook.summary(one)} for one in runbook.names()]
        width = max(len(entry["name"]) for entry in entries)
        return CommandResult(
            {"runbooks": entries}, [f"{one['name']:{width}}  {one['summary']}" for one in entries]
        )

    if name not in runbook.names():
        return _page(name)

    text = runbook.read(name)
    lines = re.sub(r"^(```|<!--).*\n", "", text, flags=re.M).rstrip().split("\n")
    if pages := dict.fromkeys(re.findall(r"`(docs/\S+)`", text)):
        lines += ["", "## Read more", "", *(str(runbook.command(page)) for page in pages)]
    return CommandResult({"name": name, "summary": runbook.summary(name), "markdown": text}, lines)


def _page(name: str) -> CommandResult:
    reference, _, anchor = name.partition("#")
    if reference in runbook.names():
        raise UsageError(f"the runbook {reference} is printed only as a whole", remedy="omit the anchor")
    path = documentation.find(reference, anchor)
    if path is None:
        raise UsageError(f"no verdict, alert or page is named {reference!r}", remedy=_suggestion(reference))

    encoding = sys.stdout.encoding or "utf-8"  # the locale may lack characters such as arrows
    text = documentation.read(path, anchor).encode(encoding, "replace").decode(encoding)
    return CommandResult({"name": name, "markdown": text}, text.splitlines())


def _suggestion(reference: str) -> str:
    names = {
        one.lower(): one for one in (*map(documentation.name_of, documentation.paths()), *runbook.names())
    }
    if nearest := get_close_matches(documentation.name_of(reference).lower(), names, cutoff=0.7):
        return f"did you mean {' or '.join(names[one] for one in nearest)}?"
    return f"run {outboxctl('runbook')} to list the runbooks, or {runbook.command('index')} for the pages"
