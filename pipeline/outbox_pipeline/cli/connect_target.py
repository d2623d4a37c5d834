"""Determine which connector a command acts on, from the definition or from NAME and --url."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, redirect_stdout
from dataclasses import dataclass, replace
from functools import partial, wraps
from io import StringIO
from typing import Any

import click
import psycopg

from outbox_connectors.definition import Connect, ConnectAuth, Definition, Secret
from outbox_pipeline.cli import Invocation, output, report
from outbox_pipeline.cli.exit_codes import most_important
from outbox_pipeline.cli.options import FiniteRange
from outbox_pipeline.connect import offsets
from outbox_pipeline.connect.client import ConnectClient, ConnectorStatus
from outbox_pipeline.connect.offsets import Positions
from outbox_pipeline.errors import OutboxError, UsageError
from outbox_pipeline.servers import gap_table, postgres


@dataclass(frozen=True, slots=True)
class Target:
    """A connector on a Kafka Connect cluster, and how to reach its database."""

    client: ConnectClient
    name: str
    admin: Callable[[], Secret]  # finds the libpq conninfo; empty: libpq's own PG* environment
    definition: Definition | None = None

    def database(self, name: str) -> psycopg.Connection[Any]:
        """Connect to the connector's database."""
        conn = postgres.connect(self.admin(), application_name="outboxctl connectors", dbname=name or None)
        postgres.administer(conn)
        return conn

    def status(self) -> ConnectorStatus:
        """Fetch the connector's status from Kafka Connect. Raises Failed if there is no such connector."""
        status = self.client.status(self.name)
        if status is None:
            raise self.client.absent(self.name)
        return status

    def positions(self, config: Mapping[str, str]) -> Positions:
        """Read the connector's slot, its stored offset and the current end of the WAL.

        A restore or failover can discard WAL. If the offset is known to point into discarded WAL, the
        result has its `diverged` flag set.
        """
        with self.database(config.get("database.dbname", "")) as conn:
            known: frozenset[int] = frozenset()
            if self.definition is not None and config.get("slot.name") == self.definition.postgres.slot:
                known = gap_table.diverged_offsets(conn, self.definition)
            return offsets.read(conn, config, lambda: self.client.offsets(self.name), diverged=known)

    def config(self) -> dict[str, str]:
        """Read the connector's configuration; raises Failed if it does not exist."""
        config = self.client.config(self.name)
        if config is None:
            raise self.client.absent(self.name)
        return config


@dataclass(frozen=True, slots=True)
class ConnectTarget:
    """The Kafka Connect cluster that a command acts on.

    If `url` is None, the address comes from the definition.
    """

    invocation: Invocation
    url: str | None

    def definition(self) -> Definition | None:
        """Return the pipeline definition, or None if the command runs without a definition file.

        A command runs without one in two cases: --connector was given, or `url` is set and the definition
        file does not exist.
        """
        if self.invocation.connector or (self.url is not None and not self.invocation.file.exists()):
            return None
        return self.invocation.definition()

    def connect(self) -> Connect:
        """Return the connection settings for Kafka Connect.

        The settings come from the pipeline definition, but `self.url` overrides the address if it is set.
        Without a definition, the settings contain no credentials.
        """
        definition = self.definition()
        if self.url is None:
            assert definition is not None  # without an address, loading has succeeded or raised
            return definition.connect
        if definition is not None:
            return replace(definition.connect, url=self.url)
        return Connect(url=self.url, connector="", auth=ConnectAuth(), config={})

    def client(self) -> ConnectClient:
        """Create a client; the caller closes it."""
        return ConnectClient(self.connect())

    def shard_connectors(self) -> list[str]:
        """Return the connector name of each shard, or an empty list if the pipeline is not sharded."""
        definition = self.definition()
        return [one.connect.connector for one in definition.shards if one.shard] if definition else []

    @contextmanager
    def target(self, name: str | None) -> Iterator[Target]:
        """Yield the Target for the connector `name`, and close its client when the block exits.

        If `name` is None, the pipeline's own connector is used.
        """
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
        with self.client() as client:
            yield Target(client, chosen, partial(self._admin, definition, chosen), definition)

    def _admin(self, definition: Definition | None, name: str) -> Secret:
        if definition is not None:
            return definition.postgres.admin
        return replace(self.invocation, url=self.url).observer().login(name)


def each_shard(command: Callable[..., int | None]) -> Callable[..., int | None]:
    """Decorate a command to run once for each shard's connector, unless the user names a connector.

    If one run fails, the remaining runs still take place. `most_important` chooses the final exit
    code. With --json, the outputs of all runs are printed as one JSON array.
    """

    @wraps(command)
    def run(invocation: Invocation, connect: ConnectTarget, name: str | None, **options: Any) -> int | None:
        names = [] if name or options.get("json_file") else connect.shard_connectors()
        if not names:
            return command(invocation, connect, name=name, **options)
        codes, printed = [], {one: StringIO() for one in names}
        for one in names:
            with redirect_stdout(printed[one]) if invocation.json else nullcontext():
                try:
                    codes.append(command(invocation, connect, name=one, **options) or 0)
                except OutboxError as error:
                    report(error, invocation.json, error.exit_code)
                    codes.append(error.exit_code)
        if invocation.json:
            output.json_document([json.loads(text.getvalue()) for text in printed.values()])
        return most_important(codes)

    return run


pass_connect_target = click.make_pass_decorator(ConnectTarget)
name_argument = click.argument("name", required=False)
dry_run_option = click.option(
    "--dry-run", is_flag=True, help="Show what would be done without changing anything."
)
force_option = click.option("--force", is_flag=True, help="Continue even if rows may be lost.")
wait_option = click.option(
    "--wait",
    "wait_seconds",
    type=FiniteRange(min=0),
    default=15,
    show_default=True,
    metavar="SECONDS",
    help="Seconds to watch the task for failures. Most configuration errors take a few seconds to appear.",
)
