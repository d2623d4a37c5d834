"""Derive connector properties from a definition's `outbox.columns` and `record`. Performs no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from outbox_connectors.definition import Definition, Encoding, Payload, Placement
from outbox_connectors.record import HEADERS

DEBEZIUM_POSTGRES: Final = "io.debezium.connector.postgresql.PostgresConnector"
TOPIC_MATCHES: Final = "org.apache.kafka.connect.transforms.predicates.TopicNameMatches"
ROUTER: Final = "io.debezium.transforms.outbox.EventRouter"
STRING_CONVERTER: Final = "org.apache.kafka.connect.storage.StringConverter"
JSON_CONVERTER: Final = "org.apache.kafka.connect.json.JsonConverter"
# These write bytes unchanged, and pass any other value to a second converter, their delegate.
DELEGATING_CONVERTERS: Final = (
    "io.debezium.converters.BinaryDataConverter",
    "io.debezium.converters.ByteArrayConverter",
)
BINARY_CONVERTERS: Final = (*DELEGATING_CONVERTERS, "org.apache.kafka.connect.converters.ByteArrayConverter")
# For each column that the router needs: the option that names it, and that option's default.
COLUMN_OPTIONS: Final[Mapping[str, tuple[str, str]]] = {
    "id": ("table.field.event.id", "id"),
    "aggregate_id": ("table.field.event.key", "aggregateid"),
    "payload": ("table.field.event.payload", "payload"),
    "aggregate_type": ("route.by.field", "aggregatetype"),
}
DEFAULT_ROUTE: Final = "outbox.event.${routedByValue}"


def headers_of(definition: Definition) -> tuple[Placement, ...]:
    """Return the columns that become record headers, each with its header name, in order.

    A custom table gets the standard headers whose columns are named in `outbox.columns`. Other columns may
    not exist, and the EventRouter fails on a missing column.

    The `id` header is not included, because the EventRouter always adds it.
    """
    if definition.record.headers is not None:
        return definition.record.headers
    outbox = definition.outbox
    named = (name for name in HEADERS[1:] if outbox.columns is None or getattr(outbox.columns, name))
    return tuple(Placement(outbox.column(name), name) for name in named)


def format_properties(definition: Definition) -> dict[str, str]:
    """Render the connector properties that determine the record format.

    An empty value means that the property should be left at its default.
    """
    record, binary = definition.record, definition.outbox.payload is Payload.BYTEA
    prefix = f"transforms.{router_alias(definition.connect.config)}."
    return {
        **_converter("key", record.key, STRING_CONVERTER),
        **_converter("value", record.value, BINARY_CONVERTERS[0] if binary else STRING_CONVERTER),
        "extended.headers.enabled": "" if record.context_headers else "false",
        **{prefix + option: value for option, value in _router_options(definition).items()},
    }


def parse_placement(entry: str) -> tuple[str, str, str] | None:
    """Parse one entry of `table.fields.additional.placement` into (column, place, name).

    The name defaults to the column. Returns None unless the entry has two or three parts.
    """
    parts = [part.strip() for part in entry.split(":")]
    if len(parts) not in (2, 3):
        return None
    return parts[0], parts[1].lower(), parts[2] if len(parts) == 3 else parts[0]


def router_alias(config: Mapping[str, str]) -> str:
    """Return the name of the Event Router in `transforms`, or `outbox` if the configuration has none."""
    aliases = (alias.strip() for alias in config.get("transforms", "").split(","))
    return next((alias for alias in aliases if config.get(f"transforms.{alias}.type") == ROUTER), "outbox")


def encoding_of(config: Mapping[str, str], part: str, *, binary: bool = False) -> Encoding:
    """Return how a connector's converter encodes the key or the value of its records.

    `part` is "key" or "value".
    """
    converter = config.get(f"{part}.converter", "").strip()
    if converter == JSON_CONVERTER:
        schemas = config.get(f"{part}.converter.schemas.enable", "").strip().lower()
        return Encoding.JSON if schemas == "false" else Encoding.JSON_WITH_SCHEMA
    plain = BINARY_CONVERTERS if binary else (STRING_CONVERTER,)
    return Encoding.PLAIN if converter in plain else Encoding.OTHER


def _converter(part: str, encoding: Encoding, plain: str) -> dict[str, str]:
    converters = {Encoding.PLAIN: plain, Encoding.OTHER: ""}
    return {
        f"{part}.converter": converters.get(encoding, JSON_CONVERTER),
        f"{part}.converter.schemas.enable": "false" if encoding is Encoding.JSON else "",
    }


def _router_options(definition: Definition) -> dict[str, str]:
    record, route = definition.record, definition.kafka.topic_of("${routedByValue}")
    placed = [
        *(f"{one.column}:header:{one.name}" for one in headers_of(definition)),
        *(f"{one.column}:envelope:{one.name}" for one in record.envelope),
    ]
    columns = {
        option: "" if definition.outbox.column(name) == default else definition.outbox.column(name)
        for name, (option, default) in COLUMN_OPTIONS.items()
    }
    return columns | {
        "route.topic.replacement": route,
        "table.fields.additional.placement": ",".join(placed),
        "table.expand.json.payload": "true" if record.expand_json else "",
        "table.field.event.timestamp": record.timestamp,
        "route.tombstone.on.empty.payload": "true" if record.tombstone_on_empty else "",
    }
