"""Build a definition file from what `outboxctl adopt` has found out about an existing pipeline.

Performs no I/O.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from outbox_connectors.connector import profile
from outbox_connectors.connector.config_view import TableColumn
from outbox_connectors.connector.record_format import ROUTER, encoding_of
from outbox_connectors.connector.router_records import CONTEXT
from outbox_connectors.connector.wire_form import placed_in
from outbox_connectors.definition import Definition, Encoding, ManagedBy, Payload
from outbox_connectors.definition_file import loading
from outbox_connectors.definition_file.kept_properties import ABSENT, SECRET
from outbox_connectors.record import DEFAULT_TOPIC_LIMIT_BYTES
from outbox_connectors.shared.text.masking import holds_reference, is_literal_secret, refers_to_provider
from outbox_pipeline.operations.adopt import corrections, definition_text
from outbox_pipeline.operations.adopt.corrections import Correction
from outbox_pipeline.operations.adopt.definition_text import Tree, Variable
from outbox_pipeline.operations.adopt.survey import ANY_TOPIC, Survey
from outbox_pipeline.servers.topic_reader import topic_pattern

ADMIN_VARIABLE: Final = "OUTBOX_PG_ADMIN"
# Common names for columns that the Event Router's options do not identify, lowercase and without separators.
TYPE_COLUMNS: Final = ("eventtype", "type", "messagetype", "eventname")
TIME_COLUMNS: Final = (
    "occurredat",
    "occurredon",
    "occurredonutc",
    "createdat",
    "createdon",
    "created",
    "timestamp",
    "insertedat",
)


@dataclass(frozen=True, slots=True)
class AdoptionChoices:
    """The settings that the user gives to `outboxctl adopt`, because they cannot be read from the servers.

    `access` holds the values for the definition file's keys `kafka.client`, `connect.url` and `connect.auth`.
    """

    access: Tree = field(repr=False)
    pipeline: str = ""
    managed_by: ManagedBy = ManagedBy.OUTBOXCTL
    add_position: bool = False
    add_constraints: bool = False
    correct: bool = True  # False: describe the connector exactly as it is


@dataclass(frozen=True, slots=True)
class Description:
    """A generated definition, as text and in parsed form, and the corrections it makes to the connector."""

    text: str
    definition: Definition
    corrections: list[Correction]


def describe(survey: Survey, choices: AdoptionChoices, environ: Mapping[str, str]) -> Description:
    """Generate the definition file for an existing connector.

    If `choices.correct` is set, unsafe settings are corrected. The generated YAML contains no secrets.

    Raises DefinitionError if the existing setup uses a name that a definition file does not allow.
    """

    def load(text: str) -> Definition:
        return loading.loads(text, source=f"definition of {survey.connector.name}", environ=environ)

    tree = _tree(survey, choices)
    draft = load(definition_text.write(tree))
    needed = corrections.needed(survey, draft) if choices.correct else []
    tree["connect"] |= _remaining_properties(survey, draft, needed)
    ticks = not (corrections.why_no_heartbeat_table(survey, draft) or corrections.has_own_heartbeat(survey))
    tree["watch"] = {"ticker": "10s" if ticks and choices.correct else "off"}
    text = definition_text.write(tree, needed)
    return Description(text, load(text), needed)


def _tree(survey: Survey, choices: AdoptionChoices) -> Tree:
    connector, view = survey.connector, survey.connector.view
    alias = view.routers[0]
    return {
        "pipeline": choices.pipeline or re.sub(r"[^a-z0-9]+", "_", connector.name.lower())[:56],
        "postgres": {
            "admin": Variable(ADMIN_VARIABLE, ""),
            "connector": _login(survey),
            "slot": view.get("slot.name"),
            "publication": view.get("publication.name"),
            "failover": survey.failover_slot,
        },
        "outbox": {
            "table": str(survey.table_name),
            **({"owner": survey.untrusted_owner} if survey.untrusted_owner else {}),
            "payload": Payload.BYTEA if _is_binary(survey) else Payload.JSONB,
            "columns": _columns(survey),
            "add_position": choices.add_position,
            "add_constraints": choices.add_constraints,
        },
        "record": _record(survey),
        "kafka": {**choices.access["kafka"], **_topics(survey)},
        "connect": {
            **choices.access["connect"],
            "connector": connector.name,
            "topic_prefix": view.get("topic.prefix"),
            "managed_by": choices.managed_by,
            "adopted": True,
            "config": {} if alias == "outbox" else {"transforms": alias, f"transforms.{alias}.type": ROUTER},
        },
    }


def _login(survey: Survey) -> Tree:
    view = survey.connector.view
    password = view.config.get("database.password", "")
    return {
        "host": view.config["database.hostname"],
        "port": view.number("database.port", 5432),
        "database": view.get("database.dbname"),
        "user": view.get("database.user"),
        **({"password": password} if refers_to_provider(password) else {}),
        "sslmode": view.get("database.sslmode").lower() or "prefer",
    }


def _is_binary(survey: Survey) -> bool:
    column = survey.table.column(survey.connector.columns["payload"])
    return column is not None and column.base_type == "bytea"


def column_named(columns: Iterable[TableColumn], names: Sequence[str], type_begins: str = "") -> str:
    """Return the column with the first of `names` that occurs, ignoring case and separators; else ""."""
    fitting = (one.name for one in columns if one.sql_type.startswith(type_begins))
    by_letters = {re.sub(r"[^a-z]", "", name.lower()): name for name in fitting}
    return next((by_letters[name] for name in names if name in by_letters), "")


def _columns(survey: Survey) -> dict[str, str]:
    found = survey.connector.columns | {
        "event_type": column_named(survey.table.columns, TYPE_COLUMNS),
        "occurred_at": survey.connector.option("table.field.event.timestamp")
        or column_named(survey.table.columns, TIME_COLUMNS, "timestamp"),
    }
    return {name: column for name, column in found.items() if survey.table.column(column)}


def _record(survey: Survey) -> Tree:
    connector, view = survey.connector, survey.connector.view

    def placed(place: str) -> list[str]:
        return [f"{one.column}:{one.name}" for one in placed_in(view, view.routers[0], place)]

    optional = {
        "expand_json": connector.option("table.expand.json.payload").lower() == "true",
        "envelope": placed("envelope"),
        "timestamp": connector.option("table.field.event.timestamp"),
        "tombstone_on_empty": connector.option("route.tombstone.on.empty.payload").lower() == "true",
    }
    structured = bool(optional["expand_json"] or optional["envelope"])
    value = _encoding(survey, "value", structured=structured)
    context = view.true("extended.headers.enabled", default=True)
    if survey.sample and "extended.headers.enabled" not in view.config:  # older versions have no such headers
        context = survey.sample[0].headers[0][0].startswith(CONTEXT)
    return {
        "key": _encoding(survey, "key", structured=False),
        "value": Encoding.OTHER if structured and value is Encoding.PLAIN else value,
        "headers": placed("header"),
        "context_headers": context,
        **{key: given for key, given in optional.items() if given},
    }


def _encoding(survey: Survey, part: str, *, structured: bool) -> Encoding:
    """Return how the connector encodes one `part` of its records, either "key" or "value".

    Without a converter setting, the Connect worker's default applies, so the encoding is inferred from the
    sample records in `survey`.
    """
    config, binary = survey.connector.config, part == "value" and _is_binary(survey)
    if f"{part}.converter" in config:
        return encoding_of(config, part, binary=binary)
    seen = {encoding_seen(raw, structured=structured) for one in survey.sample if (raw := getattr(one, part))}
    if binary:
        seen.discard(Encoding.PLAIN)  # bytes do not show which converter wrote them
    return seen.pop() if len(seen) == 1 else Encoding.OTHER


def encoding_seen(raw: bytes, *, structured: bool) -> Encoding:
    """Infer the encoding of a record's key or value from its bytes.

    Bytes such as `{"a": 1}` are ambiguous: a JSON converter may have encoded an object, or the payload may
    have been passed on as plain text. Set `structured` if Debezium's Event Router hands the converter an
    object. Such bytes then count as JSON rather than PLAIN.
    """
    try:
        text = raw.decode()
    except UnicodeDecodeError:
        return Encoding.OTHER
    try:
        found: Any = json.loads(text)
    except (ValueError, RecursionError):
        return Encoding.OTHER if "\0" in text else Encoding.PLAIN  # Schema Registry's first byte is 0
    if isinstance(found, dict) and list(found) == ["schema", "payload"]:
        return Encoding.JSON_WITH_SCHEMA
    return Encoding.JSON if structured or isinstance(found, str) else Encoding.PLAIN


def _topics(survey: Survey) -> Tree:
    pattern, aggregates = topic_pattern(survey.connector.topic), {}
    for topic in survey.topics:
        spec: Tree = {"partitions": topic.partitions, "replication_factor": topic.replication_factor}
        limit = int(topic.config.get("max.message.bytes", DEFAULT_TOPIC_LIMIT_BYTES))
        if limit < DEFAULT_TOPIC_LIMIT_BYTES:
            spec["config"] = {"max.message.bytes": limit}
        match = pattern.fullmatch(topic.name)
        aggregates[match[1] if match and match.groups() else "all"] = spec
    configured = max(1, survey.connector.view.number("topic.creation.default.replication.factor", 1))
    replicas = max((topic.replication_factor for topic in survey.topics), default=configured)
    return {
        "topic": survey.connector.topic,
        "defaults": {"replication_factor": replicas},
        "aggregates": aggregates,
        **({"only_aggregates": True} if survey.connector.topic == ANY_TOPIC and aggregates else {}),
    }


def _remaining_properties(survey: Survey, draft: Definition, needed: list[Correction]) -> Tree:
    """Build the `connect.config` and `connect.keep` sections of the new definition file."""
    rendered = profile.render_for_oldest(draft)
    stored = corrections.corrected(survey.connector.stored, needed)
    wanted = corrections.corrected(survey.connector.config, needed)
    keep = {key: ABSENT for key in rendered if key not in stored}
    config = dict(draft.connect.config)
    for key, value in sorted(wanted.items()):
        if is_literal_secret(key, value):
            keep[key] = SECRET
            continue
        if holds_reference(stored.get(key, "")) and stored[key] != value:
            keep[key] = stored[key]
        if rendered.get(key) != value or any(key in one.properties for one in needed):
            config[key] = value
    return {"keep": keep, "config": config}
