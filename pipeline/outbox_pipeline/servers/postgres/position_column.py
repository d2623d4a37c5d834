"""Estimate how long `outbox.add_position` would block a table, and find what would make it fail.

Every message that recommends this setting takes its estimate from here.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from outbox_connectors.definition import TableName
from outbox_connectors.errors import Refused
from outbox_connectors.findings import NextStep, Problem
from outbox_connectors.shared.text.formatting import count, duration
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import quoted
from outbox_pipeline.servers.postgres import catalog, read_rows, server_major
from outbox_pipeline.servers.postgres.outbox_shape import OutboxShape

SECONDS_PER_MILLION_ROWS: Final = 20.0  # measured with small rows on two cores


@dataclass(frozen=True, slots=True)
class _Conditions:
    database: str
    may_create_temporary: bool
    row_security: bool
    partitioned: bool
    has_children: bool


@dataclass(frozen=True, slots=True)
class _Size:
    rows: int


def describe_rewrite(rows: int) -> str:
    """Describe how long adding the column would block a table with this number of rows. Pure."""
    rounded = int(float(f"{rows:.2g}"))
    seconds = rounded * SECONDS_PER_MILLION_ROWS / 1_000_000
    how_long = f"about {duration(seconds)}" if seconds >= 1 else "less than a second"
    return (
        f"adding column position rewrites the table, and blocks its readers and writers for {how_long} "
        f"(an estimated {count(rounded, 'row')}), or longer on a busy server"
    )


def estimate_rewrite(conn: Connection, table: TableName) -> str:
    """Return `describe_rewrite` for a table and its partitions. Reads only catalogs; needs no privilege."""
    (size,) = read_rows(conn, _Size, "estimate_row_count", schema=table.schema, name=table.name)
    return describe_rewrite(size.rows)


def require(conn: Connection, shape: OutboxShape, command: str) -> None:
    """Raise Refused if the outbox has no position column. `command` is named in the error message."""
    if "position" not in shape.columns:
        raise Refused(
            f"{command} needs a number that increases with each row, but outbox.columns.position is not set",
            where=f"table {shape.table}",
            remedy="set outbox.add_position: true and run the command again; "
            + estimate_rewrite(conn, shape.table),
        )


def find_obstacle(conn: Connection, table: TableName) -> Problem | None:
    """Return why this session cannot add the position column to a table that it owns, or None if it can."""
    (found,) = read_rows(conn, _Conditions, "read_position_conditions", schema=table.schema, name=table.name)
    rights = catalog.read_rights(conn, table.schema)

    if found.has_children and not (found.partitioned and server_major(conn) >= 17):
        why = "child tables cannot share the identity column of outbox.add_position"
        remedy = "add a column filled from a single sequence, and set outbox.columns.position to it"
        return Problem(f"{why}, except partitions on PostgreSQL 17 or later", NextStep(remedy))
    if not found.may_create_temporary:
        why = f"outbox.add_position needs a temporary table, which {rights.role} may not create"
        grant = f"GRANT TEMPORARY ON DATABASE {quoted(found.database)} TO {quoted(rights.role)}"
        return Problem(why, NextStep(rights.remedy(grant)), lacks_privilege=True)
    if found.row_security:
        why = f"outbox.add_position must number every row, and row-level security applies to {rights.role}"
        name = f"{quoted(table.schema)}.{quoted(table.name)}"
        remedy = f"use a role with BYPASSRLS, or run ALTER TABLE {name} NO FORCE ROW LEVEL SECURITY"
        return Problem(why, NextStep(remedy), lacks_privilege=True)
    return None
