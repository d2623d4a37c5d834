"""Check the connector properties that configure Debezium's outbox Event Router.

Kafka Connect's own validation misses most typos in these properties.

The severities here are not final. `check` lowers findings of the kind DIFFERS to OK. For a custom record
format, `finding_kinds.adapt_remedy` may change the severity and advice of a finding that does not set
`any_format`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from outbox_connectors.checks.custom_format import has_standard_columns
from outbox_connectors.checks.finding_kinds import C, W, mistake
from outbox_connectors.checks.renamed_rules import CONVERTER
from outbox_connectors.connector import ignored_properties, topic_routes
from outbox_connectors.connector.config_view import View, is_invalid_pattern, is_plain_name, matches
from outbox_connectors.connector.ignored_properties import ROUTER_KEYS, WhyIgnored
from outbox_connectors.connector.record_format import (
    BINARY_CONVERTERS,
    COLUMN_OPTIONS,
    DEFAULT_ROUTE,
    DEFAULT_ROUTE_PATTERN,
    DELEGATING_CONVERTERS,
    PLACEMENT,
    REGEX_ROUTER,
    ROUTER,
    STRING_CONVERTER,
    TOPIC_MATCHES,
    parse_placement,
)
from outbox_connectors.connector.table_topics import TOPIC_ROUTERS, router_of, transforms_of
from outbox_connectors.connector.versions import topic_prefix
from outbox_connectors.errors import nearest
from outbox_connectors.findings import Finding, FindingKind
from outbox_connectors.shared.text.quantities import some_of

_ENUMS: Final = {
    "table.op.invalid.behavior": ("warn", "error", "fatal"),
    "table.field.additional.missing": ("error", "ignore"),
    "table.json.payload.null.behavior": ("ignore", "optional_bytes"),
    "table.json.payload.empty.array.behavior": ("ignore", "optional_string"),
}
_ESCAPED: Final = re.compile(r"\\(.)")
_PLAIN: Final = r"\1"


def _no_router(view: View) -> Iterator[Finding]:
    if not view.routers:
        cause = (
            "no EventRouter in transforms: rows go to a topic named after the table, while the connector "
            "stays RUNNING"
        )
        # Other transformations may do the routing, unless a router is configured but not listed.
        may_be_intended = view.names("transforms") and ROUTER not in view.config.values()
        kind = FindingKind.DIFFERS if may_be_intended else FindingKind.STOPS
        yield mistake(
            "no_router", C, cause, f"add a transformation of type {ROUTER} to transforms", kind=kind
        )


def _undefined_aliases(view: View) -> Iterator[Finding]:
    """Report transformations and predicates that have options but are not listed, or have no type."""
    for kind in ("transforms", "predicates"):
        listed = view.names(kind)
        used = {key.split(".")[1] for key in view.config if key.startswith(f"{kind}.")}
        for alias in sorted(used - set(listed)):
            cause = f"{kind}.{alias}.* is ignored: {alias} is not listed in {kind}"
            remedy = nearest(alias, listed) if listed else f"set {kind}={alias}"
            yield mistake("unlisted_alias", W, cause, remedy, assumes=(kind,))
        for alias in listed:
            if not view.get(key := f"{kind}.{alias}.type"):
                cause = f"{kind} lists {alias}, which has no type"
                yield mistake("untyped_alias", C, cause, f"set {key}", assumes=(key,))


def _unknown_keys(view: View) -> Iterator[Finding]:
    for key in (one.key for one in ignored_properties.find(view) if one.why is WhyIgnored.NO_ROUTER_OPTION):
        cause = f"{key} is not an option of EventRouter, so it is ignored"
        yield mistake(
            "unknown_router_key", W, cause, nearest(key.split(".", 2)[2], ROUTER_KEYS), assumes=(key,)
        )


def _predicate(view: View) -> Iterator[Finding]:
    """Report a router whose predicate is missing, is not listed, or selects the wrong tables."""
    for alias in view.routers:
        name = view.option(alias, "predicate")
        if not name:
            yield _no_predicate(view, alias)
        elif name not in view.names("predicates"):
            cause = f"predicate {name} is not listed in predicates, which fails the task"
            yield mistake(
                "undefined_predicate",
                C,
                cause,
                f"set predicates={','.join((*view.names('predicates'), name))}",
                assumes=("predicates",),
            )
        else:
            yield from _pattern(view, alias, name)
            yield from _wide_predicate(view, alias, name)


def _named_as_outbox(view: View) -> list[str]:
    return [entry for entry in view.tables if "outbox" in entry.rpartition(".")[2].lower()]


def _wide_predicate(view: View, alias: str, name: str) -> Iterator[Finding]:
    """Report a predicate that lets a table other than an outbox reach the Event Router.

    This applies only to a predicate that lists the tables to exclude, like the one that `adopt` writes.
    `alias` names the router, and `name` its predicate.
    """
    if router_of(view, "any.table") != alias:
        return

    listed = filter(is_plain_name, (*view.tables, *view.names("signal.data.collection")))
    tables = {_ESCAPED.sub(_PLAIN, entry) for entry in listed}
    routed = sorted(table for table in tables if router_of(view, table) == alias)
    if len(routed) > max(len(_named_as_outbox(view)), 1):
        cause = f"predicate {name} lets {some_of(routed)} reach EventRouter, which accepts only outbox rows"
        yield replace(_no_predicate(view, alias), summary=cause, reason="", explanation=())


def _no_predicate(view: View, alias: str) -> Finding:
    """Build the finding for a router without a predicate.

    The finding is critical if the connector captures a signal table or a heartbeat table. It is also critical
    if only some of the listed tables have "outbox" in their names. Otherwise, it is a warning, because all
    tables may be outboxes.
    """
    entries = view.names("table.include.list")
    outboxes = _named_as_outbox(view)
    has_others = len(entries) > len(outboxes or view.tables) or view.get("signal.data.collection")
    is_one_table = len(entries) == 1 and is_plain_name(entries[0])

    cause = "EventRouter has no predicate: the first row of any other table fails the task"
    remedy = (
        f"add isOutbox to predicates, and set predicates.isOutbox.type={TOPIC_MATCHES}, "
        f"predicates.isOutbox.pattern=.*[.]({'|'.join(outboxes) or 'SCHEMA.TABLE'}) and "
        f"transforms.{alias}.predicate=isOutbox"
    )
    if has_others or is_one_table or all("outbox" in entry.lower() for entry in entries):
        finding = mistake("no_predicate", C if has_others else W, cause, remedy, assumes=("transforms",))
        return replace(finding, is_precaution=not has_others)

    cause = "EventRouter has no predicate, and table.include.list may match several tables"
    explanation = (
        "That works if all of them are outboxes, but the first row of any other table fails the task",
    )
    remedy += ". Make sure that the pattern matches every outbox table, and no other table"
    return mistake(
        "no_predicate", W, cause, remedy, assumes=("transforms",), any_format=True, explanation=explanation
    )


def _pattern(view: View, alias: str, name: str) -> Iterator[Finding]:
    """Report the predicate `name` if it makes the only captured table bypass the router `alias`."""
    negated = view.get(f"transforms.{alias}.negate").lower() == "true"
    pattern = view.get(f"predicates.{name}.pattern")
    tables = view.tables  # the include list, without the heartbeat table
    if not pattern or len(tables) != 1 or not is_plain_name(tables[0]):
        return

    # The list ignores case and the predicate does not, so prefer the table's real name.
    table = (view.table and view.table.name) or _ESCAPED.sub(_PLAIN, tables[0])
    if not any(step.alias in view.routers for step in transforms_of(view, table)):
        topic = f"{topic_prefix(view.config)}.{table}"
        cause = (
            f"predicates.{name}.pattern does not match {topic}: rows bypass the router and go to that topic"
        )
        if negated:
            cause = (
                f"transforms.{alias}.negate=true excludes {topic} from the router: rows go to that topic "
                "instead of the event topics"
            )
        remedy = f"set predicates.{name}.pattern={topic} and transforms.{alias}.negate=false"
        yield mistake("predicate_pattern", C, cause, remedy, assumes=("topic.prefix",))


def _placements(view: View) -> Iterator[Finding]:
    """Report extra columns that are placed wrongly, and standard headers that are missing or misordered."""
    for alias in view.routers:
        placed = []
        for entry in view.names(f"transforms.{alias}.table.fields.additional.placement"):
            column, place, name = parse_placement(entry) or (entry, "", "")
            if place not in ("header", "envelope", "partition"):
                cause = (
                    f"placement {entry} fails the task: it must be column:header, column:envelope or "
                    "column:partition"
                )
                yield mistake("placement", C, cause, "use column:header:name", any_format=True)
            elif place != "header":
                yield from _other_place(entry, place)
            elif name == "id":
                cause = f"placement {entry} adds a second header named id"
                yield mistake("placement", C, cause, "remove it; the router already adds an id header")
            placed.append(f"{column}:{place}:{name}")

        missing = [entry for entry in PLACEMENT.split(",") if entry not in placed]
        if missing:
            names = ", ".join(entry.partition(":")[0] for entry in missing)
            cause = "headers of this project's record format are missing"
            remedy = f"set transforms.{alias}.table.fields.additional.placement={PLACEMENT}"
            yield mistake("contract_headers", C, cause, remedy, "the contract", reason=names)
        elif placed[: len(PLACEMENT.split(","))] != PLACEMENT.split(","):
            cause = "the headers are ordered differently from this project's record format"
            yield mistake("contract_headers", W, cause, f"use {PLACEMENT}", "the contract")


def _other_place(entry: str, place: str) -> Iterator[Finding]:
    if place == "envelope":
        cause = (
            f"placement {entry} wraps the payload in an envelope: the record's value is no longer the plain "
            "payload"
        )
    else:
        cause = f"placement {entry} chooses the partition: a nonexistent partition blocks the connector"
    yield mistake("placement", C, cause, "place it as a header")


def _enums(view: View) -> Iterator[Finding]:
    """Report router options with an unknown keyword, and a router that only logs an UPDATE."""
    for alias in view.routers:
        for key, words in _ENUMS.items():
            value = view.option(alias, key)
            if value and value.lower() not in words:
                cause = f"transforms.{alias}.{key}={value} makes the task fail at startup"
                yield mistake("router_value", C, cause, nearest(value, words))
        behavior = view.option(alias, "table.op.invalid.behavior") or "warn"
        if behavior.lower() in ("warn", "error"):
            cause = "an UPDATE of an outbox row is only logged and then ignored"
            remedy = f"set transforms.{alias}.table.op.invalid.behavior=fatal"
            yield mistake("op_invalid_behavior", W, cause, remedy, "Debezium documentation")


def _routing(view: View) -> Iterator[Finding]:
    """Report an invalid topic pattern or replacement, and the use of non-standard columns."""
    for alias in view.routers:
        regex = view.option(alias, "route.topic.regex") or DEFAULT_ROUTE_PATTERN
        if is_invalid_pattern(regex):
            cause = f"route.topic.regex={regex} is not a regular expression, which fails the task"
            yield mistake("route_regex", C, cause, "remove it", any_format=True)
        elif matches(regex, "order") is False:
            cause = (
                f"route.topic.regex={regex} does not match every aggregate type: unmatched rows go to a "
                "topic named after their type"
            )
            yield mistake("route_regex", W, cause, "remove it", kind=FindingKind.DIFFERS)

        replacement = view.option(alias, "route.topic.replacement")
        if replacement.endswith(".") and "$" not in replacement:
            cause = f"route.topic.replacement={replacement} appears to be truncated by envsubst or a shell"
            remedy = f"set transforms.{alias}.route.topic.replacement={replacement}${{routedByValue}}"
            yield mistake("route_regex", W, cause, remedy, any_format=True)

        for column, (key, default) in COLUMN_OPTIONS.items():
            value = view.option(alias, key) or default
            if value != column:
                cause = f"{key} is {value}, but this project's column is {column}"
                remedy = f"set transforms.{alias}.{key}={column}"
                yield mistake("contract_columns", C, cause, remedy, "the contract")


def _replacements(view: View) -> Iterator[Finding]:
    """Report a router's replacement that Java rejects, or that gives no topic name for a sample value."""
    for alias in view.names("transforms"):
        kind = view.option(alias, "type")
        if kind == ROUTER:
            options, defaults = (
                ("route.topic.regex", "route.topic.replacement"),
                (DEFAULT_ROUTE_PATTERN, DEFAULT_ROUTE),
            )
        elif kind in TOPIC_ROUTERS:
            options, defaults = TOPIC_ROUTERS[kind], ("", "")
        else:
            continue

        keys = tuple(f"transforms.{alias}.{option}" for option in options)
        pattern, replacement = (view.get(key) or default for key, default in zip(keys, defaults, strict=True))
        if pattern and replacement and (problem := _why_no_topic(pattern, replacement, kind)):
            cause = f"{keys[1]}={replacement} fails the task at the first record, because {problem}"
            advice = "refer to a group of the pattern as $1 or ${name}"
            if "$$" in replacement:  # as in Terraform and Compose
                advice = f"set {keys[1]}={replacement.replace('$$', '$')}"
            yield mistake("route_regex", C, cause, advice, assumes=keys, any_format=True)


