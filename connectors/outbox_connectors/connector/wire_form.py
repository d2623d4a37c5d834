"""Check that a connector's configuration produces exactly the record format that a definition describes.

The relay and the commands `replay`, `recover` and `switch` write Kafka records themselves, in the
definition's format. If the connector used another format, an event could arrive twice with different keys, or
with headers that consumers do not expect.

This module reports each connector property that changes the records, together with its effect. To be safe, it
also reports properties that it does not know, unless `ignored_properties` lists them. The rules are based on
measurements with Debezium 3.6.1 and 3.7.0.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final

from outbox_connectors.connector import ignored_properties, topic_routes
from outbox_connectors.connector.config_view import View, matches
from outbox_connectors.connector.harmless_values import shown, shown_name
from outbox_connectors.connector.record_format import (
    COLUMN_OPTIONS,
    CONVERTER_KEYS,
    DEFAULT_ROUTE,
    DEFAULT_ROUTE_PATTERN,
    STRING_CONVERTER,
    TOPIC_MATCHES,
    adds_content_type,
    encoding_of,
    headers_of,
    later_headers,
    parse_placement,
    renames_heartbeats,
)
from outbox_connectors.definition import Definition, Encoding, ManagedBy, Payload, Placement
from outbox_connectors.shared.text.masking import HIDDEN, holds_reference
from outbox_connectors.shared.text.shell import outboxctl

_SIMPLE_HEADERS: Final = "org.apache.kafka.connect.storage.SimpleHeaderConverter"
_EVERY_TYPE: Final = re.compile(r"\^?\((?:\?<\w+>)?\.[*+]\)\$?")  # one group that matches everything
_UTF_8: Final = ("UTF-8", "UTF8")


@dataclass(frozen=True, slots=True)
class Deviation:
    """A mismatch between a connector property and the record format that the definition specifies."""

    key: str
    value: str | None  # None: the property is absent; a secret is hidden
    changes: str
    is_extra: bool = False  # no definition describes it, so it can only be removed

    def __str__(self) -> str:
        given = "is not set" if self.value is None else f"= {self.value}"
        return f"{shown_name(self.key)} {given}: {self.changes}"


def deviations(config: Mapping[str, str], definition: Definition) -> tuple[Deviation, ...]:
    """Return the properties that make a connector's records differ from the format in the definition.

    The value behind a `${provider:...}` reference is unknown here. A property with such a value is therefore
    reported if it could affect the records. Missing `later_headers` and a missing content type are not
    reported, because older records may lack them too. Performs no I/O.
    """
    # Preserved secrets exist only in Kafka Connect and are missing from `config`, but may affect records.
    config = {**dict.fromkeys(definition.connect.unknown_properties, HIDDEN), **config}
    ignored = {one.key for one in ignored_properties.find(View(config))}
    view = View({key: value for key, value in config.items() if key not in ignored})
    by_key = {
        key: _deviation(view, key, "only the worker can resolve its value")
        for key, value in view.config.items()
        if holds_reference(value) and _may_affect_records(view, key)
    }

    for rule in _RULES:
        for key, changes in rule(view, definition):
            deviation = replace(_deviation(view, key, changes), is_extra=rule in (_chain, _modes, _unknown))
            by_key.setdefault(key, deviation)
    return tuple(by_key.values())


def remedy(deviation: Deviation, definition: Definition) -> str:
    """Say what the user has to change, and where, so that a property no longer deviates."""
    key, file = shown_name(deviation.key), definition.source
    connector = f"connector {definition.connect.connector}"
    if definition.connect.managed_by is ManagedBy.OUTBOXCTL:
        connector += f" ({outboxctl('connectors register --accept-change')})"

    if deviation.is_extra:
        what = f"transformation {key.split('.')[1]}" if key.startswith("transforms.") else key
        return f"if consumers do not depend on it, remove {what} from {connector} and from connect in {file}"
    return (
        f"make record, outbox.columns and kafka.topic in {file} describe the records, or change {key} there "
        f"and in {connector}, which changes them for consumers"
    )


# Kafka's transformations that only add to a record, and leave its topic, its key and its headers as they are.
_ADDING: Final = tuple(
    f"org.apache.kafka.connect.transforms.{name}" for name in ("InsertHeader", "InsertField$Value")
)


def why_topics_unknown(config: Mapping[str, str], definition: Definition) -> str | None:
    """Return the name of a connector property that could send events to unexpected topics, if any."""
    view = View(config)
    types = (f"transforms.{alias}.type" for alias in view.names("transforms"))
    harmless = {key for key in types if view.get(key) in _ADDING}
    routes = (route for alias in view.routers for route in _topic_mismatches(view, alias, definition))
    return next((key for key, _ in (*_chain(view, definition), *routes) if key not in harmless), None)


def header_names(config: Mapping[str, str], column: str) -> tuple[str, ...]:
    """Return the names of the record headers that may hold the outbox column `column`, likeliest first."""
    view = View(config)
    names = []
    for alias in view.routers:
        if column == (view.option(alias, "table.field.event.id") or "id"):
            names.append("id")
        for placed_column, place, name in placements(view, alias):
            if (placed_column, place) == (column, "header"):
                names.append(name)
    return tuple(dict.fromkeys((*names, column)))


def placements(view: View, alias: str) -> Iterator[tuple[str, str, str]]:
    """Parse the EventRouter option `table.fields.additional.placement` into (column, place, name) tuples.

    For example, `type:header:eventType` copies the column `type` to a header named `eventType`. Malformed
    entries are skipped. `alias` is the router's name in `transforms`.
    """
    entries = view.names(f"transforms.{alias}.table.fields.additional.placement")
    return filter(None, map(parse_placement, entries))


def placed_in(view: View, alias: str, place: str) -> tuple[Placement, ...]:
    """Return the extra columns that the EventRouter named `alias` copies to one part of the record.

    `place` is `header`, `envelope` or `partition`.
    """
    return tuple(Placement(column, name) for column, where, name in placements(view, alias) if where == place)


def topic_template(view: View, alias: str) -> str | None:
    """Convert a router's topic routing options to a template such as `outbox.event.{aggregate_type}`.

    Returns None if the routing cannot be expressed as a `kafka.topic` template.
    """
    pattern = view.option(alias, "route.topic.regex") or DEFAULT_ROUTE_PATTERN
    try:
        parts = topic_routes.parse(pattern, view.option(alias, "route.topic.replacement") or DEFAULT_ROUTE)
    except topic_routes.InvalidReplacement:
        return None

    if not (parts and _EVERY_TYPE.fullmatch(pattern)) or sum(isinstance(part, int) for part in parts) > 1:
        return None
    return "".join(part if isinstance(part, str) else "{aggregate_type}" for part in parts)


# -- the rules: each yields a property and what it changes ------------------------------------------------

_Mismatches = Iterator[tuple[str, str]]


def _connector(view: View, _: Definition) -> _Mismatches:
    if not view.reads_postgres:
        yield "connector.class", "a different connector class produces different records"


def _converters(view: View, definition: Definition) -> _Mismatches:
    """Report converters that do not encode the key, the value or the headers as defined."""
    record = definition.record
    binary = definition.outbox.payload is Payload.BYTEA

    for part, wanted, effect in (
        ("key", record.key, ", which also changes its partition"),
        ("value", record.value, ""),
    ):
        if wanted is Encoding.OTHER:
            yield (
                f"{part}.converter",
                f"record.{part} is 'other', an encoding that only Kafka Connect writes "
                "(if adopt could not detect the encoding, see docs/how-to/existing/adopt.md)",
            )
        elif _uses_workers(view, definition, f"{part}.converter"):
            continue  # Connect then ignores the converter's options too
        elif encoding_of(view.config, part, binary=binary and part == "value") is not wanted:
            yield (
                f"{part}.converter",
                f"the {part} is not encoded as specified in record.{part} ({wanted}){effect}",
            )

    # Without the property the worker's setting applies; `adopt` and `switch` compare records to check it.
    default = "" if definition.ownership.our_connector else _SIMPLE_HEADERS
    if view.get("header.converter", default) not in (_SIMPLE_HEADERS, STRING_CONVERTER):
        yield "header.converter", "header values are written in another format"

    for part in ("key", "value", "header"):
        encoding = f"{part}.converter.converter.encoding"  # the only option that StringConverter reads
        if (
            view.get(f"{part}.converter") == STRING_CONVERTER
            and view.get(encoding, "UTF-8").upper() not in _UTF_8
        ):
            yield encoding, "text is written in another encoding"


def _uses_workers(view: View, definition: Definition, converter: str) -> bool:
    """Return whether an adopted connector lacks this converter, so that its value here is only assumed."""
    preserved = definition.connect.preserve.get(converter)
    return preserved is not None and (preserved.stored, preserved.value) == (
        "absent",
        view.config.get(converter),
    )


def _extended_headers(view: View, definition: Definition) -> _Mismatches:
    enabled = view.get("extended.headers.enabled", "true").lower() != "false"
    if enabled != definition.record.context_headers:
        verb = "adds" if enabled else "does not add"
        yield "extended.headers.enabled", f"Debezium {verb} its own headers before the id header"


def _chain(view: View, definition: Definition) -> _Mismatches:
    """Report every transformation other than the Event Router and those that outboxctl adds.

    A configuration that does not have exactly one Event Router is reported too.
    """
    if len(view.routers) != 1:
        yield "transforms", f"there are {len(view.routers)} EventRouters instead of one"
    for alias in view.names("transforms"):
        is_ours = adds_content_type(view.config, alias) or renames_heartbeats(view.config, alias, definition)
        if alias not in view.routers and not is_ours:
            yield f"transforms.{alias}.type", "another transformation changes records or their headers"


def _predicate(view: View, definition: Definition) -> _Mismatches:
    """Report a router predicate that may exclude the outbox rows."""
    for alias in view.routers:
        name = view.option(alias, "predicate")
        if not name:
            continue
        if view.option(alias, "negate").lower() == "true":
            yield f"transforms.{alias}.negate", "rows of the outbox are not routed"

        key = f"predicates.{name}.pattern"
        topic = f"{view.get('topic.prefix')}.{definition.outbox.table}"
        if name not in view.names("predicates") or view.get(f"predicates.{name}.type") != TOPIC_MATCHES:
            yield f"transforms.{alias}.predicate", "it is not known which rows are routed"
        elif matches(view.get(key), topic) is not True:
            yield key, f"does not match {topic}, so rows of the outbox are not routed"


_OTHER_COLUMN: Final = {
    "id": "the id header comes from a different column",
    "aggregate_id": "the key comes from a different column",
    "payload": "the value comes from a different column",
    "aggregate_type": "the topic is chosen by a different column",
}


def _router(view: View, definition: Definition) -> _Mismatches:
    """Report the Event Router's options, placements and topic names that differ from the definition."""
    for alias in view.routers:
        for name, default, wanted, changes in _expected_options(definition):
            value = view.option(alias, name) or default
            if default in ("true", "false", "ignore"):  # a keyword, and not the name of a column
                value = value.lower()
            if value != wanted:
                yield f"transforms.{alias}.{name}", changes

        yield from _placement_mismatches(view, alias, definition)
        yield from _topic_mismatches(view, alias, definition)


