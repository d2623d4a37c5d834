"""Write the definition file of an existing pipeline, as commented YAML without secrets."""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from outbox_connectors.connector import harmless_values, profile
from outbox_connectors.connector.config_view import TableColumn
from outbox_connectors.connector.record_format import ROUTER, encoding_of
from outbox_connectors.connector.router_records import CONTEXT
from outbox_connectors.connector.versions import has_property
from outbox_connectors.connector.wire_form import placed_in
from outbox_connectors.definition import (
    HEARTBEAT_ROUTER,
    Connect,
    ConnectAuth,
    Definition,
    Encoding,
    Kafka,
    ManagedBy,
    Payload,
    RowPolicy,
    TableName,
)
from outbox_connectors.definition_file import connect_login, loading
from outbox_connectors.definition_file.preserved_properties import ABSENT, SECRET
from outbox_connectors.definition_file.starting_file import scalar
from outbox_connectors.errors import UsageError
from outbox_connectors.record import DEFAULT_TOPIC_LIMIT_BYTES
from outbox_connectors.shared.kafka import kafka_refusals
from outbox_connectors.shared.text.masking import (
    PROVIDER_REFERENCE,
    holds_reference,
    is_literal_secret,
    refers_to_provider,
)
from outbox_pipeline.adopt import corrections
from outbox_pipeline.adopt.corrections import Correction
from outbox_pipeline.adopt.survey import ANY_TOPIC, Survey
from outbox_pipeline.servers.kafka.topic_reader import topic_pattern
from outbox_pipeline.servers.postgres import logins
from outbox_pipeline.servers.postgres.logins import ADMIN_VARIABLE

Tree = dict[str, Any]

KAFKA_PORT: Final = 9092
ROWS_COMMENT: Final = (
    "The value kept allows only outboxctl to delete rows, and is required for the verdict healthy. Do not "
    "use it if your application or a clean-up job deletes rows."
)
_COMMENTS: Final = {
    "pipeline": "Written by outboxctl adopt. Next: outboxctl plan, then outboxctl apply.",
    "postgres.admin": "A libpq connection string. If empty, PGHOST, PGUSER and so on are used.",
    "postgres.connector": "Kafka Connect's database connection settings, copied from the connector.",
    "outbox.owner": "The table's current owner. A role listed here is trusted: its triggers may run with the "
    "rights of postgres.admin.",
    "outbox.columns": "Taken from the Event Router's options. event_type and occurred_at are guessed.",
    "outbox.rows": ROWS_COMMENT,
    "outbox.add_position": "The relay, switch and recover commands sort rows by a numeric id or by this "
    "column. Adding it blocks readers and writers; outboxctl plan estimates the duration.",
    "outbox.add_constraints": "Reject new rows that Kafka cannot store; such a row stops the connector.",
    "record": "The format of the records that consumers receive today. apply refuses to change it.",
    "kafka.aggregates": "The existing topics that hold events.",
    "connect.preserve": "outboxctl apply does not change these properties. They are unset, contain "
    "references or may be secrets. If a property is not a secret, move it to config with its value.",
    "connect.config": "The connector's other properties, kept as they are unless marked as unsafe.",
    "watch.heartbeat_interval": "How often outboxctl watch advances an idle slot. Use off to disable.",
}
_VARIABLE_START: Final = re.compile(rf"(?!{PROVIDER_REFERENCE.pattern})\$\{{")


@dataclass(frozen=True, slots=True)
class Variable:
    """A reference to an environment variable in the definition file."""

    name: str
    default: str | None = None


def write(
    tree: Tree, corrections: Sequence[Correction] = (), comments: Mapping[str, str] | None = None
) -> str:
    """Render a definition file as YAML, with a comment that explains each corrected property.

    `comments` overrides the default comments. Its keys are dotted key names.
    """
    reasons = {
        f"connect.config.{key}": f"Unsafe, apply corrects it: {one.problem.cause}."
        for one in corrections
        for key in one.properties
    }
    shown = {**_COMMENTS, **reasons, **(comments or {})}
    sections = ("\n".join(_lines(key, value, (), shown)) for key, value in tree.items())
    return "\n\n".join(sections) + "\n"


def _lines(key: str, value: Any, parents: tuple[str, ...], comments: Mapping[str, str]) -> Iterator[str]:
    indent, path = "  " * len(parents), (*parents, key)
    comment = "".join(char if char.isprintable() else " " for char in comments.get(".".join(path), ""))
    yield from (f"{indent}# {line}" for line in textwrap.wrap(comment, 100))
    if isinstance(value, dict) and value:
        yield f"{indent}{scalar(key)}:"
        for name, member in value.items():
            yield from _lines(name, member, path, comments)
    else:
        yield f"{indent}{scalar(key)}: {_value(value)}"


