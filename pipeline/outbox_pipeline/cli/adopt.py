"""`outboxctl adopt`: derive a definition from an existing connector or table."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from outbox_connectors.definition import ManagedBy
from outbox_connectors.definition_file import starting_file
from outbox_connectors.errors import UsageError
from outbox_connectors.findings import Severity
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline.adopt import adoption, report
from outbox_pipeline.adopt.description import AdoptionChoices, access_from
from outbox_pipeline.adopt.report import AdoptionReport
from outbox_pipeline.cli import Invocation, checked_url, output, pass_invocation
from outbox_pipeline.cli.output import CommandResult, Lines
from outbox_pipeline.connect import connector_files

_URL_OR_TABLE = (
    "pass --url. Use --file if Connect has no REST API, or --table if no connector reads the outbox"
)
_FILE = click.Path(path_type=Path, dir_okay=False)


@click.command()
@click.option("--connector", "name", metavar="NAME", help="Connector to adopt.  [default: the only one]")
@click.option(
    "--file",
    type=_FILE,
    help="Input file with the connector's configuration (Connect JSON or KafkaConnector YAML). If no Kafka "
    "Connect address is given, the connector is treated as externally managed.",
)
@click.option("--url", metavar="URL", help="Address of Kafka Connect.  [env var: OUTBOX_CONNECT_URL]")
@click.option("--kafka", metavar="HOST:PORT", help="Address of Kafka.  [env var: OUTBOX_KAFKA_BOOTSTRAP]")
@click.option(
    "--kafka-config",
    type=_FILE,
    help="File with librdkafka properties, one key=value per line.  [env var: OUTBOX_KAFKA_CONFIG]",
)
@click.option(
    "--table",
    metavar="SCHEMA.TABLE",
    help="Name of the outbox table. If neither --connector nor --file is given, the command assumes that "
    "your own poller publishes the table.",
)
@click.option(
    "--topic",
    metavar="TEMPLATE",
    help="Topics that your poller publishes to, such as shop.{aggregate_type}. Only used without a "
    "connector.",
)
@click.option(
    "--column",
    metavar="FIELD=NAME",
    multiple=True,
    help="Map a column that is not detected automatically, such as aggregate_id=order_no. Only used "
    "without a connector. Repeatable.",
)
@click.option(
    "--resolve",
    metavar="PROPERTY=VALUE",
    multiple=True,
    help="Actual value of a property written as ${provider:...}. Repeatable.",
)
@click.option(
    "--pipeline",
    metavar="NAME",
    default="",
    help="Name of the pipeline.  [default: the name of the connector or database]",
)
@click.option(
    "--add-position",
    is_flag=True,
    help="Allow outboxctl apply to add the position column, which relay and recover use to order events.",
)
@click.option(
    "--add-constraints",
    is_flag=True,
    help="Allow outboxctl apply to add constraints that reject undeliverable rows.",
)
@click.option("--dry-run", is_flag=True, help="Print the file instead of writing it.")
@pass_invocation
def adopt(
    invocation: Invocation,
    /,
    name: str | None,
    file: Path | None,
    url: str | None,
    kafka: str | None,
    kafka_config: Path | None,
    table: str | None,
    topic: str | None,
    column: tuple[str, ...],
    resolve: tuple[str, ...],
    dry_run: bool,
    **chosen: Any,
) -> CommandResult:
    """Write a definition file for an existing outbox, with or without a Debezium connector.

    The global option -f specifies the file to write, as in `outboxctl -f shop.yaml adopt`. The option --file
    after `adopt` is different: it specifies an input file with the connector's configuration.

    Changes nothing on any server, and never overwrites a file. Connects to PostgreSQL using $OUTBOX_PG_ADMIN
    or libpq's PG* variables.

    \b
    Also prints a report in three parts:
      - behaviour that stays the same for consumers
      - settings that can lose events or stop delivery, and how outboxctl apply would fix them
      - harmless differences from this project's defaults

    Exits 5 if the report has a critical problem, which outboxctl apply cannot fix. The file is still written.
    """
    name = name or invocation.connector
    polled = None if name or file else table
    if (topic or column) and not polled:
        raise UsageError("--topic and --column require --table, without --connector and --file")
    url = checked_url(url) or invocation.url
    access = access_from(os.environ, url, kafka, kafka_config, definition=invocation.definition_for_logins)
    if not (polled or file or access.connect.url):
        raise UsageError("the address of Kafka Connect is not known", remedy=_URL_OR_TABLE)
    choices = AdoptionChoices(access.keys, managed_by=_managed_by(file, access.connect.url), **chosen)
    if polled:
        described, result = adoption.adopt_table(access, choices, polled, topic, column)
    else:
        described, result = adoption.adopt_connector(access, choices, name, file, resolve, table)
    if not dry_run:
        report.refuse_foreign_code(result)
        starting_file.write(invocation.file, described.text)
    if owner := described.definition.outbox.owner:
        output.print_warning(
            f"outbox.owner marks role {owner} as trusted: its triggers may run with your privileges"
        )
    for variable in access.secrets:
        output.print_warning(f"a secret was left out of the file: set {variable} before running plan")
    if unknown := described.definition.connect.unknown_properties:
        output.print_warning(
            f"values that may be secrets were left out of the file: {', '.join(unknown)}. If a property is "
            "not a secret, move it from connect.preserve to connect.config"
        )
    file_document = {"file": str(invocation.file), "written": not dry_run, "content": described.text}
    document = result.document() | file_document
    if dry_run:
        ending: Lines = described.text.rstrip().split("\n")
    else:
        then = outboxctl("relay --init") if polled else f"{outboxctl('plan')} and {outboxctl('apply')}"
        ending = [f"written: {invocation.file}", output.hint(f"next: review the file, then run {then}")]
    return CommandResult(document, [*_lines(result), *ending], advice=result.unsafe)


def _managed_by(file: Path | None, url: str) -> ManagedBy:
    if file is None:
        return ManagedBy.OUTBOXCTL
    if not url:
        return ManagedBy.EXTERNAL
    return ManagedBy.OPERATOR if connector_files.is_resource(file) else ManagedBy.OUTBOXCTL


def _lines(result: AdoptionReport) -> Lines:
    unsafe = []
    for risk in result.unsafe:
        label = "critical: " if risk.severity is Severity.CRITICAL else ""
        unsafe += [label + risk.cause, *(f"  apply: {change}" for change in report.changes_of(risk))]
        unsafe += [f"  do: {risk.next_step}"] if risk.next_step else []
    yield from _part("same: nothing changes for consumers", result.same)
    yield from _part("unsafe: can lose events, stop delivery or expose data today", unsafe)
    yield from _part("different but harmless: kept unchanged, and not reported by plan", result.different)
    if result.limits:
        yield from _part("not available for this outbox", result.limits)


def _part(title: str, lines: Sequence[str]) -> Lines:
    return [title, *(f"  {line}" for line in lines or ["nothing"]), ""]
