"""The structure of a database's tables, as PostgreSQL describes it."""

from __future__ import annotations

from fixtures.stack import Database
from outbox_connectors.definition import Definition
from outbox_pipeline.provision import auxiliary
from outbox_pipeline.servers import Connection

# Days are left out: a test may run at midnight.
STRUCTURE = r"""
    WITH ours AS (
        SELECT oid, relkind, reloptions, regexp_replace(oid::regclass::text, '\d{8}', '') AS name
        FROM pg_class
        WHERE relnamespace::regnamespace::text IN ('public', 'events')
    )
    SELECT concat_ws(' ', name, relkind, reloptions) FROM ours
    UNION SELECT concat_ws(' ', name, attname, atttypid, attnotnull)
    FROM ours JOIN pg_attribute ON attrelid = oid
    UNION SELECT concat_ws(' ', name, pg_get_constraintdef(c.oid))
    FROM ours JOIN pg_constraint c ON conrelid = ours.oid
    UNION SELECT concat_ws(' ', name, tgname) FROM ours JOIN pg_trigger ON tgrelid = ours.oid
"""


def structure(database: Database) -> set[str]:
    with database.connect() as conn:
        return {line for (line,) in conn.execute(STRUCTURE)}


def create_gap_table(conn: Connection, definition: Definition) -> None:
    """Create the table that `apply` adds after the connector."""
    for statement in auxiliary.plan_gaps(conn, definition).sql:
        conn.execute(statement)
