"""Record which database a pipeline was set up on, so that a copy of that database can be detected.

The database's identity is stored as a comment on the table `<outbox>_checkpoint`. A dump or CREATE DATABASE
... TEMPLATE copies the comment unchanged into a database with a different identity. Any role can read the
comment without running untrusted code, and only the table's owner can change it.

A standby, a promoted standby and a physical backup have the identity of their source, so a failover changes
nothing. `initdb` and `pg_upgrade` give a server a new identity (PostgreSQL docs: pg_control_system).
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import psycopg
from psycopg import sql

from outbox_connectors.definition import Definition
from outbox_connectors.shared.postgres import table_locks
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import dollar_quote
from outbox_pipeline.servers.postgres import auxiliary_tables

_COMMENT: Final = re.compile(r"outboxctl: set up on database ([0-9]{1,10}) of server (-?[0-9]{1,20})")


@dataclass(frozen=True, slots=True)
class DatabaseIdentity:
    """A server's system identifier and a database's oid. Neither changes when something is renamed."""

    system_identifier: str
    oid: int

    def __str__(self) -> str:
        return f"database {self.oid} of server {self.system_identifier}"


@dataclass(frozen=True, slots=True)
class Origin:
    """The identity of the current database, and the identity recorded in it (None if there is none)."""

    current: DatabaseIdentity
    recorded: DatabaseIdentity | None

    @property
    def difference(self) -> str | None:
        """A description of how the two identities differ, or None if they match or none is recorded."""
        if self.recorded is None or self.recorded == self.current:
            return None
        same_server = self.recorded.system_identifier == self.current.system_identifier
        place = "another database of this server" if same_server else "another server"
        return f"the pipeline was set up on {place} ({self.recorded}; this is {self.current})"


def parse(document: Mapping[str, Any]) -> Origin:
    """Convert the result of the statement `identity_read`. A comment in any other format is ignored."""
    current = DatabaseIdentity(document["system_identifier"], document["oid"])
    match = _COMMENT.fullmatch(document["comment"] or "")
    return Origin(current, DatabaseIdentity(match[2], int(match[1])) if match else None)


def read(conn: Connection, definition: Definition) -> Origin:
    """Read the current and the recorded identity, with one query and no lock."""
    table = definition.outbox.table
    [(document,)] = conn.execute(
        statements.get("identity_read"), {"schema": table.schema, "table": table.name}
    )
    return parse(document)


def record_statement(definition: Definition) -> sql.Composed:
    """Return the statement that records the identity of whichever database it runs in."""
    name = _table(definition).as_string(None)
    return statements.compose("identity_record", name=name, quote=sql.SQL(dollar_quote(name)))


def record(conn: Connection, definition: Definition) -> None:
    """Record this database as the pipeline's database, replacing any previously recorded one.

    Does nothing if the checkpoint table does not exist. Raises psycopg.errors.InsufficientPrivilege unless
    this role owns the table, and TableBusy if it stays locked.
    """
    origin = read(conn, definition)
    if origin.recorded != origin.current:
        _write(conn, definition, record_statement(definition))


def forget(conn: Connection, definition: Definition) -> None:
    """Remove the recorded identity, if there is one and the current role has permission."""
    if read(conn, definition).recorded is not None:
        with suppress(psycopg.errors.InsufficientPrivilege):
            _write(conn, definition, statements.compose("identity_forget", table=_table(definition)))


def _write(conn: Connection, definition: Definition, statement: sql.Composed) -> None:
    """Change the checkpoint table's comment, if the table exists."""
    with suppress(psycopg.errors.UndefinedTable, psycopg.errors.InvalidSchemaName):
        table_locks.run(conn, [_table(definition)], lambda: conn.execute(statement))


def _table(definition: Definition) -> sql.Identifier:
    table = auxiliary_tables.name(definition.outbox.table, "checkpoint")
    return sql.Identifier(table.schema, table.name)
