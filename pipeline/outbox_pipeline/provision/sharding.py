"""Check that the requested number of shards is compatible with the server, table and existing shards."""

from __future__ import annotations

from outbox_connectors.definition import Definition
from outbox_pipeline.servers import Connection, outbox_shape, shard_filter, shard_layout
from outbox_pipeline.servers.plan import ObjectPlan, State, blocked
from outbox_pipeline.servers.postgres import server_major
from outbox_pipeline.servers.shard_layout import KIND


def other_layout(conn: Connection, definition: Definition) -> ObjectPlan | None:
    """Check that the shards in PostgreSQL match the definition, and return None if they do.

    If they differ, return a plan that has the state BLOCKED and explains the difference.
    """
    found = shard_layout.judge(shard_layout.read(conn, definition), definition.postgres.shards)
    if found is None:
        return None
    name = definition.pipeline
    return ObjectPlan(KIND, name, State.BLOCKED, why=found.cause, remedy=str(found.next_step), guarded=True)


def plan(conn: Connection, definition: Definition) -> ObjectPlan:
    """Check whether the outbox can be split into shards. The plan is blocked unless both of these hold:

    - The PostgreSQL server supports row filters in publications.
    - The aggregate id column is NOT NULL and has type text or varchar.
    """
    name, major, table = definition.pipeline, server_major(conn), definition.outbox.table
    if major < shard_filter.OLDEST_POSTGRES:
        oldest = shard_filter.OLDEST_POSTGRES
        why = f"shards need the row filters of PostgreSQL {oldest}, but the server is {major}"
        return blocked(KIND, name, why, "upgrade PostgreSQL, or keep postgres.shards: 1")
    columns, key = outbox_shape.read_columns(conn, table), shard_filter.key_of(definition)
    column = columns.get(key)
    # A row whose key is NULL would pass no filter.
    if columns and (column is None or column.nullable or column.base_type not in shard_filter.KEY_TYPES):
        why = f"table {table} has no column {key} that is text or varchar and NOT NULL"
        return blocked(KIND, name, why, "fix the column or outbox.columns.aggregate_id, or keep one shard")
    return ObjectPlan(KIND, name, State.PRESENT)
