"""Rename the tables and columns that development versions named otherwise. No row is touched."""

from __future__ import annotations

from collections.abc import Iterator

from psycopg import sql

from outbox_connectors.definition import Definition
from outbox_pipeline.servers import Connection, publisher
from outbox_pipeline.servers.plan import FieldChange, ObjectPlan, State, text_of
from outbox_pipeline.servers.relay_names import relay_names

KIND = "names"


def plan(conn: Connection, definition: Definition) -> ObjectPlan:
    """Plan all renames. They run in one transaction, so the publisher's table tells whether they are done."""
    name = str(definition.outbox.table)
    if not publisher.is_outdated(conn, definition):
        return ObjectPlan(KIND, name, State.PRESENT)
    changes, todo = zip(*_renames(conn, definition), strict=True)
    return ObjectPlan(KIND, name, State.DIFFERENT, changes, text_of(todo), sql=todo)


def _renames(conn: Connection, definition: Definition) -> Iterator[tuple[FieldChange, sql.Composed]]:
    names = relay_names(definition)
    for table, old, new in (
        (names.former_publisher, "road", "publisher"),
        (names.settings, "shards", "stripes"),
        (names.batch, "shard", "stripe"),
    ):
        column = "SELECT FROM pg_attribute WHERE attrelid = to_regclass(%s) AND attname = %s"
        if conn.execute(column, (names.qualified(table).as_string(conn), old)).rowcount:
            places = (names.qualified(table), sql.Identifier(old), sql.Identifier(new))
            rename = sql.SQL("ALTER TABLE {} RENAME COLUMN {} TO {}").format(*places)
            yield FieldChange(f"column of {table}", old, new), rename
    old, new = names.former_publisher, names.publisher
    rename = sql.SQL("ALTER TABLE {} RENAME TO {}").format(names.qualified(old), sql.Identifier(new))
    yield FieldChange("table", old, new), rename
