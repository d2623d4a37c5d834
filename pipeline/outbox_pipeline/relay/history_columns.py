"""Plan the column changes that the relay's tables need after the outbox has been migrated."""

from __future__ import annotations

import re
from collections.abc import Iterator
from math import inf
from typing import Final, NamedTuple

from psycopg import sql

from outbox_connectors.connector.config_view import INTEGER_TYPES, TableColumn
from outbox_connectors.definition import Definition, TableName
from outbox_pipeline import sql as statements
from outbox_pipeline.servers import Connection
from outbox_pipeline.servers.plan import FieldChange
from outbox_pipeline.servers.postgres import outbox_shape
from outbox_pipeline.servers.postgres.outbox_shape import OutboxShape
from outbox_pipeline.servers.state.relay_names import relay_names

_TEXT: Final = re.compile(r"text|character varying(?:\((\d+)\))?")
_MODIFIER: Final = re.compile(r"\([\d,-]+\)")


class ColumnChange(NamedTuple):
    """A column that differs from the outbox, and the statement that fixes it."""

    change: FieldChange
    statement: sql.Composed
    is_required: bool = False  # without it, no row at all can be moved


def read_changes(conn: Connection, definition: Definition, shape: OutboxShape) -> Iterator[ColumnChange]:
    """Compare the relay's existing tables with the outbox. Reads only catalogs."""
    names = relay_names(definition)
    id_type = shape.id_kind.value
    for name, column, wanted in ((names.batch, "ids", f"{id_type}[]"), (names.dead_letter, "id", id_type)):
        table = TableName(names.schema, name)
        found = outbox_shape.read_columns(conn, table).get(column)
        if found and found.sql_type != wanted:
            yield _change_type(table, found, wanted)._replace(is_required=True)

    table = TableName(names.schema, names.history)
    history = outbox_shape.read_columns(conn, table)
    if not history.pop("relayed_at", None):  # it does not exist, or belongs to the application
        return

    for name, added in shape.live.items():
        if name not in history:
            add = statements.compose("add_history_column", table=table, **_places(name, added.sql_type))
            yield ColumnChange(FieldChange(_label(table, name), "missing", "present"), add, is_required=True)

    outbox = shape.live or outbox_shape.read_columns(conn, shape.table)
    for name, kept in history.items():
        source, is_dropped = outbox.get(name), name not in shape.names
        if source and not can_store(kept.sql_type, source.sql_type):
            yield _change_type(table, kept, source.sql_type)
        if not kept.nullable and (is_dropped or (source and source.nullable)):
            allow = statements.compose("allow_null_in_history", table=table, column=sql.Identifier(name))
            yield ColumnChange(FieldChange(_label(table, name), "NOT NULL", "nullable"), allow, is_dropped)


def can_store(target: str, source: str) -> bool:
    """Return whether every value of the type `source` is known to fit into the type `target`.

    A history column that is wide enough is never narrowed, because its existing values might not fit.
    """
    if target in INTEGER_TYPES and source in INTEGER_TYPES:
        return INTEGER_TYPES.index(target) >= INTEGER_TYPES.index(source)
    if (target_text := _TEXT.fullmatch(target)) and (source_text := _TEXT.fullmatch(source)):
        return float(target_text[1] or inf) >= float(source_text[1] or inf)
    return target == source


def _change_type(table: TableName, column: TableColumn, wanted: str) -> ColumnChange:
    # Without a cast, PostgreSQL can widen a column without rewriting the table. An explicit cast must have
    # no length, or it would truncate values silently. The type `character` alone means `character(1)`.
    places, base = _places(column.name, wanted), _MODIFIER.sub("", wanted)
    value = places["column"]
    if base != _MODIFIER.sub("", column.sql_type) and not can_store(wanted, column.sql_type):
        as_text = "convert_from({}, 'UTF8')" if column.sql_type == "bytea" else "{}::text"
        value = sql.SQL(as_text).format(value)
        if wanted == "bytea":
            value = sql.SQL("convert_to({}, 'UTF8')").format(value)
        elif base != "character":
            value = sql.SQL("{}::{}").format(value, sql.SQL(base))

    statement = statements.compose("change_relay_column_type", table=table, value=value, **places)
    return ColumnChange(FieldChange(_label(table, column.name), column.sql_type, wanted), statement)


def _places(column: str, sql_type: str) -> dict[str, sql.Composable]:
    return {"column": sql.Identifier(column), "type": sql.SQL(sql_type)}


def _label(table: TableName, column: str) -> str:
    return f"column {column} of {table.name}"
