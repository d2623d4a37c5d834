"""An imitation of a managed Kafka Connect: the tests reach the worker, and `outboxctl` does not."""

from __future__ import annotations

import itertools
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

import pytest

from fixtures.stack import Database
from outbox_connectors.definition import Connect
from outbox_pipeline.connect.client import ConnectClient
from support.waiting import until


@dataclass(slots=True)
class ConnectorService:
    """Runs one connector at a time. `closed_url` is the address that `outboxctl` gets."""

    client: ConnectClient
    database: Database
    closed_url: str
    name: str | None = None
    _numbers: Iterator[int] = field(default_factory=itertools.count)

    def create(self, config: Mapping[str, str]) -> None:
        """Create the connector under a new name, so without an offset, and wait until it reads its slot."""
        self.name = f"{self.database.name}-{next(self._numbers)}"
        self.client.put_config(self.name, config)
        until(self.is_reading, "the connector reads its slot")

    def delete(self) -> None:
        """Delete the connector, if there is one, and wait until it has released its slot."""
        if self.name is not None:
            self.client.delete(self.name)
            self.name = None
            until(lambda: not self.is_reading(), "the slot is released")

    def is_reading(self) -> bool:
        query = "SELECT FROM pg_replication_slots WHERE active AND database = current_database()"
        with self.database.connect() as conn:
            return bool(conn.execute(query).rowcount)


@contextmanager
def connector_service(database: Database) -> Iterator[ConnectorService]:
    """Yield a service on the database's stack, and fail if anybody has connected to its closed address."""
    with (
        socket.create_server(("127.0.0.1", 0)) as closed,
        ConnectClient(Connect(url=database.server.connect_url)) as client,
    ):
        service = ConnectorService(client, database, f"http://127.0.0.1:{closed.getsockname()[1]}")
        try:
            yield service
        finally:
            service.delete()
        closed.setblocking(False)
        with pytest.raises(BlockingIOError):
            closed.accept()