def _expected_options(definition: Definition) -> Iterator[tuple[str, str, str, str]]:
    """Yield (name, default, expected value, effect of a mismatch) for each EventRouter option to check."""
    record = definition.record
    for name, (option, default) in COLUMN_OPTIONS.items():
        yield option, default, definition.outbox.column(name), _OTHER_COLUMN[name]
    yield "table.field.event.timestamp", "", record.timestamp, "records have a different timestamp"
    yield "table.field.event.schema.version", "", "", "the value has a custom schema"
    yield "tracing.span.context.field", "", "", "tracing adds headers"
    yield "tracing.with.context.field.only", "true", "true", "tracing adds headers"

    expand = str(record.expand_json).lower()
    tombstone = str(record.tombstone_on_empty).lower()
    yield "table.expand.json.payload", "false", expand, "JSON expansion does not match record.expand_json"
    if not definition.ownership.our_format:  # in the contract, NULL is a tombstone and no payload is blank
        yield (
            "route.tombstone.on.empty.payload",
            "false",
            tombstone,
            "the handling of empty payloads does not match record.tombstone_on_empty",
        )

    if record.expand_json:
        yield "table.json.payload.null.behavior", "ignore", "ignore", "null members are kept"
        yield "table.json.payload.empty.array.behavior", "ignore", "ignore", "empty arrays are kept"
        yield "field.name.adjustment.mode", "none", "none", "members of the payload are renamed"


