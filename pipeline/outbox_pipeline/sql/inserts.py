"""Build the INSERT statements for an outbox table with the standard columns.

Each statement has a `{table}` placeholder, which the caller fills in using `psycopg.sql`, and a `%(name)s`
parameter for each column that the application sets.
"""

from __future__ import annotations

from functools import cache
from typing import LiteralString

from outbox_connectors.definition import Payload
from outbox_connectors.record import WRITTEN, Column
from outbox_pipeline import sql as statements


@cache
def add_event(payload: Payload | None, once: bool = False) -> LiteralString:
    """Build the INSERT statement for one event.

    `payload` is the type of the payload column, jsonb or bytea. Pass None for a tombstone. That statement
    works with both column types. With `once`, it also has the placeholder `{dedup}` and the parameter
    `key_hash`.
    """
    return statements.get("add_event_once" if once else "add_event").format(
        table="{table}",
        dedup="{dedup}",
        columns=", ".join(column.name for column in WRITTEN),
        values=", ".join(_value(column, payload) for column in WRITTEN),
    )


@cache
def add_events(payload: Payload | None) -> LiteralString:
    """Build a multi-event INSERT that takes one list parameter per column. See `add_event` for `payload`."""
    # A NULL cast to jsonb does not fit a bytea column, nor vice versa: a tombstone has no payload parameter.
    sent = [column for column in WRITTEN if payload or column.name != "payload"]
    return statements.get("add_events").format(
        table="{table}",
        columns=", ".join(column.name for column in WRITTEN),
        values=", ".join(_element(column, payload) for column in WRITTEN),
        arrays=", ".join(f"CAST(%({column.name})b AS {_sent_as(column, payload)}[])" for column in sent),
        elements=", ".join(column.name for column in sent),
    )


def _type(column: Column, payload: Payload | None) -> LiteralString | None:
    """Return the SQL type of a column's value, or None for a tombstone's payload (an untyped NULL)."""
    if column.name != "payload":
        return column.sql_type
    return payload.value if payload else None


def _sent_as(column: Column, payload: Payload | None) -> LiteralString | None:
    """Return the SQL type used to send a column's parameter to the server.

    JSON is sent as text, so that the statement does not depend on how the driver encodes jsonb.
    """
    name = _type(column, payload)
    return "text" if name == "jsonb" else name


def _value(column: Column, payload: Payload | None) -> LiteralString:
    name = _type(column, payload)
    if name is None:
        return "NULL"
    value = f"CAST(%({column.name})s AS {_sent_as(column, payload)})"
    return f"CAST({value} AS jsonb)" if name == "jsonb" else value


def _element(column: Column, payload: Payload | None) -> LiteralString:
    name = _type(column, payload)
    if name is None:
        return "NULL"
    return f"CAST(e.{column.name} AS jsonb)" if name == "jsonb" else f"e.{column.name}"
