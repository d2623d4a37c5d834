"""Determine which connector a command acts on, from the definition or from NAME and --url."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial, wraps
from typing import Any

import click

from outbox_connectors.definition import Connect, Definition
from outbox_connectors.definition_file import connect_login
from outbox_connectors.errors import OutboxError, UsageError
from outbox_connectors.shared.text.masking import Secret, without_passwords
from outbox_pipeline.cli import Invocation, options, output
from outbox_pipeline.cli.options import FiniteRange
from outbox_pipeline.cli.output import CommandResult
from outbox_pipeline.connect import registration
from outbox_pipeline.connect.client import ConnectClient, ConnectorStatus
from outbox_pipeline.connect.control import Target


@dataclass(frozen=True, slots=True)
class ConnectTarget:
    """The Kafka Connect cluster that a command acts on. `url` overrides the address in the definition."""

    invocation: Invocation
    url: str | None

    def load_definition(self) -> Definition | None:
        """Load the definition. Returns None with --connector, or if `url` is set and there is no file."""
        if self.invocation.connector or (self.url is not None and not self.invocation.file.exists()):
            return None
        return self.invocation.load_definition()

    def open_client(self) -> ConnectClient:
        if definition := self.load_definition():
            return ConnectClient(connect_login.choose(self.url, definition.connect, os.environ))

        # With --connector, use only the file's credentials, and ignore its other connector settings.
        of_file = self.invocation.definition_for_logins
        login = connect_login.choose(self.url, of_file.connect if of_file else None, os.environ)
        return ConnectClient(Connect(url=login.url, auth=login.auth))

    def options(self) -> tuple[str, ...]:
        """Return the command-line options that select this cluster, without any password."""
        definition = self.load_definition() or self.invocation.definition_for_logins
        options = definition.selected_by if definition else ()
        if self.url is None or without_passwords(self.url) != self.url:
            return options
        return (*options, "--url", self.url)

    def shard_connectors(self) -> list[str]:
        """Return the connector name of each shard, or an empty list if the pipeline is not sharded."""
        definition = self.load_definition()
        if not definition:
            return []
        return [shard.connect.connector for shard in definition.shards if shard.shard]

    @contextmanager
    def open_target(self, name: str | None) -> Iterator[Target]:
        """Yield the connector `name`, with a client for its cluster.

        `name` defaults to --connector, and then to the connector in the definition. Raises UsageError if no
        connector is specified. A sharded pipeline requires `name`, and the result then has the definition of
        that shard.
        """
        definition = self.load_definition()
        if name is None and (names := self.shard_connectors()):
            raise UsageError(
                f"the pipeline has {len(names)} connectors", remedy=f"specify one, such as {names[0]}"
            )

        if definition is not None:
            definition = next(
                (shard for shard in definition.shards if shard.connect.connector == name), definition
            )
        connector = (
            name or self.invocation.connector or (definition.connect.connector if definition else None)
        )
        if not connector:
            raise UsageError(
                "no connector is given", remedy="pass a connector name, or a definition file with -f"
            )

        with self.open_client() as client:
            yield Target(
                client, connector, partial(self._find_admin_login, definition, connector), definition
            )

    @contextmanager
    def open_target_to_change(self, name: str | None) -> Iterator[Target]:
        """Yield the connector to be changed. Raises Refused if the database is a copy of the original."""
        with self.open_target(name) as target:
            target.refuse_copy(output.print_warning)
            yield target

    def _find_admin_login(self, definition: Definition | None, name: str) -> Secret:
        """Return the connection string for the database of the connector `name`.

        For a connector that is not in the definition, it is derived from the configuration in Kafka Connect.
        """
        if definition is not None and name == definition.connect.connector:
            return definition.postgres.admin
        url = self.url or (definition.connect.url if definition else None)
        observer = replace(self.invocation.observer(), url=url)
        return observer.find_connector_login(name, as_admin=definition is not None)


def each_shard(command: Callable[..., CommandResult]) -> Callable[..., CommandResult]:
    """Make a command run once for each shard's connector, unless the user names a connector or a file.

    If one run fails, the remaining runs still take place. Each run's text output is printed immediately. The
    JSON documents are combined into one array.
    """

    @wraps(command)
    def run(connect: ConnectTarget, name: str | None, **arguments: Any) -> CommandResult:
        names = [] if name or arguments.get("files") else connect.shard_connectors()
        if not names:
            return command(connect, name=name, **arguments)

        results = []
        for shard_connector in names:
            try:
                results.append(command(connect, name=shard_connector, **arguments))
            except OutboxError as error:
                results.append(output.failure(error))
            connect.invocation.show(replace(results[-1], document=None))

        code = output.most_important(result.exit_code for result in results)
        return CommandResult([result.document for result in results], (), code)

    return run


def status_document(status: ConnectorStatus) -> dict[str, Any]:
    """Return the state of a connector and its tasks for --json."""
    return {
        "name": status.name,
        "state": status.state,
        "worker": status.worker_id,
        "version": status.version,
        "tasks": [
            {"id": task.id, "state": task.state, "worker": task.worker_id, "why": task.trace_line}
            for task in status.tasks
        ],
        "why": registration.explain(status),
    }


pass_connect_target = click.make_pass_decorator(ConnectTarget)
name_argument = click.argument("name", required=False)
dry_run_option = options.dry_run_option("Show what would be done without changing anything.")
force_option = click.option("--force", is_flag=True, help="Continue even if rows may be lost.")
wait_option = click.option(
    "--wait",
    "wait_seconds",
    type=FiniteRange(min=0),
    default=15,
    show_default=True,
    metavar="SECONDS",
    help="Maximum time to monitor the task for failures. Monitoring stops once the task has been "
    "running for 15 seconds.",
)