def _placement_mismatches(view: View, alias: str, definition: Definition) -> _Mismatches:
    """Report extra columns that the router `alias` does not place as specified in the definition."""
    key = f"transforms.{alias}.table.fields.additional.placement"
    placed = placed_in(view, alias, "header")
    later = later_headers(definition)
    # A connector may lack any of the later headers, so these are expected only if it has them.
    headers = tuple(header for header in headers_of(definition) if header in placed or header not in later)

    for place, wanted, changes in (
        ("header", headers, "the headers or their order differ"),
        ("envelope", definition.record.envelope, "the value has a different envelope"),
        ("partition", (), "a column chooses the partition"),
    ):
        if placed_in(view, alias, place) != wanted:
            yield key, changes


def _topic_mismatches(view: View, alias: str, definition: Definition) -> _Mismatches:
    """Report the router `alias` if its topic names do not follow `kafka.topic`."""
    template = topic_template(view, alias)
    if template is None:
        yield f"transforms.{alias}.route.topic.regex", "topic names follow a different rule"
    elif template != definition.kafka.topic:
        yield (
            f"transforms.{alias}.route.topic.replacement",
            f"topic names do not follow {definition.kafka.topic}",
        )


_VALUES: Final = {
    "topic.naming.strategy": (
        ("io.debezium.schema.SchemaTopicNamingStrategy",),
        "the table's topic has a different name before routing",
    ),
    "topic.delimiter": ((".",), "the table's topic has a different name before routing"),
    "time.precision.mode": (("adaptive", "adaptive_time_microseconds"), "times may have a different format"),
}


