"""Write events into an existing outbox table that has custom columns."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC
from functools import lru_cache
from types import MappingProxyType
from typing import Any, Final, LiteralString

from psycopg import sql

from outbox_connectors.definition import TableName
from outbox_connectors.errors import EventError, UsageError
from outbox_connectors.event import encode
from outbox_connectors.record import WRITTEN, OutboxEvent
from outbox_pipeline import sql as statements
from outbox_pipeline.sql.inserts import header_parameter

_FIELDS: Final = tuple(column.name for column in WRITTEN)
_USUAL: Final[Mapping[str, object]] = {"event_version": 1}  # the default values of an event


@dataclass(frozen=True)
class OutboxTable:
    """A description of an outbox table that has custom columns. Pass it as `table` to `outbox.add`.

        TABLE = OutboxTable("app.Outbox", {"id": "Id", "aggregate_type": "Kind", "aggregate_id": "Key",
                                           "event_type": "Type", "payload": "Body"})

    PostgreSQL converts each value to its column's type. Times are written in UTC.

    :param name: `table` or `schema.table`, unquoted.
    :param columns: Maps the field names of `outbox.add` to unquoted column names. Use `id` for the event id.
        Only mapped fields are written.
    :param constants: Maps additional columns to fixed values. Varying values come from each event's
        `header_columns`.
    :raises UsageError: For an unknown field name.
    """

    name: str | TableName
    columns: Mapping[str, str]
    constants: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        for field_name in self.columns:
            if field_name not in _FIELDS:
                raise UsageError(
                    f"{field_name!r} is not a field of an event", remedy=f"use {', '.join(_FIELDS)}"
                )

        twice = [name for name in self.constants if name in self.columns.values()]
        if twice:
            raise UsageError(
                f"column {twice[0]} is given both as a field and as a constant",
                remedy="leave one of them out",
            )

        object.__setattr__(self, "columns", MappingProxyType(dict(self.columns)))
        object.__setattr__(self, "constants", MappingProxyType(dict(self.constants)))

    def __hash__(self) -> int:
        return hash((self.name, *self.columns.items(), *self.constants))

    @property
    def identifier(self) -> sql.Identifier:
        """The table's name as an SQL identifier. Raises UsageError if `name` is not a valid table name."""
        return sql.Identifier(*name_parts(self.name))


def name_parts(table: str | TableName) -> tuple[str, ...]:
    """Split a table name into its schema, if it has one, and its name. Raises UsageError if it is invalid."""
    if isinstance(table, TableName):
        return table.schema, table.name
    parts = tuple(table.split("."))
    if len(parts) > 2 or not all(parts):
        raise UsageError(f"{table!r} is not a table name", remedy="use the form schema.table, without quotes")
    return parts


def relay_settings_name(outbox: str) -> str:
    """Return the name of the relay's settings table for the given outbox table."""
    return f"{outbox}_relay"


def dedup_table(outbox: str | TableName) -> sql.Identifier:
    """Return the table that holds the dedup keys of an outbox table."""
    *schema, name = name_parts(outbox)
    return sql.Identifier(*schema, f"{name}_dedup")


@lru_cache(maxsize=64)
def insertion(table: OutboxTable, once: bool = False, header_columns: tuple[str, ...] = ()) -> LiteralString:
    """Build the INSERT statement for one event. Call `parameters` to get the values to bind.

    With `once`, the statement takes the additional parameter `key_hash`.
    """
    names = [*table.columns.values(), *table.constants, *header_columns]
    places = [
        f"%({parameter})t"
        for parameter in (*table.columns, *_constants(table), *map(header_parameter, header_columns))
    ]

    text: LiteralString = statements.compose(
        "add_event_once" if once else "add_event_elsewhere",
        table=sql.SQL(_doubled(table.identifier)),
        dedup=sql.SQL(_doubled(dedup_table(table.name))),
        columns=sql.SQL(", ".join(_doubled(sql.Identifier(name)) for name in names)),
        values=sql.SQL(", ".join(places)),
    ).as_string(None)
    return text


def _doubled(name: sql.Identifier) -> LiteralString:
    """Quote an identifier, doubling percent signs so that the driver does not treat them as placeholders."""
    text: LiteralString = name.as_string(None).replace("%", "%%")
    return text


def _constants(table: OutboxTable) -> dict[str, Any]:
    return {f"constant_{at}": value for at, value in enumerate(table.constants.values())}


def parameters(event: OutboxEvent, table: OutboxTable) -> dict[str, Any]:
    """Validate an event and return the parameters of its INSERT.

    Raises EventError if the event is invalid, or if it sets a field for which the table has no column.
    """
    encoded = encode(event)
    values = {name: getattr(event, name) for name in _FIELDS}
    values |= {"id": str(event.id), "payload": encoded.payload, "headers": encoded.headers}
    values["occurred_at"] = event.occurred_at.astimezone(UTC).isoformat()

    for name, value in values.items():
        dropped = name not in table.columns and value not in (None, "", _USUAL.get(name))
        if dropped and name not in ("id", "occurred_at"):
            raise EventError(
                f"{name} is given, but table {table.name} has no column for it",
                remedy=f"add a column to OutboxTable.columns, or leave out {name}",
            )

    headers = {header_parameter(name): text or None for name, text in encoded.header_columns.items()}
    return {name: values[name] for name in table.columns} | _constants(table) | headers
