"""Write heartbeats: rows of the table `<outbox>_heartbeat`, which is in the pipeline's own publication.

Logical messages would need no table. However, every Debezium connector of the database receives them, and an
ordinary connector fails on the first one (measured on Debezium 3.7.0.Final).

The connector forwards heartbeats to a Kafka topic. If the topic does not exist, the connector waits for it
indefinitely. The connector then delivers no more events, although its state is still RUNNING.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from typing import Any
from uuid import UUID

import psycopg
from psycopg import sql
from psycopg.rows import tuple_row

from outbox_connectors.connector import ownership
from outbox_connectors.definition import Definition
from outbox_connectors.errors import OutboxError
from outbox_connectors.shared.text.shell import outboxctl
from outbox_pipeline import sql as statements
from outbox_pipeline.connect import registration
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.kafka import topics
from outbox_pipeline.servers.postgres import lsn


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A row of the heartbeat table. `position` is a WAL position, in bytes, at or just before the row."""

    id: UUID
    position: int

    def is_in(self, value: bytes | None) -> bool:
        """Return whether a Kafka record's value contains this row's id. This works with every converter."""
        return value is not None and str(self.id).encode() in value


def write(conn: psycopg.Connection[Any], shard: Definition) -> Heartbeat:
    """Write a heartbeat for one connector. Once it is delivered, the slot confirms all earlier commits.

    `conn` must be in autocommit mode. Two rows are committed and the second is returned, because when
    Debezium delivers a row, it confirms only the previous commit. Each row replaces the shard's previous row,
    so the table does not grow. Raises psycopg.Error, without retrying.
    """
    table = sql.Identifier(shard.heartbeat_table.schema, shard.heartbeat_table.name)
    query = statements.compose("heartbeat_write", table=table)
    with conn.cursor(row_factory=tuple_row) as cursor:
        for _ in range(2):
            cursor.execute(query, {"shard": shard.heartbeat_shard})
        row = cursor.fetchone()
    assert row is not None  # the statement inserts one row
    return Heartbeat(row[0], lsn.parse(row[1]))


class HeartbeatCheck:
    """Checks whether a heartbeat can be written without blocking the connector.

    If a server does not respond, the check uses that server's previous answer. Not thread-safe.
    """

    def __init__(
        self,
        definition: Definition,
        client: ConnectClient | None = None,
    ) -> None:
        """Create the check without sending a request. Raises DefinitionError for a bad URL or TLS file."""
        self._definition = definition
        self._owns_client = client is None
        self._client = client or ConnectClient(
            definition.connect,
            timeout=time_limits.HEARTBEAT_CHECK_ANSWER,
            patience=time_limits.HEARTBEAT_CHECK_REBALANCE,
        )
        self._seen = False  # whether `_live` has ever been read; after that, None means no connector
        self._live: Mapping[str, str] | None = None
        self._topic_exists: bool | None = None
        self._topic_seen_at = float("-inf")
        self._connect_error = ""

    def close(self) -> None:
        """Close the Connect client, unless it was passed to the constructor."""
        if self._owns_client:
            self._client.close()

    def why_not(self, *, only_ours: bool = False) -> str | None:
        """Return why a heartbeat must not be written now, or None if it is safe.

        With `only_ours`, heartbeats are allowed only if `outboxctl apply` created the connector.
        """
        self._ask_servers()
        if not self._seen:
            name = self._definition.connect.connector
            return f"cannot determine which tables connector {name} captures: {self._connect_error}"
        foreign = ownership.why_foreign(self._definition, self._live) if only_ours and self._live else None
        return foreign or ownership.why_no_heartbeat(self._definition, self._live, self._topic_exists)

    def why_foreign(self) -> str | None:
        """Return a message if the connector may not have been created by `outboxctl apply`.

        Returns None if `outboxctl apply` created the connector, or if the connector does not
        exist.
        """
        self._ask_servers()
        if not self._seen:
            name = self._definition.connect.connector
            return (
                f"it is not known whether {outboxctl('apply')} created connector {name}: "
                f"{self._connect_error}"
            )
        return None if self._live is None else ownership.why_foreign(self._definition, self._live)

    def _ask_servers(self) -> None:
        """Read the connector's configuration, and check (with a cache) that the heartbeat topic exists.

        An external connector cannot be queried, so it is assumed to match the definition.
        """
        try:
            self._live = registration.read_expected_config(self._definition, self._client)
            self._seen = True
        except OutboxError as error:
            self._connect_error = str(error)

        if self._topic_exists and time.monotonic() - self._topic_seen_at < time_limits.TOPIC_KNOWN:
            return

        name = self._definition.heartbeat_topic
        try:
            states = topics.inspect(
                self._definition.kafka, [name], timeout_seconds=time_limits.HEARTBEAT_CHECK_ANSWER
            )
        except OutboxError:
            return
        self._topic_exists, self._topic_seen_at = states[name] is not None, time.monotonic()


def why_not(
    definition: Definition, *, client: ConnectClient | None = None, only_ours: bool = False
) -> str | None:
    """Return why a heartbeat must not be written now, or None if it is safe.

    Queries Kafka Connect and Kafka. An unreachable server is returned as a reason instead of being raised.
    """
    with closing(HeartbeatCheck(definition, client)) as check:
        return check.why_not(only_ours=only_ours)
