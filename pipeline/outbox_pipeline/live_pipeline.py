"""The Pipeline object, which bundles a definition with its server connections."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import cache

from psycopg.pq import TransactionStatus

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed, OutboxError
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_pipeline import sql as statements
from outbox_pipeline.connect import offsets
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.servers import Connection, postgres, time_limits
from outbox_pipeline.servers.state import gap_table

LOCK_SECONDS = 120.0
POLL_SECONDS = 0.5


def silent(line: str) -> None:
    """Ignore a progress message."""


def lock_key(pipeline_name: str) -> str:
    """Return the text whose hash is the key of a pipeline's advisory lock."""
    return f"outbox-pipeline {pipeline_name}"


@dataclass(frozen=True, slots=True)
class LockHolder:
    """The database session that holds a pipeline's lock."""

    pid: int
    user: str
    application: str
    address: str | None  # None for a Unix socket, and for another role's session without pg_monitor

    def __str__(self) -> str:
        details = filter(None, (self.application, f"pid {self.pid}", self.address))
        return f"{self.user} ({', '.join(details)})"


def _no_client() -> ConnectClient:
    raise AssertionError("this Pipeline was created without a Kafka Connect client")


@dataclass(frozen=True, slots=True)
class Pipeline:
    """A definition, an admin connection to its database, and a progress callback.

    It caches no server state, so it stays valid while the pipeline changes.
    """

    conn: Connection
    definition: Definition
    on_progress: OnProgress = silent
    get_client: Callable[[], ConnectClient] = _no_client
    recovering: bool = False  # provisioning then reports only what it changes, and does not advise a recovery

    @property
    def client(self) -> ConnectClient:
        """The Kafka Connect client. It is created on first use, because the relay does not need one."""
        return self.get_client()

    @property
    def connector(self) -> str:
        return self.definition.connect.connector

    @property
    def slot(self) -> str:
        return self.definition.postgres.slot

    @property
    def shards(self) -> tuple[Pipeline, ...]:
        return tuple(map(self.of, self.definition.shards))

    def of(self, definition: Definition) -> Pipeline:
        """Return a Pipeline that uses the same connections with another definition, such as a shard's."""
        return replace(self, definition=definition)

    def read_positions(self, config: Mapping[str, str] | None) -> offsets.Positions:
        """Read the connector's slot and stored offset, and the end of the WAL.

        `config` is the live connector's configuration. Pass None if the connector is not registered. In that
        case Kafka Connect is not queried, the result has no offset, and the slot name comes from the
        definition.
        """
        return offsets.read(
            self.conn,
            offsets.config_of(self.definition) if config is None else config,
            lambda: None if config is None else self.client.offsets(self.connector),
            diverged=gap_table.read_diverged_offsets(self.conn, self.definition),
        )

    @contextmanager
    def hold_lock(
        self,
        timeout_seconds: float = LOCK_SECONDS,
        error: type[OutboxError] = Failed,
        *,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> Iterator[None]:
        """Hold the session-level advisory lock that serializes changes to the pipeline.

        If another session holds the lock, this method reports that session and waits. It raises `error` after
        `timeout_seconds`. All shards share the lock. Calls may be nested, and the outermost call releases the
        lock.
        """
        conn, name = self.conn, self.definition.pipeline
        key = {"key": lock_key(name)}

        deadline, announced = clock() + timeout_seconds, False
        while not next(iter(conn.execute(statements.get("try_pipeline_lock"), key)))[0]:
            holders = postgres.read_rows(conn, LockHolder, "read_pipeline_lock_holder", **key)
            holder = str(holders[0]) if holders else "another session"

            if clock() >= deadline:
                raise error(
                    f"{holder} has been changing pipeline {name} for more than {timeout_seconds:.0f} s",
                    remedy="wait for it to finish, or terminate that session",
                )
            if not announced:
                self.on_progress(f"waiting: {holder} is changing pipeline {name}")
                announced = True
            sleep(POLL_SECONDS)

        try:
            yield
        finally:
            # After Ctrl-C a query may be unfinished; then closing the session releases the lock.
            if conn.info.transaction_status is TransactionStatus.IDLE:
                conn.execute(statements.get("release_pipeline_lock"), key)


@contextmanager
def open_pipeline(
    definition: Definition,
    application_name: str = "outboxctl",
    on_progress: OnProgress = silent,
    *,
    only_look: bool = False,
    impatient: bool = False,
    waits_for_locks: bool = True,
) -> Iterator[Pipeline]:
    """Open a pipeline's session in autocommit mode, without taking its lock.

    Raises Refused if the outbox or a related table would run code written by an untrusted role. If
    `only_look` is set or the connector is only observed, this error is deferred until a statement uses the
    table.

    If `impatient` is set, requests to Kafka Connect use the short timeouts of `plan`. A command that only
    reads passes `waits_for_locks=False`; see `postgres.administer`.
    """

    @cache
    def get_client() -> ConnectClient:
        timeout = time_limits.PLAN_ANSWER if impatient else time_limits.CONNECT_ANSWER
        patience = time_limits.PLAN_REBALANCE if impatient else time_limits.CONNECT_REBALANCE
        return opened.enter_context(ConnectClient(definition.connect, timeout=timeout, patience=patience))

    with (
        postgres.connect_as_admin(
            definition, application_name, only_look=only_look, waits_for_locks=waits_for_locks
        ) as conn,
        ExitStack() as opened,
    ):
        yield Pipeline(conn, definition, on_progress, get_client)
