"""Build the DDL for optional header columns: the standard ones, and those in `outbox.header_columns`.

The statements do not read or rewrite any rows, so they hold their locks only briefly.
"""

from __future__ import annotations

from psycopg import sql

from outbox_connectors import record
from outbox_connectors.definition import Outbox, TableName
from outbox_connectors.record import Column
from outbox_pipeline import sql as statements
from outbox_pipeline.servers.state.relay_names import RelayNames

STANDARD = tuple(column for column in record.COLUMNS if column.default)


def declared(outbox: Outbox) -> tuple[Column, ...]:
    """Describe the columns of `outbox.header_columns`."""
    return tuple(map(record.header_column, outbox.header_columns))


def check_name(column: Column) -> str:
    """Return the name of the constraint that limits the size of a column."""
    return "headers_fit_a_header" if column.name == "headers" else f"{column.name}_fits_a_header"


def set_default(table: TableName, column: Column) -> sql.Composed:
    """Return the statement that sets a column's default, so that Debezium sends an empty header for NULL."""
    return statements.compose(
        "set_column_default", table=table, column=sql.Identifier(column.name), default=column.unset
    )


def add(table: TableName, column: Column) -> list[sql.Composed]:
    """Return the statements that add a column with its default and size limit. The column may already exist.

    A declared column is also added to the relay's dead letter and history tables, so rows keep their headers.
    """
    name = sql.Identifier(column.name)
    limit = record.MAX_HEADERS_BYTES if column.name == "headers" else record.MAX_TRACE_TEXT
    check = sql.Identifier(check_name(column))
    added = [
        statements.compose(
            "add_outbox_column", table=table, column=name, type=sql.SQL(column.sql_type), default=column.unset
        ),
        set_default(table, column),
        statements.compose("add_header_check", table=table, check=check, column=name, limit=limit),
    ]

    if column not in STANDARD:
        relay = RelayNames(table.schema, table.name, pipeline="")
        for beside in (relay.dead_letter, relay.history):
            added.append(
                statements.compose("add_header_column_beside", table=relay.qualified(beside), column=name)
            )
    return added