def _why_no_topic(pattern: str, replacement: str, kind: str) -> str:
    try:
        parts = topic_routes.parse(pattern, replacement)
    except topic_routes.InvalidReplacement as error:
        return str(error)

    topic = "".join(part if isinstance(part, str) else "order" for part in parts or [0])
    is_corrected = kind not in (ROUTER, REGEX_ROUTER)  # Debezium's other routers replace invalid characters
    is_valid = re.fullmatch(r"[\w.-]{1,249}", topic, re.ASCII) and topic not in (".", "..")
    return "" if is_valid or is_corrected else f"it gives names such as {topic!r}, which Kafka does not allow"


def _shapes(view: View) -> Iterator[Finding]:
    """Report JSON payload expansion, and a timestamp column of an unsupported type."""
    for alias in view.routers:
        if view.option(alias, "table.expand.json.payload").lower() == "true":
            cause = "table.expand.json.payload drops null members and empty arrays, and fails on mixed arrays"
            remedy = "remove it: the jsonb text is then sent unchanged"
            yield mistake("expand_json", C, cause, remedy)

        # With a live table, `table_rules` looks at the column's real type.
        column = view.option(alias, "table.field.event.timestamp")
        if column == "occurred_at" and view.table is None and has_standard_columns(view):
            cause = f"table.field.event.timestamp={column} is a timestamptz, which fails the task"
            yield mistake(
                "timestamp_column", C, cause, "remove it: the event's time is sent in the occurred_at header"
            )