def _value(value: Any) -> str:
    if isinstance(value, Variable):
        return scalar(
            f"${{{value.name}}}" if value.default is None else f"${{{value.name}:-{value.default}}}"
        )
    if isinstance(value, list):
        return f"[{', '.join(map(_value, value))}]"
    return scalar(_VARIABLE_START.sub("$${", value)) if isinstance(value, str) else json.dumps(value)


@dataclass(frozen=True, slots=True)
class ServerAccess:
    """The connection settings for Kafka Connect and Kafka, in two forms.

    `connect` and `kafka` contain the real secrets and are used to open connections.

    `keys` holds the same settings for writing to the definition file. In `keys`, each secret is
    replaced by a reference to an environment variable. `secrets` maps the name of each variable to its
    secret.
    """

    connect: Connect
    kafka: Kafka
    keys: Tree
    secrets: Mapping[str, str] = field(repr=False)
    kafka_is_guessed: bool  # the user did not specify the brokers' address
    definition: Definition | None = None  # from an existing file; its TLS settings apply


def server_access(
    url: str, bootstrap: str | None, properties: Path | None, auth: ConnectAuth | None = None
) -> ServerAccess:
    """Build the client settings from Connect's URL and login, Kafka's address and a Kafka properties file.

    The bootstrap server defaults to port 9092 on Connect's host. Without a URL, `keys` has no section
    `connect`. Raises UsageError for invalid input.
    """
    auth = auth or ConnectAuth()
    parts = urlsplit(url)
    given = _read_properties(properties) if properties else {}
    is_guessed = not bootstrap and "bootstrap.servers" not in given
    client = {"bootstrap.servers": f"{parts.hostname or 'localhost'}:{KAFKA_PORT}", **given}
    if bootstrap:
        client["bootstrap.servers"] = bootstrap
    elif is_guessed and _sends_secret(given):
        raise UsageError(
            "has Kafka credentials but no address, and passwords are never sent to a guessed host",
            where=str(properties),
            remedy="add bootstrap.servers, or set OUTBOX_KAFKA_BOOTSTRAP",
        )
    if (found := kafka_refusals.find_problem(client)) is not None:
        raise UsageError(f"{found.where} {found.problem}", where=str(properties), remedy=found.remedy)
    secrets: dict[str, str] = {}

    def written(system: str, key: str, value: str) -> str | Variable:
        if not is_literal_secret(key, value):
            return value
        name = re.sub(r"\W", "_", f"OUTBOX_{system}_{key}").upper()
        secrets[name] = value
        return Variable(name)

    login = {"user": auth.user, "password": written("connect", "password", auth.password.value)}
    keys: Tree = {
        "kafka": {"client": {key: written("kafka", key, value) for key, value in client.items()}},
        **({"connect": {"url": url, **({"auth": login} if auth.user else {})}} if url else {}),
    }
    kafka = Kafka(client, ANY_TOPIC)
    return ServerAccess(Connect(url=url, auth=auth), kafka, keys, secrets, is_guessed)


def access_from(
    environ: Mapping[str, str],
    url: str | None,
    bootstrap: str | None = None,
    properties: Path | None = None,
    *,
    definition: Definition | None = None,
) -> ServerAccess:
    """Call `server_access`, taking any missing arguments from the environment.

    `definition` supplies credentials and TLS settings, but never addresses.
    """
    file = properties or environ.get("OUTBOX_KAFKA_CONFIG")
    url = url or environ.get(connect_login.URL_VARIABLE)
    connect = connect_login.choose(url, definition.connect if definition and url else None, environ)
    access = server_access(
        connect.url,
        bootstrap or environ.get("OUTBOX_KAFKA_BOOTSTRAP"),
        Path(file) if file else None,
        connect.auth,
    )
    return replace(access, definition=definition)


def _sends_secret(client: Mapping[str, str]) -> bool:
    """Return whether the Kafka client sends its password or token to the broker. SCRAM does not."""
    mechanism = client.get("sasl.mechanism") or client.get("sasl.mechanisms", "")
    return mechanism.upper() in ("PLAIN", "OAUTHBEARER")


