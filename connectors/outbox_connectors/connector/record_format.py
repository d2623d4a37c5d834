"""Derive connector properties from a definition's `outbox.columns` and `record`. Performs no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from outbox_connectors.definition import Definition, Encoding, Payload, Placement
from outbox_connectors.record import AGGREGATE_TYPE_HEADER, CONTENT_TYPE_HEADER, HEADERS

DEBEZIUM_POSTGRES: Final = "io.debezium.connector.postgresql.PostgresConnector"
TOPIC_MATCHES: Final = "org.apache.kafka.connect.transforms.predicates.TopicNameMatches"
IS_TOMBSTONE: Final = "org.apache.kafka.connect.transforms.predicates.RecordIsTombstone"
INSERT_HEADER: Final = "org.apache.kafka.connect.transforms.InsertHeader"
ROUTER: Final = "io.debezium.transforms.outbox.EventRouter"
REGEX_ROUTER: Final = "org.apache.kafka.connect.transforms.RegexRouter"
CONVERTER_KEYS: Final = ("key.converter", "value.converter", "header.converter")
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
DEFAULT_ROUTE_PATTERN: Final = "(?<routedByValue>.*)"
DEFAULT_ROUTE: Final = "outbox.event.${routedByValue}"
DEFAULT_HEARTBEAT_PREFIX: Final = "__debezium-heartbeat"  # the default of topic.heartbeat.prefix
# The first entries of every standard connector's placement. The router itself adds `id` as the first header.
PLACEMENT: Final = ",".join(f"{name}:header:{name}" for name in HEADERS[1:])


def rejects_structs(config: Mapping[str, str], part: str) -> bool:
    """Return whether the key or value converter (`part`) fails on a Struct, such as a heartbeat.

    The binary converters were tested on Debezium 3.7.0.Final. The other converters in Kafka's package accept
    only one numeric type, or a boolean.
    """
    converter = config.get(f"{part}.converter", "").strip()
    if converter in DELEGATING_CONVERTERS:
        return not config.get(f"{part}.converter.delegate.converter.type", "").strip()
    is_of_kafka = converter.startswith("org.apache.kafka.connect.converters.")
    return is_of_kafka or converter == "io.debezium.converters.ByteBufferConverter"


def debezium_heartbeat_topic(
    topic_prefix: str, heartbeat_prefix: str = DEFAULT_HEARTBEAT_PREFIX, delimiter: str = "."
) -> str:
    """Return the topic of Debezium's built-in heartbeats. The heartbeat table has a different topic."""
    return f"{heartbeat_prefix}{delimiter}{topic_prefix}"


def headers_of(definition: Definition) -> tuple[Placement, ...]:
    """Return the columns that become record headers, each with its header name, in order.

    A custom table gets the standard headers whose columns are named in `outbox.columns`. Other columns may
    not exist, and the EventRouter fails on a missing column.

    The `id` header is not included, because the EventRouter always adds it.
    """
    outbox = definition.outbox
    placed = definition.record.headers
    if placed is None:
        named = (name for name in HEADERS[1:] if outbox.columns is None or getattr(outbox.columns, name))
        placed = tuple(Placement(outbox.column(name), name) for name in named)
    return placed + tuple(header for header in later_headers(definition) if header not in placed)


def later_headers(definition: Definition) -> tuple[Placement, ...]:
    """Return the headers that an existing connector may lack until `apply` adds them.

    These are the headers of `outbox.header_columns`. If `ownership.all_ours` is true, the aggregate type
    header is listed before them. Records that were published before the headers were added do not have them.
    """
    names = definition.outbox.header_columns
    if definition.ownership.all_ours:
        names = (AGGREGATE_TYPE_HEADER, *names)
    return tuple(Placement(name, name) for name in names)


def placement_of(headers: Iterable[Placement]) -> str:
    """Format headers as the value of the router's option `table.fields.additional.placement`."""
    return ",".join(f"{header.column}:header:{header.name}" for header in headers)


def adds_content_type(config: Mapping[str, str], alias: str) -> bool:
    """Return whether the transformation `alias` adds a content type to all records except tombstones."""
    prefix = f"transforms.{alias}."
    return (
        config.get(f"{prefix}type") == INSERT_HEADER
        and config.get(f"{prefix}header") == CONTENT_TYPE_HEADER
        and config.get(f"predicates.{config.get(f'{prefix}predicate')}.type") == IS_TOMBSTONE
        and config.get(f"{prefix}negate") == "true"
    )


def pattern(name: str) -> str:
    """Return a Java regular expression that matches exactly this name.

    Python's `re.escape` would also escape spaces and hyphens. That is avoided because the result goes into
    the connector's configuration, which is compared as text and shown to users.
    """
    return re.sub(r"([\\^$.|?*+()\[\]{}])", r"\\\1", name)


def renames_heartbeats(config: Mapping[str, str], alias: str, definition: Definition) -> bool:
    """Return whether the transformation `alias` only moves the heartbeats to the definition's topic."""
    regex = pattern(definition.heartbeat_table_topic)
    wanted = {"type": REGEX_ROUTER, "regex": regex, "replacement": definition.heartbeat_topic}
    prefix = f"transforms.{alias}."
    return {
        key.removeprefix(prefix): value for key, value in config.items() if key.startswith(prefix)
    } == wanted


def content_type_of(config: Mapping[str, str]) -> str | None:
    """Return the content type that a connector adds to its records, or None if it adds none."""
    for alias in map(str.strip, config.get("transforms", "").split(",")):
        if adds_content_type(config, alias):
            return config.get(f"transforms.{alias}.value.literal")
    return None


def format_properties(definition: Definition) -> dict[str, str]:
    """Render the connector properties that determine the record format.

    An empty value means that the property should be left at its default.
    """
    record = definition.record
    binary = definition.outbox.payload is Payload.BYTEA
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

    `part` is "key" or "value". Pass `binary=True` if that part holds bytes. PLAIN then requires one of
    BINARY_CONVERTERS instead of StringConverter. An unset or unknown converter gives OTHER.
    """
    converter = config.get(f"{part}.converter", "").strip()
    if converter == JSON_CONVERTER:
        schemas = config.get(f"{part}.converter.schemas.enable", "").strip().lower()
        return Encoding.JSON if schemas == "false" else Encoding.JSON_WITH_SCHEMA
    plain = BINARY_CONVERTERS if binary else (STRING_CONVERTER,)
    return Encoding.PLAIN if converter in plain else Encoding.OTHER


def _converter(part: str, encoding: Encoding, plain: str) -> dict[str, str]:
    """Return the converter's properties for `part`, which is "key" or "value".

    `plain` is the class to use for the plain encoding. An empty value means that the property is not set.
    """
    converters = {Encoding.PLAIN: plain, Encoding.OTHER: ""}
    return {
        f"{part}.converter": converters.get(encoding, JSON_CONVERTER),
        f"{part}.converter.schemas.enable": "false" if encoding is Encoding.JSON else "",
    }


def _router_options(definition: Definition) -> dict[str, str]:
    """Return the Event Router's options, without their prefix. An empty value stands for the default."""
    record = definition.record
    route = definition.kafka.topic_of("${routedByValue}")

    placed = [
        *(f"{placement.column}:header:{placement.name}" for placement in headers_of(definition)),
        *(f"{placement.column}:envelope:{placement.name}" for placement in record.envelope),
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
