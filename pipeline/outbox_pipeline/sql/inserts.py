"""Build the INSERT statements for an outbox table with the standard columns.

Each statement has a `{table}` placeholder, which the caller fills in using `psycopg.sql`, and a `%(name)s`
parameter for each column that the application sets.
"""

from __future__ import annotations

from functools import lru_cache
from typing import LiteralString

from outbox_connectors.definition import Payload
from outbox_connectors.record import WRITTEN, Column, header_column
from outbox_pipeline import sql as statements


@lru_cache(maxsize=256)
def add_event(
    payload: Payload | None, once: bool = False, header_columns: tuple[str, ...] = ()
) -> LiteralString:
    """Build the INSERT statement for one event.

    `payload` is the type of the payload column, jsonb or bytea. Pass None for a tombstone. That statement
    works with both column types. With `once`, it also has the placeholder `{dedup}` and the parameter
    `key_hash`. `header_columns` must have been validated; see `header_parameter` for their parameters.
    """
    columns = (*WRITTEN, *map(header_column, header_columns))
    return statements.get("add_event_once" if once else "add_event").format(
        table="{table}",
        dedup="{dedup}",
        columns=", ".join(map(_identifier, columns)),
        values=", ".join(_value(column, payload) for column in columns),
    )


@lru_cache(maxsize=256)
def add_events(payload: Payload | None, header_columns: tuple[str, ...] = ()) -> LiteralString:
    """Build a multi-event INSERT that takes one list parameter per column. See `add_event`."""
    columns = (*WRITTEN, *map(header_column, header_columns))
    # A NULL cast to jsonb does not fit a bytea column, nor vice versa: a tombstone has no payload parameter.
    sent = [column for column in columns if payload or column.name != "payload"]
    return statements.get("add_events").format(
        table="{table}",
        columns=", ".join(map(_identifier, columns)),
        values=", ".join(_element(column, payload) for column in columns),
        arrays=", ".join(
            f"CAST(%({_parameter(column)})b AS {_sent_as(column, payload)}[])" for column in sent
        ),
        elements=", ".join(map(_parameter, sent)),
    )


def header_parameter(name: str) -> str:
    """Return the name of the query parameter for a header column. It cannot clash with other parameters."""
    return f"header_{name}"


def _parameter(column: Column) -> str:
    return column.name if column in WRITTEN else header_parameter(column.name)


def _identifier(column: Column) -> str:
    return column.name if column in WRITTEN else f'"{column.name}"'  # it may be a keyword


def _type(column: Column, payload: Payload | None) -> LiteralString | None:
    """Return the SQL type of a column's value, or None for a tombstone's payload (an untyped NULL)."""
    if column.name != "payload":
        return column.sql_type
    return payload.value if payload else None


def _sent_as(column: Column, payload: Payload | None) -> LiteralString | None:
    """Return the SQL type used to send a column's parameter to the server.

    JSON is sent as text, so that the statement does not depend on how the driver encodes jsonb.
    """
    sql_type = _type(column, payload)
    return "text" if sql_type == "jsonb" else sql_type


def _value(column: Column, payload: Payload | None) -> LiteralString:
    sql_type = _type(column, payload)
    if sql_type is None:
        return "NULL"
    value = f"CAST(%({_parameter(column)})s AS {_sent_as(column, payload)})"
    return _stored(column, sql_type, value)


def _element(column: Column, payload: Payload | None) -> LiteralString:
    sql_type = _type(column, payload)
    if sql_type is None:
        return "NULL"
    return _stored(column, sql_type, f"e.{_parameter(column)}")


def _stored(column: Column, sql_type: LiteralString, value: LiteralString) -> LiteralString:
    """Wrap the SQL `value` so that it has the type of its column, and an unset header is not NULL.

    An unset header is stored as '' or {}, as in the Kafka record, regardless of the column's default.
    """
    if column.unset == "":
        return f"coalesce({value}, '')"
    if column.unset is not None:
        return f"coalesce(CAST({value} AS jsonb), jsonb_build_object())"
    return f"CAST({value} AS jsonb)" if sql_type == "jsonb" else value