def _modes(view: View, definition: Definition) -> _Mismatches:
    """Report settings that change the table's topic, the format of times, or a bytea payload."""
    for key, (good, changes) in _VALUES.items():
        if key in view.config and view.get(key).lower() not in [value.lower() for value in good]:
            yield key, changes
    if definition.outbox.payload is Payload.BYTEA and view.get("binary.handling.mode", "bytes") != "bytes":
        yield "binary.handling.mode", "a bytea payload is turned into text"


def _unknown(view: View, _: Definition) -> _Mismatches:
    """Report each property that no other rule checks, unless it is known to be harmless."""
    for key in view.config:
        if key.startswith(("transforms", "predicates")) or key in _JUDGED or _is_harmless(key):
            continue

        if key.startswith(_READ):
            yield key, "columns may be left out or changed, or a custom query may read the rows"
        elif key.startswith("producer.override."):
            yield key, "records may go to other partitions, to another cluster or through an interceptor"
        elif key in ("converters", "post.processors"):
            yield key, "values are changed before the router sees them"
        elif not key.startswith(CONVERTER_KEYS):
            yield key, "the effect of this property on records is unknown"


_JUDGED: Final = frozenset(
    (*_VALUES, "connector.class", "extended.headers.enabled", "binary.handling.mode")  # by the rules above
)
_READ: Final = ("column.", "snapshot.select.statement.overrides")
# Properties without any effect on an event's record: where and how fast the log is read, error handling,
# other kinds of records, column types that the outbox does not have.
_HARMLESS_BEGINNINGS: Final = (
    "config.action.",
    "connection.",
    "connector.client.",
    "custom.metric.",
    "database.",
    "datatype.",
    "driver.",
    "errors.",
    "event.converting.",
    "event.processing.",
    "executor.",
    "flush.",
    "guardrail.",
    "heartbeat.",
    "include.",
    "incremental.",
    "internal.custom.retriable.",
    "lsn.",
    "max.",
    "message.prefix.",
    "notification.",
    "offset.",
    "offsets.",
    "openlineage.",
    "publication.",
    "publish.",
    "retriable.",
    "schema.exclude.",
    "schema.include.",
    "schema.refresh.",
    "signal.",
    "snapshot.",
    "statistics.",
    "status.",
    "table.exclude.",
    "table.ignore.",
    "table.include.",
    "tasks.",
    "topic.cache.",
    "topic.creation.",
    "topic.heartbeat.",
    "transaction.boundary.",
    "xmin.",
)
_HARMLESS: Final = frozenset(
    (
        "connector.plugin.version",
        "decimal.handling.mode",
        "exactly.once.support",
        "field.name.adjustment.mode",
        "hstore.handling.mode",
        "interval.handling.mode",
        "message.key.columns",  # the router gives the record another key
        "money.fraction.digits",
        "name",
        "plugin.name",
        "poll.interval.ms",
        "provide.transaction.metadata",
        "query.fetch.size",
        "read.only",
        "replica.identity.autoset.values",
        "sanitize.field.names",
        "schema.name.adjustment.mode",
        "skip.messages.without.change",
        "skipped.operations",
        "slot.drop.on.stop",
        "slot.failover",
        "slot.max.retries",
        "slot.name",
        "slot.retry.delay.ms",
        "sourceinfo.struct.maker",
        "tombstones.on.delete",
        "topic.prefix",
        "topic.transaction",
        "transaction.boundary",
        "unavailable.value.placeholder",
    )
)
_HARMLESS_TO_A_PRODUCER: Final = (
    "acks",
    "batch.size",
    "buffer.memory",
    "client.",
    "compression.",
    "connections.",
    "delivery.timeout.ms",
    "enable.idempotence",
    "linger.ms",
    "max.",
    "metadata.",
    "receive.",
    "reconnect.",
    "request.timeout.ms",
    "retries",
    "retry.",
    "sasl.",
    "security.",
    "send.",
    "socket.",
    "ssl.",
    "transaction.timeout.ms",
)


def _is_harmless(key: str) -> bool:
    """Return whether a property is known to have no effect on an event's record."""
    option = key.removeprefix("producer.override.")
    if option != key:
        return option.startswith(_HARMLESS_TO_A_PRODUCER)
    return key in _HARMLESS or (key.startswith(_HARMLESS_BEGINNINGS) and not key.startswith(_READ))


def _may_affect_records(view: View, key: str) -> bool:
    """Return whether a property could affect the records.

    A transformation's property counts only if the transformation is listed in `transforms`, and a predicate's
    property only if an Event Router uses the predicate.
    """
    if key.startswith("transforms."):
        return key.split(".")[1] in view.names("transforms")
    if key.startswith("predicates."):
        return key.split(".")[1] in [view.option(alias, "predicate") for alias in view.routers]
    return not _is_harmless(key)


def _deviation(view: View, key: str, changes: str) -> Deviation:
    value = view.config.get(key)
    return Deviation(key, None if value is None else shown(key, value), changes)


_RULES: Final[tuple[Callable[[View, Definition], _Mismatches], ...]] = (
    _connector,
    _converters,
    _extended_headers,
    _chain,
    _predicate,
    _router,
    _modes,
    _unknown,
)
