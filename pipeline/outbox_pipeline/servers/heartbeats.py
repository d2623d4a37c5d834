"""Write heartbeats: rows of the table `<outbox>_heartbeat`, which is in the pipeline's own publication.

Logical messages would serve as ticks and canaries without a table, but every Debezium connector of the
database receives those, and an ordinary one stops at the first (measured on Debezium 3.7.0.Final).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any
from uuid import UUID

import psycopg
from psycopg import sql
from psycopg.rows import tuple_row

from outbox_connectors.definition import Definition
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import lsn


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A row of the heartbeat table. `position` is a WAL position, in bytes, at or just before the row."""

    id: UUID
    position: int

    def is_in(self, value: bytes | None) -> bool:
        """Return whether the value of a Kafka record is this row. Every converter keeps the id's text."""
        return value is not None and str(self.id).encode() in value


def write(conn: psycopg.Connection[Any], shard: Definition) -> Heartbeat:
    """Write a heartbeat for one connector. Once it is delivered, the slot confirms all earlier commits.

    `conn` must be in autocommit mode. Two rows are committed, and the second is returned: with a row,
    Debezium confirms only the commit before it. Each replaces the shard's earlier row, so the table does
    not grow. Never retries; raises psycopg.Error.
    """
    table = sql.Identifier(shard.heartbeat_table.schema, shard.heartbeat_table.name)
    query = sql.SQL(statements.get("heartbeat_write")).format(table=table)
    with psycopg.Cursor(conn, row_factory=tuple_row) as cursor:
        for _ in range(2):
            cursor.execute(query, {"shard": shard.heartbeat_shard})
        row = cursor.fetchone()
    assert row is not None  # the statement inserts one row
    return Heartbeat(row[0], lsn.parse(row[1]))
