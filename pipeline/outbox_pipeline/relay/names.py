"""Identifiers and expressions for the placeholders in the relay's SQL statements."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from psycopg import sql

from outbox_connectors.definition import Payload
from outbox_pipeline.servers.outbox_shape import (
    OutboxShape,
    beside_parameters,
    column_list,
    without_parameters,
)
from outbox_pipeline.servers.relay_names import RelayNames, relay_names, stripe_of
from outbox_pipeline.servers.row_format import RowFormat

__all__ = [
    "DEFAULT_STRIPES",
    "MAX_STRIPES",
    "WAKE_TRIGGER",
    "RelayNames",
    "identifiers",
    "index_key",
    "relay_names",
    "stripe_of",
]

DEFAULT_STRIPES: Final = 8
MAX_STRIPES: Final = 256
WAKE_TRIGGER: Final = "wake_relay"


def identifiers(names: RelayNames, rows: RowFormat, stripes: int) -> Mapping[str, sql.Composable]:
    """Return the SQL to substitute for each placeholder in the relay's SQL templates."""
    binary = rows.definition.outbox.payload is Payload.BYTEA
    places = rows.places()
    size = sql.SQL("octet_length({})").format(places["payload_on_the_wire"])
    return {
        **places,
        **_column_lists(rows.shape),
        "settings": names.qualified(names.settings),
        "batch": names.qualified(names.batch),
        "dead_letter": names.qualified(names.dead_letter),
        "history": names.qualified(names.history),
        "history_default": names.qualified(f"{names.history}_default"),
        "notify": names.qualified(names.notify),
        "blocking_index": sql.Identifier(names.blocking_index),
        "channel": sql.Identifier(names.channel),
        "channel_name": sql.Literal(names.channel),
        "pipeline": sql.Literal(names.pipeline),
        "stripes": sql.Literal(stripes),
        "payload_type": sql.SQL("bytea" if binary else "jsonb"),
        "payload_bytes": size if rows.shape.is_ours else sql.SQL("payload_bytes"),
        "stripe_of": stripe_of(stripes),
    }


def index_key(rows: RowFormat, stripes: int) -> sql.Composed:
    """Return the key of the index that the relay reads by: stripe, then position."""
    places = rows.places()
    key = sql.SQL("({}), {}").format(stripe_of(stripes, places["aggregate_id"]), places["position"])
    return without_parameters(key)


def _column_lists(shape: OutboxShape) -> dict[str, sql.Composable]:
    names = list(shape.live or shape.columns)
    insertable = [column for column in shape.live.values() if not column.generated]
    restored = sql.SQL("CAST(original ->> {} AS {})")
    values = (restored.format(column.name, sql.SQL(column.sql_type)) for column in insertable)
    return {
        "columns": column_list(names),
        "column_names": beside_parameters(sql.SQL(", ").join(map(sql.Literal, names))),
        "insertable_columns": column_list(column.name for column in insertable),
        "original_values": beside_parameters(sql.SQL(", ").join(values)),
    }
