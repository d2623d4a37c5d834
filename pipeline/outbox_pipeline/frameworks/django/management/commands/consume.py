"""`manage.py consume`: run a consumer of the project."""

from __future__ import annotations

import logging
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import connections

from outbox_connectors.errors import OutboxError, UsageError
from outbox_connectors.shared.service.http_port import listen_address
from outbox_connectors.shared.service.signals import trace_crashes
from outbox_connectors.shared.text import shell
from outbox_consumers import application
from outbox_consumers.application import together
from outbox_pipeline.frameworks.django import settings
from outbox_pipeline.frameworks.django.management.invocation import outboxctl_invocation


class Command(BaseCommand):
    """Like `outboxctl consume`, with the project's settings and logging."""

    help = "Run a Consumer, DurableInbox or Webhooks object until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "references",
            nargs="*",
            metavar="MODULE:APP",
            help='The applications to run. Optional if OUTBOX["CONSUMERS"] has only one entry.',
        )
        parser.add_argument("--workers", type=int, action="append", help="Number of processes.")
        parser.add_argument(
            "--listen",
            metavar="HOST:PORT",
            action="append",
            help="Serve /health and /metrics on this address.",
        )

    def handle(self, *_: object, **options: Any) -> None:
        trace_crashes()
        log = logging.getLogger("outbox_consumers")
        if not log.hasHandlers():  # Django's default LOGGING covers only its own loggers
            level = logging.INFO if options["verbosity"] else logging.WARNING
            logging.basicConfig(level=level, format="%(asctime)s %(process)d %(levelname)-7s %(message)s")

        with shell.invoked_as(outboxctl_invocation(options)):
            self._consume(options)

    def _consume(self, options: dict[str, Any]) -> None:
        try:
            workers, listen = _only_value(options, "workers", 1), _only_value(options, "listen", None)
            if workers < 1:
                raise UsageError("--workers must be at least 1")
            address = listen_address(listen) if listen else None
            apps = [application.load(reference) for reference in options["references"] or [_only_consumer()]]
            connections.close_all()  # workers are forked, and must not share a connection
            together.run(apps, workers, address)
        except OutboxError as error:
            raise CommandError(str(error), returncode=error.exit_code) from error


def _only_value(options: dict[str, Any], name: str, default: object) -> Any:
    given = default if options[name] is None else options[name]
    first, *others = given if isinstance(given, list) else [given]  # call_command() passes a plain value
    if others:
        raise UsageError(f"--{name} takes one value here", remedy="pass it only once")
    return first


def _only_consumer() -> str:
    consumers = settings.read().consumers
    if len(consumers) == 1:
        return consumers[0]
    raise UsageError(
        f'OUTBOX["CONSUMERS"] lists {", ".join(consumers) or "no consumer"}',
        remedy=f"specify the consumer to run: manage.py consume {next(iter(consumers), 'MODULE:APP')}",
    )
