"""Check whether two connector configurations read the same source and write the same records.

A missing property is treated as having its default value, where that default is known. No server is
contacted.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from itertools import zip_longest
from typing import Final

from outbox_connectors.connector.config_view import View, is_plain_name, passes_filters
from outbox_connectors.connector.record_format import COLUMN_OPTIONS, CONVERTER_KEYS, DEFAULT_ROUTE
from outbox_connectors.connector.table_topics import TOPIC_ROUTERS, AppliedTransform, transforms_of
from outbox_connectors.connector.versions import topic_prefix
from outbox_connectors.shared.text.masking import is_secret

# Properties that affect every record, with their defaults. The default converters depend on the worker.
_FORMAT_DEFAULTS: Final = {
    "binary.handling.mode": "bytes",
    "converters": "",
    "decimal.handling.mode": "precise",
    "extended.headers.enabled": "true",
    "field.name.adjustment.mode": "none",
    "hstore.handling.mode": "json",
    "include.unknown.datatypes": "false",
    "interval.handling.mode": "numeric",
    "key.converter.schemas.enable": "true",
    "money.fraction.digits": "2",
    "producer.override.partitioner.class": "",
    "producer.override.partitioner.ignore.keys": "false",
    "schema.name.adjustment.mode": "none",
    "sourceinfo.struct.maker": "io.debezium.connector.postgresql.PostgresSourceInfoStructMaker",
    "time.precision.mode": "adaptive",
    "tombstones.on.delete": "true",
    "topic.delimiter": ".",
    "topic.naming.strategy": "io.debezium.schema.SchemaTopicNamingStrategy",
    "unavailable.value.placeholder": "__debezium_unavailable_value",
    "value.converter.schemas.enable": "true",
}
# A converter's options for reaching its schema registry, and for the heartbeats that it passes on.
_CONVERTER_PLUMBING: Final = re.compile(r"url|auth|ssl|proxy|cache|timeout|retries|delegate")
_TABLE_OF_ENTRY: Final = re.compile(r"(\w+\.\w+)[.:]")
_ROUTER_DEFAULTS: Final = {
    **dict(COLUMN_OPTIONS.values()),
    "route.tombstone.on.empty.payload": "false",
    "route.topic.regex": "(?<routedByValue>.*)",
    "route.topic.replacement": DEFAULT_ROUTE,
    "table.expand.json.payload": "false",
    "table.field.event.schema.version": "",
    "table.field.event.timestamp": "",
    "table.fields.additional.placement": "",
    "table.json.payload.empty.array.behavior": "ignore",
    "table.json.payload.null.behavior": "ignore",
}


def server_of(config: Mapping[str, str]) -> str:
    """Return the `host:port` of the connector's database server."""
    host = config.get("database.hostname", "").strip()
    return f"{host}:{config.get('database.port', '').strip() or 5432}"


def source_changes(live: Mapping[str, str], wanted: Mapping[str, str]) -> list[str]:
    """List the changed properties that identify the connector's source, other than host and port.

    A stored offset is only valid for the source that it was read from.
    """
    return _differing_keys(_source_properties(live), _source_properties(wanted))


def _source_properties(config: Mapping[str, str]) -> dict[str, str]:
    """Return the properties that identify the connector's source, with defaults filled in."""
    return {
        "connector.class": config.get("connector.class", "").rpartition(".")[2].removesuffix("Connector"),
        "database.dbname": config.get("database.dbname", ""),
        "slot.name": config.get("slot.name", "debezium"),
        "plugin.name": config.get("plugin.name", "decoderbufs"),  # a slot keeps its plug-in
        "topic.prefix": topic_prefix(config),
        "offsets.storage.topic": config.get("offsets.storage.topic", ""),
    }


def named_tables(config: Mapping[str, str]) -> list[str] | None:
    """Return the tables in table.include.list, or None if it is empty or has a pattern or a reference."""
    entries = View(config).names("table.include.list")
    if not entries or not all(map(is_plain_name, entries)):
        return None
    return [entry.replace("\\.", ".") for entry in entries]