def _before_the_router(view: View) -> Iterator[Finding]:
    for alias in view.names("transforms"):
        kind = view.get(f"transforms.{alias}.type")
        if kind == ROUTER:
            return
        if view.routers and kind.endswith("ExtractNewRecordState") and not view.option(alias, "predicate"):
            cause = f"{alias} unwraps rows before EventRouter: they are not routed"
            yield mistake("unwrap_before_router", C, cause, f"remove {alias} from transforms", "EventRouter")


_WITH_DELEGATE: Final = (
    f"set value.converter={DELEGATING_CONVERTERS[0]} and "
    "value.converter.delegate.converter.type=org.apache.kafka.connect.json.JsonConverter and "
    "value.converter.delegate.converter.type.schemas.enable=false"
)
_TEXT_TYPES: Final = ("json", "jsonb", "text", "character varying")
_ASK_TYPE: Final = (
    "check the type of the payload column, and which format consumers expect. A bytea column needs "
    "BinaryDataConverter, because StringConverter destroys its value (it writes the name of a Java buffer)"
)


def _payload_type(view: View) -> str:
    """Return the SQL type of the live payload column, without its length; empty if it is not known."""
    if view.table is None or not view.routers:
        return ""
    live = view.table.column(view.option(view.routers[0], "table.field.event.payload") or "payload")
    return live.sql_type.partition("(")[0] if live else ""


