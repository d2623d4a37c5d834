"""Read the structure of one table from the catalogs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from outbox_connectors.definition import TableName
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import delete_trigger, read_rows


@dataclass(frozen=True, slots=True)
class LiveTable:
    """A table as the server describes it."""

    kind: str
    owner: str
    ours: bool  # the current role has the privileges of its owner
    options: Sequence[str]
    partition_key: str | None
    columns: Sequence[Mapping[str, Any]]
    primary_key: Sequence[str]
    checks: Mapping[str, str]
    row_triggers: Mapping[str, bool]  # BEFORE INSERT FOR EACH ROW: name -> enabled
    partitions: Mapping[str, Mapping[str, Any]]
    # The NOT NULL columns that are unique on their own, or are in the primary key of a partitioned table.
    unique_columns: Sequence[str] = ()
    keep_rows: delete_trigger.DeleteTrigger | None = None


def read(conn: Connection, table: TableName) -> LiveTable | None:
    """Read a table's structure from the catalogs. Return None if the table does not exist."""
    rows = read_rows(conn, LiveTable, "read_outbox_table", schema=table.schema, name=table.name)
    return replace(rows[0], keep_rows=delete_trigger.read(conn, table)) if rows else None