def _read_properties(path: Path) -> dict[str, str]:
    try:
        lines = [line.strip() for line in path.read_text("utf-8").splitlines()]
    except (OSError, UnicodeDecodeError):
        raise UsageError("cannot be read as text", where=str(path)) from None
    pairs = (line.partition("=") for line in lines if line and not line.startswith("#"))
    return {key.strip(): value.strip() for key, _, value in pairs}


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

    tree = _tree(survey, choices, logins.admin_variable(survey.connector.view, environ))
    draft = load(write(tree))
    needed = corrections.needed(survey, draft) if choices.correct else []
    tree["connect"] |= _remaining_properties(survey, draft, needed, is_for_file=choices.correct)
    needs_heartbeats = not (
        corrections.why_no_heartbeat_table(survey, draft) or corrections.has_own_heartbeat(survey)
    )
    tree["watch"] = {"heartbeat_interval": "10s" if needs_heartbeats and choices.correct else "off"}
    text = write(tree, needed)
    return Description(text, load(text), needed)


def _tree(survey: Survey, choices: AdoptionChoices, admin_variable: str) -> Tree:
    connector, view = survey.connector, survey.connector.view
    alias = view.routers[0]
    needed = {} if alias == "outbox" else {"transforms": alias, f"transforms.{alias}.type": ROUTER}
    if HEARTBEAT_ROUTER in view.names("transforms"):  # from an earlier adoption
        needed = {
            key: value for key, value in view.config.items() if key.startswith(("transforms", "predicates"))
        }
    return {
        "pipeline": choices.pipeline or pipeline_name(connector.name),
        "postgres": {
            "admin": Variable(admin_variable, "" if admin_variable == ADMIN_VARIABLE else None),
            "connector": _login(survey),
            "slot": view.get("slot.name"),
            "publication": view.get("publication.name").lower(),  # as pgoutput reads it
            "failover": survey.failover_slot,
        },
        "outbox": outbox_keys(
            survey.table_name,
            survey.untrusted_owner,
            _is_binary(survey),
            _columns(survey),
            choices,
            kept=survey.rows_kept,
        ),
        "record": _record(survey),
        "kafka": {**choices.access["kafka"], **_topics(survey)},
        "connect": {
            **choices.access.get("connect", {}),
            "connector": connector.name,
            "topic_prefix": view.get("topic.prefix"),
            "managed_by": choices.managed_by,
            "adopted": True,
            "config": needed,
        },
    }


def pipeline_name(name: str) -> str:
    """Convert any name to a valid pipeline name."""
    return re.sub(r"[^a-z0-9]+", "_", name.lower())[:56]


def outbox_keys(
    table: TableName,
    owner: str,
    binary: bool,
    columns: Mapping[str, str],
    choices: AdoptionChoices,
    *,
    kept: bool,
) -> Tree:
    """Build the `outbox` section for an existing table. Set `kept` if the delete trigger exists."""
    return {
        "table": str(table),
        **({"owner": owner} if owner else {}),
        "payload": Payload.BYTEA if binary else Payload.JSONB,
        "rows": RowPolicy.KEPT if kept else RowPolicy.DELETED,
        "columns": columns,
        "add_position": choices.add_position,
        "add_constraints": choices.add_constraints,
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
    """Try `names` in order, and return the first matching column, or "". Ignores case and separators."""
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
    if not has_property(survey.debezium, "extended.headers.enabled"):
        context = False
    elif survey.sample and "extended.headers.enabled" not in view.config:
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
    have been passed on as plain text. Set `structured` if Debezium's Event Router passes an object to the
    converter. Ambiguous bytes are then treated as JSON rather than PLAIN.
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


def _remaining_properties(
    survey: Survey, draft: Definition, needed: list[Correction], *, is_for_file: bool
) -> Tree:
    """Build the `connect.config` and `connect.preserve` sections of the new definition file.

    - `config` holds the properties that are wrong or missing in `draft`. It also holds the corrections
      in `needed`.
    - `preserve` lists the properties that `outboxctl apply` must not change: values that may be secrets,
      `${...}` references, and properties that the existing connector leaves unset.
    """
    rendered = profile.render_for_oldest(draft)
    stored = corrections.corrected(survey.connector.stored, needed)
    wanted = corrections.corrected(survey.connector.config, needed)
    preserve = {key: ABSENT for key in rendered if key not in stored}
    config = dict(draft.connect.config)
    for key, value in sorted(wanted.items()):
        if is_literal_secret(key, value) or (is_for_file and harmless_values.shown(key, value) != value):
            preserve[key] = SECRET
            continue
        if holds_reference(stored.get(key, "")) and stored[key] != value:
            preserve[key] = stored[key]
        if rendered.get(key) != value or any(key in one.properties for one in needed):
            config[key] = value
    return {"preserve": preserve, "config": config}
