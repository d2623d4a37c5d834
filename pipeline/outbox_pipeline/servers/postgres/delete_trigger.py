"""Manage the trigger that enforces `outbox.rows: kept`, and bypass it when outboxctl deletes rows."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from psycopg import sql

from outbox_connectors.definition import TableName
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.postgres import auxiliary_tables, read_rows

NAME: Final = "keep_rows"
OPT_IN: Final = "if neither your application nor a clean-up job deletes rows, set outbox.rows: kept"
_ORIGINAL: Final = "Created with the table."  # stored as the trigger's comment


@dataclass(frozen=True, slots=True)
class DeleteTrigger:
    """The state of the trigger, as read from the system catalogs."""

    enabled: bool  # on the table and on all of its partitions
    unaltered: bool  # it has not been disabled since it was created or restored
    created_with_table: bool
    version: str  # changes whenever it is created or enabled
    table_version: str  # changes when the table is recreated, for example by pg_restore or pg_upgrade


@dataclass(frozen=True, slots=True)
class Exemption:
    """A role, database or server setting that enables `outbox.allow_delete` and so bypasses the trigger."""

    role: str | None  # None: every role
    database: str | None  # None: every database
    of_server: bool  # it is in the server's configuration, not set with ALTER ROLE or ALTER DATABASE


def read(conn: Connection, table: TableName) -> DeleteTrigger | None:
    """Return the trigger's state, or None if it does not exist. Runs one query and needs no privilege."""
    triggers = read_rows(
        conn, DeleteTrigger, "delete_trigger_read", schema=table.schema, name=table.name, comment=_ORIGINAL
    )
    return triggers[0] if triggers else None


def is_enabled(conn: Connection, table: TableName) -> bool:
    """Return whether the trigger exists and is enabled, so that deletes from the table fail."""
    trigger = read(conn, table)
    return trigger is not None and trigger.enabled


def read_exemptions(conn: Connection) -> list[Exemption]:
    """Return the default settings that bypass the trigger in this database. Needs no privilege."""
    return read_rows(conn, Exemption, "delete_trigger_read_exemptions")


def statement(name: str, table: TableName) -> sql.Composed:
    """Compose the named SQL statement for a table's delete trigger or trigger function."""
    function = auxiliary_tables.name(table, NAME)
    trigger = sql.Identifier(NAME)
    return statements.compose(name, table=table, trigger=trigger, function=function, comment=_ORIGINAL)


def ddl(table: TableName) -> tuple[sql.Composed, sql.Composed]:
    """Return the statements that create the function and the trigger."""
    return statement("delete_trigger_create_function", table), statement("delete_trigger_create", table)


@contextmanager
def allow_deletes(conn: Connection) -> Iterator[None]:
    """Run the block in a transaction that may delete rows of the outbox."""
    with conn.transaction():
        conn.execute("SET LOCAL outbox.allow_delete = on")
        yield
