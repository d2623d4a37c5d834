"""`outboxctl consume`: run a consumer application."""

from __future__ import annotations

import logging
import sys
from pathlib import Path

import click
from click.core import ParameterSource

from outbox_connectors.shared.service.http_port import listen_address
from outbox_connectors.shared.text.escaping import escape_log_record
from outbox_consumers import Consumer, application
from outbox_consumers.application import together
from outbox_pipeline.cli.json_log import JsonLines
from outbox_pipeline.cli.output import CommandResult


@click.command()
@click.argument("references", metavar="MODULE:APP...", nargs=-1, required=True)
@click.option(
    "--workers",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    help="Number of processes for each application.",
)
@click.option(
    "--listen",
    metavar="HOST:PORT",
    help="Serve /health and /metrics on this address. Each additional process uses the next port.",
)
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"]),
    default="info",
    show_default=True,
    help="Minimum level of messages logged to stderr.",
)
@click.option(
    "--log-format",
    type=click.Choice(["text", "json"]),
    default="text",
    show_default=True,
    help="Log as text, or as one JSON object per line. JSON entries include the event id, aggregate and "
    "attempt number.",
)
def consume(
    references: tuple[str, ...], workers: int, listen: str | None, log_level: str, log_format: str
) -> CommandResult:
    """Run one or several consumer applications until SIGTERM or Ctrl-C.

    APP must be a Consumer, DurableInbox or Webhooks object. MODULE is looked up in the current folder first.
    On shutdown, the current transaction is completed before the command exits.

    A worker process that dies is restarted. A Consumer uses at most one worker per partition. A DurableInbox
    also runs a receiver, which stores the events from Kafka as jobs for the workers. If one of
    several applications stops with an error, the others are stopped too.
    """
    _configure_logging(log_level, log_format)
    address = listen_address(listen) if listen else None

    sys.path.insert(0, str(Path.cwd()))
    first, *others = apps = [application.load(reference) for reference in references]
    if click.get_current_context().get_parameter_source("log_level") is not ParameterSource.DEFAULT:
        application.set_log_level(log_level.upper())  # the import may have configured logging, as Django does
    together.run(apps, workers, address)

    single_process = workers == 1 and isinstance(first, Consumer) and not others
    counters = first.counters.document() if single_process else None  # counters are per process
    names = ", ".join(app.name for app in apps)
    return CommandResult({"consumer": names, "workers": workers, "counters": counters}, ())


def _configure_logging(level: str, form: str) -> None:
    handler = logging.StreamHandler(sys.stderr)
    handler.addFilter(escape_log_record)  # also escapes the application's own log records
    text = logging.Formatter("%(asctime)s %(process)d %(levelname)-7s %(message)s")
    handler.setFormatter(JsonLines() if form == "json" else text)
    logging.basicConfig(level=level.upper(), handlers=[handler])
