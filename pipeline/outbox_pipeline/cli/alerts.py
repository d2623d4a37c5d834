"""`outboxctl alerts`: print Prometheus alert rules for a pipeline."""

from __future__ import annotations

import click

from outbox_connectors.errors import ExitCode
from outbox_pipeline.cli import Invocation, output, pass_invocation
from outbox_pipeline.watch.output import alerting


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