def format_changes(
    live: Mapping[str, str], wanted: Mapping[str, str], tables: Sequence[str] | None = None
) -> list[str]:
    """List the changed properties that alter the records of a table that both configurations capture.

    `tables` lists the database's tables, as `schema.table`. If the captured tables cannot be determined from
    `tables` or from the include list, every change to a transformation is reported.
    """
    changed = _differing_keys(_format_properties(live, wanted), _format_properties(wanted, live))

    before, after = _transform_properties(live), _transform_properties(wanted)
    if before == after:
        return changed

    tables = tables or named_tables(live)
    if tables is None:
        return changed + _differing_keys(before, after)

    for table in tables:
        if passes_filters(live, table) and passes_filters(wanted, table):
            changed += _transform_changes(View(live), View(wanted), table)
    return list(dict.fromkeys(changed))


def _format_properties(config: Mapping[str, str], other: Mapping[str, str]) -> dict[str, str]:
    """Return the properties of `config` that shape its records, in a form that can be compared.

    Transformations are not included. `other` is the configuration to compare with. Column lists omit the
    entries for tables that `other` does not capture.
    """
    properties = {key: config.get(key, default).lower() for key, default in _FORMAT_DEFAULTS.items()}
    if View(config).routers or View(other).routers:
        del properties["tombstones.on.delete"]  # the Event Router drops them

    for key, value in config.items():
        if key.startswith(CONVERTER_KEYS) and not (is_secret(key) or _CONVERTER_PLUMBING.search(key)):
            properties.setdefault(key, value)
        elif key == "message.key.columns":
            properties[key] = _entries_in_common(value.split(";"), other)
        elif key.startswith("column."):
            properties[key] = _entries_in_common(value.split(","), other)
    return properties


def _entries_in_common(entries: Sequence[str], other: Mapping[str, str]) -> str:
    """Join a list of columns, omitting the columns of tables that `other` does not capture."""
    kept = []
    for entry in entries:
        plain = entry.strip().replace("\\.", ".")
        table = _TABLE_OF_ENTRY.match(plain)
        if table is None or passes_filters(other, table[1]):
            kept.append(plain)
    return ";".join(sorted(kept))


def _transform_properties(config: Mapping[str, str]) -> dict[str, str]:
    return {key: value for key, value in config.items() if key.startswith(("transforms", "predicates"))}


def _transform_changes(live: View, wanted: View, table: str) -> list[str]:
    """List the changed options of the transformations that one table's records go through.

    Transformations are matched by position, not by alias. Returns `["transforms"]` if the number or the types
    of the transformations differ.
    """
    changed = []
    for old, new in zip_longest(transforms_of(live, table), transforms_of(wanted, table)):
        if old is None or new is None or live.option(old.alias, "type") != wanted.option(new.alias, "type"):
            return ["transforms"]

        before = _options(live, old)
        after = _options(wanted, new)
        changed += [f"transforms.{new.alias}.{option}" for option in _differing_keys(before, after)]
    return changed


def _options(view: View, step: AppliedTransform) -> dict[str, str]:
    options = _with_prefix(view.config, f"transforms.{step.alias}.")
    predicate, negate = options.pop("predicate", ""), options.pop("negate", "false")

    if step.alias in view.routers:
        options = {name: options.get(name, default) for name, default in _ROUTER_DEFAULTS.items()}
    elif step.topic is not None and options.get("type") in TOPIC_ROUTERS:
        pattern, replacement = TOPIC_ROUTERS[options["type"]]
        # Only the topic that this table's records have after the step is compared.
        options |= {pattern: "", replacement: step.topic}  # the pattern may be extended for other tables

    if not step.is_certain:  # its predicate cannot be evaluated here, so its settings are compared
        condition = sorted(_with_prefix(view.config, f"predicates.{predicate}.").items())
        options |= {"predicate": str(condition), "negate": negate}
    return options


def _with_prefix(config: Mapping[str, str], prefix: str) -> dict[str, str]:
    return {key.removeprefix(prefix): value for key, value in config.items() if key.startswith(prefix)}


def _differing_keys(before: Mapping[str, str], after: Mapping[str, str]) -> list[str]:
    """List the keys whose values differ, ignoring surrounding whitespace. A missing key counts as empty."""
    return [key for key in {**before, **after} if before.get(key, "").strip() != after.get(key, "").strip()]
