"""The value types of a definition file, each with a validator and a JSON Schema for editors.

An editor must never flag a valid file, so the schema accepts at least what the validator accepts. Editors
cannot expand variables such as `${NAME}`, so the schema also accepts strings that contain `${`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

from outbox_connectors import record
from outbox_connectors.definition import Encoding, ManagedBy, Partitioning, Payload
from outbox_connectors.errors import nearest

SSL_MODES: Final = ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
TOPIC_PLACEHOLDER: Final = "{aggregate_type}"


@dataclass(frozen=True, slots=True)
class ValueType:
    """The type of a value in the definition file, with the rules for validating it.

    `types` and `schema` describe the value in JSON Schema, for editors. `check` validates a string: it
    returns "" if the string is valid, and otherwise a hint for the user. `remedy` is the hint shown if a
    value such as a duration cannot be parsed. `low` and `high` are the bounds of an integer.
    """

    types: tuple[str, ...]
    schema: Mapping[str, object]
    check: Callable[[str], str] = lambda _: ""
    remedy: str = ""
    low: int = 0
    high: int = 0


def _or_variable(pattern: str) -> str:
    return rf"^({pattern})$|\$\{{"


def _text(pattern: str, check: Callable[[str], str] = lambda _: "", remedy: str = "") -> ValueType:
    return ValueType(("string",), {"pattern": _or_variable(pattern)}, check, remedy)


def _matching(pattern: str, usable: str) -> ValueType:
    """Build a string type that must match `pattern`. `usable` is the hint shown for an invalid value."""
    return _text(pattern, lambda text: "" if re.fullmatch(pattern, text) else usable)


def _enum_or_variable(words: Iterable[str]) -> Mapping[str, object]:
    return {"anyOf": [{"enum": [str(word) for word in words]}, {"pattern": r"\$\{"}]}


def _one_of(words: Iterable[str]) -> ValueType:
    return ValueType(("string",), _enum_or_variable(words), remedy=f"one of {', '.join(words)}")


def whole_number(low: int, high: int) -> ValueType:
    """Build the type of an integer from `low` to `high`, which may also be written as text."""
    schema = {"minimum": low, "maximum": high, "pattern": _or_variable("[0-9]+")}
    return ValueType(("integer", "string"), schema, remedy="write a whole number", low=low, high=high)


def _is_identifier(name: str) -> str:
    usable = 0 < len(name.encode()) <= 63 and "\0" not in name
    return "" if usable else "use at most 63 bytes"


def _is_publication(name: str) -> str:
    # Debezium passes it to pgoutput inside a comma-separated list of names.
    usable = not _is_identifier(name) and re.fullmatch(r"\w[\w-]*", name)
    return "" if usable else "use at most 63 bytes of letters, digits, '_' and '-'"


def is_aggregate_type(name: str) -> str:
    """Check whether `name` is a valid aggregate type.

    Returns "" if it is valid. Otherwise returns a hint that describes the expected format.
    """
    usable = re.fullmatch(record.AGGREGATE_TYPE_PATTERN, name) and name not in (".", "..")
    if usable and len(name) <= record.MAX_AGGREGATE_TYPE:
        return ""
    return f"use at most {record.MAX_AGGREGATE_TYPE} letters, digits, '.', '_' and '-'"


def _is_topic_template(template: str) -> str:
    before, placeholder, after = template.partition(TOPIC_PLACEHOLDER)
    rest = before + after
    room = record.MAX_TOPIC - (record.MAX_AGGREGATE_TYPE if placeholder else 0)
    if rest and not re.fullmatch(r"[a-zA-Z0-9._-]+", rest):
        return "besides the placeholder use letters, digits, '.', '_' and '-'"
    return "" if len(rest) <= room else f"use at most {room} characters besides the placeholder"


def _is_placement(entry: str) -> str:
    return "" if re.fullmatch(r"[^:,]+(:[^:,]+)?", entry) else "write column or column:name"


def _is_ssl_mode(mode: str) -> str:
    return "" if mode in SSL_MODES else nearest(mode, SSL_MODES)


def is_base_url(url: str) -> str:
    """Validate a REST API base URL, returning "" if it is valid or a hint describing the expected format."""
    try:
        parts = urlsplit(url)
        port_ok = parts.port is None or parts.port > 0
    except ValueError:
        return "write http://host:8083 or https://host/path"
    usable = parts.scheme in ("http", "https") and parts.hostname and port_ok
    usable = usable and not parts.query and not parts.fragment and not re.search(r"\s", url)
    return "" if usable else "write http://host:8083 or https://host/path"


SECTION: Final = ValueType(("object",), {})
TOPICS: Final = ValueType(
    ("object",),
    {
        "propertyNames": {"pattern": rf"^[a-zA-Z0-9._-]{{1,{record.MAX_AGGREGATE_TYPE}}}$"},
    },
)
_PROPERTY: Final = {"type": ["string", "number", "boolean"]}
PROPERTIES: Final = ValueType(("object",), {"additionalProperties": _PROPERTY})
KAFKA_CLIENT: Final = ValueType(("object",), {**PROPERTIES.schema, "required": ["bootstrap.servers"]})

TEXT: Final = ValueType(("string",), {})
SOME_TEXT: Final = ValueType(("string",), {"minLength": 1})
TEXTS: Final = ValueType(("array",), {"items": {"type": "string", "minLength": 1}})
_IDENTIFIER_SCHEMA: Final = {"minLength": 1, "maxLength": 63}
IDENTIFIER: Final = ValueType(("string",), {**_IDENTIFIER_SCHEMA}, _is_identifier)
IDENTIFIERS: Final = ValueType(
    ("array",), {"items": {"type": "string", **_IDENTIFIER_SCHEMA}}, _is_identifier
)
PUBLICATION: Final = ValueType(("string",), {**_IDENTIFIER_SCHEMA}, _is_publication)

# The slot's name has `_outbox` appended, and PostgreSQL limits it to 63 of these characters.
PIPELINE: Final = _matching(r"[a-z0-9_]{1,56}", "use at most 56 lower-case letters, digits and underscores")
SLOT: Final = _matching(r"[a-z0-9_]{1,63}", "use at most 63 lower-case letters, digits and underscores")
# Debezium replaces other characters when it derives a topic from the name, and lists are split at
# commas; a name that survives both unchanged cannot be misread.
TABLE: Final = _matching(
    r"([A-Za-z_][A-Za-z0-9_-]{0,62}\.)?[A-Za-z_][A-Za-z0-9_-]{0,62}",
    "write schema.table, each of letters, digits, '_' and '-'",
)
CONNECT_NAME: Final = _matching(r"[A-Za-z0-9._-]{1,200}", "use at most 200 letters, digits, '.', '_' and '-'")
TOPIC_TEMPLATE: Final = _text(r"[a-zA-Z0-9._-]*(\{aggregate_type\})?[a-zA-Z0-9._-]*", _is_topic_template)
SSL_MODE: Final = ValueType(("string",), _enum_or_variable(SSL_MODES), _is_ssl_mode)
URL: Final = _text(r"https?://[^@\s]+")
DESTINATION: Final = _matching("kafka|rabbitmq", "write kafka or rabbitmq")
AMQP_URL_PATTERN: Final = r"amqps?://[^\s/?#]+(/[^\s/?#@]{0,255})?"
EXCHANGE: Final = _matching(
    r"[A-Za-z0-9._:-]{1,255}", "use at most 255 letters, digits, '.', '_', ':' and '-'"
)
EXCHANGE_TYPE: Final = _matching(
    "topic|direct|fanout|headers|x-[a-z-]{1,60}", "write topic, direct, fanout, headers or a plugin's x-type"
)
ROUTING_KEY: Final = _matching(
    r"([A-Za-z0-9._:/-]|\{(aggregate_type|aggregate_id|event_type)\}){0,200}",
    "use letters, digits, . _ : / - and {aggregate_type}, {aggregate_id}, {event_type}",
)
# A reference that Connect resolves, or one to a variable that may hold such a reference.
REFERENCE: Final = ValueType(
    ("string",),
    {
        "pattern": r"^$|^\$\{[A-Za-z0-9_.-]+:(?!-)[^}]*\}$|\$\{[A-Za-z_][A-Za-z0-9_]*(:-[^}]*)?\}",
    },
)

FLAG: Final = ValueType(
    ("boolean", "string"),
    {"pattern": _or_variable("true|false|yes|no|on|off|enabled|disabled")},
    remedy="write true or false",
)
PAYLOAD: Final = _one_of(Payload)
ENCODING: Final = _one_of(Encoding)
MANAGED_BY: Final = _one_of(ManagedBy)
PLACEMENTS: Final = ValueType(("array",), TEXTS.schema, _is_placement)
PARTITIONING: Final = _one_of(Partitioning)
_DURATION_WORDS: Final = (
    r"(\s*(\d+(\.\d+)?\s*(ms|[sS]|[sS]ecs?|[sS]econds?|[mM]|[mM]ins?|[mM]inutes?|[hH]|[hH]ours?"
    r"|[dD]|[dD]ays?|[wW]|[wW]eeks?)\s*)+)"
)
DURATION: Final = _text(_DURATION_WORDS, remedy="write it like 30s, 4h, 7 days or 1h 30m")
TICKER: Final = ValueType(
    ("string", "boolean"),
    {
        "not": {"const": True},
        "pattern": _or_variable(f"off|no|false|Off|OFF|{_DURATION_WORDS}"),
    },
    remedy=f"{DURATION.remedy}, or off",
)
DISK: Final = _text(
    r"unknown|/.*|\s*\d+(\.\d+)?\s*([kKmMgGtT]([iI])?)?[bB]\s*",
    remedy="write unknown, an absolute path, or a size like 200GB",
)
