"""Determine which connector a command acts on, from the definition or from NAME and --url."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial, wraps
from typing import Any

import click

from outbox_connectors.definition import Connect, ConnectAuth, Definition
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
    """The Kafka Connect cluster that a command acts on. If `url` is None, the definition has the address."""

    invocation: Invocation
    url: str | None

    def definition(self) -> Definition | None:
        """Return the definition, or None with --connector, or with `url` and no definition file."""
        if self.invocation.connector or (self.url is not None and not self.invocation.file.exists()):
            return None
        return self.invocation.definition()

    def open_client(self) -> ConnectClient:
        definition = self.definition()
        settings = (
            definition.connect if definition else Connect(url="", connector="", auth=ConnectAuth(), config={})
        )
        return ConnectClient(settings if self.url is None else replace(settings, url=self.url))

    def options(self) -> tuple[str, ...]:
        """Return the options that lead a suggested command to the same cluster. They hold no password."""
        definition = self.definition()
        options = definition.selected_by if definition else ()
        if self.url is None or without_passwords(self.url) != self.url:
            return options
        return (*options, "--url", self.url)

    def shard_connectors(self) -> list[str]:
        """Return the connector name of each shard, or an empty list if the pipeline is not sharded."""
        definition = self.definition()
        return [one.connect.connector for one in definition.shards if one.shard] if definition else []

    @contextmanager
    def open_target(self, name: str | None) -> Iterator[Target]:
        definition = self.definition()
        if name is None and (names := self.shard_connectors()):
            raise UsageError(
                f"the pipeline has {len(names)} connectors", remedy=f"name one, such as {names[0]}"
            )
        if definition is not None:
            definition = next((one for one in definition.shards if one.connect.connector == name), definition)
        chosen = name or self.invocation.connector or (definition.connect.connector if definition else None)
        if not chosen:
            raise UsageError("no connector is given", remedy="give its name, or a definition with -f")
        with self.open_client() as client:
            yield Target(client, chosen, partial(self._admin, definition, chosen), definition)

    @contextmanager
    def open_target_to_change(self, name: str | None) -> Iterator[Target]:
        """Yield the target of a command that changes it. Raises Refused on a copy of its database."""
        with self.open_target(name) as target:
            target.refuse_copy()
            yield target

    def _admin(self, definition: Definition | None, name: str) -> Secret:
        if definition is not None:
            return definition.postgres.admin
        return replace(self.invocation, url=self.url).observer().login(name)


def each_shard(command: Callable[..., CommandResult]) -> Callable[..., CommandResult]:
    """Run a command once for each shard's connector, unless the user names a connector.

    If one run fails, the remaining runs still take place. Their documents form one array.
    """

    @wraps(command)
    def run(connect: ConnectTarget, name: str | None, **given: Any) -> CommandResult:
        names = [] if name or given.get("files") else connect.shard_connectors()
        if not names:
            return command(connect, name=name, **given)
        results = []
        for one in names:
            try:
                results.append(command(connect, name=one, **given))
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
            {"id": t.id, "state": t.state, "worker": t.worker_id, "why": t.trace_line} for t in status.tasks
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
    help="Watch the task for failures for at most this long, until it has been running for 15 seconds.",
)