def _value_converter(view: View) -> Iterator[Finding]:
    """Report a value converter or binary mode that does not suit the payload or the heartbeats."""
    converter = view.get("value.converter")
    kind = _payload_type(view)
    shown = f"value.converter={converter or '(absent)'}"
    as_text = (view.get("binary.handling.mode") or "bytes") != "bytes"
    if converter == CONVERTER:
        return  # renamed_rules reports this removed class

    if kind == "bytea" and not as_text:
        yield from _bytea(shown, converter)
    elif converter in DELEGATING_CONVERTERS and kind == "":
        pass  # the configuration suggests that the payload is binary
    elif converter != STRING_CONVERTER:
        if kind in _TEXT_TYPES and _sets_contract(view):
            yield mistake(
                "value_converter",
                C,
                f"{shown} does not write the payload's JSON unchanged",
                f"set value.converter={STRING_CONVERTER}",
                assumes=("value.converter",),
            )
        else:
            severity = W if converter else C
            yield mistake(
                "value_converter",
                severity,
                f"{shown} may not write the payload unchanged",
                _ASK_TYPE,
                explanation=("the right converter depends on the payload's type",),
                assumes=("value.converter",),
            )

    if converter in DELEGATING_CONVERTERS and not view.get("value.converter.delegate.converter.type"):
        cause = "BinaryDataConverter without a delegate fails the task at the first heartbeat or message"
        remedy = "set value.converter.delegate.converter.type=org.apache.kafka.connect.json.JsonConverter"
        has_heartbeats = view.heartbeats or view.heartbeat_tables
        yield mistake("no_delegate", C if has_heartbeats else W, cause, remedy)

    if (kind == "bytea" or converter in DELEGATING_CONVERTERS) and as_text:
        cause = f"binary.handling.mode={view.get('binary.handling.mode')} turns a bytea payload into text"
        remedy = f"set binary.handling.mode=bytes and {_WITH_DELEGATE.removeprefix('set ')}"
        yield mistake("binary_mode", C, cause, remedy, "Debezium documentation")


def _bytea(shown: str, converter: str) -> Iterator[Finding]:
    """Report a converter that alters a bytea payload. `shown` is the setting to quote in the finding."""
    if converter == STRING_CONVERTER:
        cause = f"{shown} cannot write a bytea payload unchanged"
        kind = FindingKind.LOSES_EVENTS
        yield mistake("value_converter", C, cause, _WITH_DELEGATE, kind=kind)
    elif converter not in BINARY_CONVERTERS:
        cause = f"{shown} writes a bytea payload in another format"
        remedy = "keep this setting if consumers expect this format; to write the bytes unchanged, use "
        remedy += "BinaryDataConverter"
        yield mistake(
            "value_converter", W, cause, remedy, kind=FindingKind.DIFFERS, assumes=("value.converter",)
        )


def _sets_contract(view: View) -> bool:
    """Return whether a router chooses the topic by the standard table's column, `aggregate_type`."""
    return any(view.option(alias, "route.by.field") == "aggregate_type" for alias in view.routers)


RULES: Final = (
    _no_router,
    _undefined_aliases,
    _unknown_keys,
    _predicate,
    _placements,
    _enums,
    _routing,
    _replacements,
    _shapes,
    _before_the_router,
    _value_converter,
)
