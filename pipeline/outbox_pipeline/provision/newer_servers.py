"""The note that `apply` and `doctor` print if a server is newer than the tested versions."""

from __future__ import annotations

from contextlib import suppress

from outbox_connectors.connector.versions import newer_than_tested
from outbox_connectors.errors import OutboxError
from outbox_connectors.findings import Finding, Severity
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import server_major


def check(conn: Connection, client: ConnectClient | None = None) -> list[Finding]:
    """Return an informational finding if a server is newer than the tested versions.

    Kafka Connect is skipped if it is unreachable.
    """
    debezium = connect = None
    if client is not None:
        with suppress(OutboxError):
            debezium, connect = client.debezium_version(), client.connect_version()

    note = newer_than_tested(server_major(conn), debezium, connect)
    return [Finding(note, code="newer_than_tested", severity=Severity.OK)] if note else []
