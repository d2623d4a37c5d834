"""The one handle by which provisioning and operations reach a pipeline: its definition and connections."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import cache

from outbox_connectors.definition import Definition
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.servers import Connection, Say, postgres, time_limits


def silent(line: str) -> None:
    """Discard a line of progress."""


def _no_client() -> ConnectClient:
    raise AssertionError("this handle was made without Kafka Connect")


@dataclass(frozen=True, slots=True)
class Pipeline:
    """A definition, an administrator's session in its database, and where progress is reported.

    It remembers nothing that a server has said, so it stays valid while the pipeline changes.
    """

    conn: Connection
    definition: Definition
    say: Say = silent
    get_client: Callable[[], ConnectClient] = _no_client

    @property
    def client(self) -> ConnectClient:
        """The client of Kafka Connect. It is made on first use: a relay's pipeline needs none."""
        return self.get_client()

    @property
    def shards(self) -> tuple[Pipeline, ...]:
        """A handle for each shard, on the same connections."""
        return tuple(map(self.of, self.definition.shards))

    def of(self, definition: Definition) -> Pipeline:
        """Return a handle on the same connections for a shard, or for another number of shards."""
        return replace(self, definition=definition)


@contextmanager
def open_pipeline(
    definition: Definition,
    application_name: str = "outboxctl",
    say: Say = silent,
    *,
    only_look: bool = False,
    impatient: bool = False,
) -> Iterator[Pipeline]:
    """Open a pipeline's connections for a block. Raises as `postgres.as_admin`, which has `only_look`.

    If `impatient`, Kafka Connect gets the short time limits of `plan`.
    """

    @cache
    def get_client() -> ConnectClient:
        timeout = time_limits.PLAN_ANSWER if impatient else time_limits.CONNECT_ANSWER
        patience = time_limits.PLAN_REBALANCE if impatient else time_limits.CONNECT_REBALANCE
        return opened.enter_context(ConnectClient(definition.connect, timeout=timeout, patience=patience))

    with postgres.as_admin(definition, application_name, only_look=only_look) as conn, ExitStack() as opened:
        yield Pipeline(conn, definition, say, get_client)
