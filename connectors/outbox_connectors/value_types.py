"""Declare the keys of the definition file, and the types of their values.

An editor must never flag a valid file, so the schema accepts at least what the validator accepts. Editors
cannot expand variables such as `${NAME}`, so the schema also accepts strings that contain `${`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import MISSING, dataclass, field, replace
from datetime import timedelta
from enum import StrEnum
from typing import Any, Final
from urllib.parse import urlsplit

from outbox_connectors import record
from outbox_connectors.errors import nearest
from outbox_connectors.shared.text import quantities
from outbox_connectors.shared.text.masking import Secret, refers_to_provider

SSL_MODES: Final = ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
TOPIC_PLACEHOLDER: Final = "{aggregate_type}"


class BadValue(Exception):
    """Raised by `ValueType.parse` with a problem and a remedy. `{}` stands for the value as written."""


@dataclass(frozen=True, slots=True)
class ValueType:
    """The type of a value, or of each entry of a list.

    `types` and `schema` describe the type in JSON Schema. `check` returns a hint for invalid text, or None.
    `remedy` is the hint shown if `parse` raises ValueError. Only types with a remedy accept YAML numbers and
    booleans.
    """

    types: tuple[str, ...]
    schema: Mapping[str, object]
    check: Callable[[str], str | None] = lambda _: None
    remedy: str = ""
    parse: Callable[[str], Any] = str
    section: type | None = None  # the dataclass that a mapping is read into
    keys: Mapping[str, Key] = field(default_factory=dict)  # of a section
    named: bool = False  # a mapping from names that the user chooses to such sections


@dataclass(frozen=True, slots=True)
class Key:
    """One key of the definition file.

    `default` is YAML text, and can refer to another key: `<pipeline>_outbox`. If `default` is None, the key
    is required. `unless` names another key that makes this one optional when set.
    """

    name: str
    type: ValueType
    default: str | None
    meaning: str
    unless: str = ""


def key(
    kind: ValueType,
    default: str | None,
    meaning: str,
    *,
    name: str = "",
    unless: str = "",
    inside: tuple[str, str] | None = None,
    **options: Any,
) -> Any:
    """Declare a dataclass field as a key of the definition file.

    `name` defaults to the name of the field. `inside` is the name and meaning of a section that holds only
    this key. Use a ClassVar for a key that is not stored in the dataclass. `options` are passed to `field`.
    """
    declared = Key(name, kind, default, meaning, unless)
    if inside:
        declared = Key(inside[0], replace(section(), keys={name: declared}), "", inside[1])
    if default is None:
        return field(metadata={Key: declared}, **options)
    if "object" in kind.types:
        return field(default_factory=dict if kind.named else kind.section or dict, metadata={Key: declared})
    value: object
    if "array" in kind.types:
        value = ()
    elif "<" in default:  # a placeholder: the default is derived from other keys
        value = ""
    else:
        value = kind.parse(default.strip('"'))
    return field(default=value, metadata={Key: declared}, **options)


def none_if_absent(declared: Any) -> Any:
    """Make a key's value None if the file does not set it."""
    declared.default = None
    declared.default_factory = MISSING
    return declared


def keys_of(cls: type) -> dict[str, Key]:
    """Return the keys that a dataclass declares, by the names of their fields."""
    keys = {
        name: declared.metadata[Key]
        for name, declared in vars(cls)["__dataclass_fields__"].items()
        if declared.metadata
    }
    return {name: replace(declared, name=declared.name or name) for name, declared in keys.items()}


def section(*classes: type) -> ValueType:
    """Build the type of a section that has the keys of all `classes`. It is parsed into the first class."""
    keys = {declared.name: declared for cls in classes for declared in keys_of(cls).values()}
    return ValueType(("object",), {}, section=next(iter(classes), None), keys=keys)


def by_aggregate_type(cls: type, defaults: str) -> ValueType:
    """Return the value type of a setting that has one section for each aggregate type.

    A key that is omitted from such a section is inherited from the section `defaults`.
    """
    keys = {
        name: replace(declared, default=declared.default and f"<{defaults}.{name}>")
        for name, declared in keys_of(cls).items()
    }
    names = {"pattern": rf"^[a-zA-Z0-9._-]{{1,{record.MAX_AGGREGATE_TYPE}}}$"}
    return ValueType(("object",), {"propertyNames": names}, section=cls, keys=keys, named=True)


def _or_variable(pattern: str) -> str:
    return rf"^({pattern})$|\$\{{"


def _text(pattern: str, **rules: Any) -> ValueType:
    return ValueType(("string",), {"pattern": _or_variable(pattern)}, **rules)


def matching(pattern: str, usable: str) -> ValueType:
    """Build a string type that must match `pattern`. `usable` is the hint shown for an invalid value."""
    return _text(pattern, check=lambda text: None if re.fullmatch(pattern, text) else usable)


def _enum_or_variable(words: Iterable[str]) -> Mapping[str, object]:
    return {"anyOf": [{"enum": [str(word) for word in words]}, {"pattern": r"\$\{"}]}


def one_of(words: type[StrEnum]) -> ValueType:
    """Build the type of an enumeration."""
    return ValueType(("string",), _enum_or_variable(words), remedy=f"one of {', '.join(words)}", parse=words)


def whole_number(low: int, high: int) -> ValueType:
    """Build the type of an integer from `low` to `high`, which may also be written as text."""

    def parse(text: str) -> int:
        if not low <= int(text) <= high:
            raise BadValue("is out of range: {}", f"{low} to {high}")
        return int(text)

    schema = {"minimum": low, "maximum": high, "pattern": _or_variable("[0-9]+")}
    return ValueType(("integer", "string"), schema, remedy="use a whole number", parse=parse)


def _check_identifier(name: str) -> str | None:
    usable = 0 < len(name.encode()) <= 63 and "\0" not in name
    return None if usable else "use at most 63 bytes"


def _check_header_column(name: str) -> str | None:
    if record.is_header_column(name):
        return None
    if re.fullmatch(record.HEADER_COLUMN_PATTERN, name):
        return "PostgreSQL or outboxctl uses this name; choose another one"
    return "use at most 48 lower-case letters, digits and underscores, beginning with a letter"


def _check_publication(name: str) -> str | None:
    # Debezium passes it to pgoutput unquoted, inside a comma-separated list of names.
    if re.search("[A-Z]", name):
        return "use lower case, because Debezium cannot read a publication with capitals"
    usable = _check_identifier(name) is None and re.fullmatch(r"\w[\w-]*", name)
    return None if usable else "use at most 63 bytes of lower-case letters, digits, '_' and '-'"


def check_aggregate_type(name: str) -> str | None:
    """Return a hint for an invalid aggregate type, or None."""
    usable = re.fullmatch(record.AGGREGATE_TYPE_PATTERN, name) and name not in (".", "..")
    if usable and len(name) <= record.MAX_AGGREGATE_TYPE:
        return None
    return f"use at most {record.MAX_AGGREGATE_TYPE} letters, digits, '.', '_' and '-'"


def _check_topic_template(template: str) -> str | None:
    before, placeholder, after = template.partition(TOPIC_PLACEHOLDER)
    rest = before + after
    room = record.MAX_TOPIC - (record.MAX_AGGREGATE_TYPE if placeholder else 0)
    if rest and not re.fullmatch(r"[a-zA-Z0-9._-]+", rest):
        return "besides the placeholder, use only letters, digits, '.', '_' and '-'"
    return None if len(rest) <= room else f"use at most {room} characters besides the placeholder"


def _check_placement(entry: str) -> str | None:
    return None if re.fullmatch(r"[^:,]+(:[^:,]+)?", entry) else "use column or column:name"


def _check_ssl_mode(mode: str) -> str | None:
    return None if mode in SSL_MODES else nearest(mode, SSL_MODES)


def check_base_url(url: str) -> str | None:
    """Return a hint for an invalid base URL of a REST API, or None."""
    try:
        parts = urlsplit(url)
        port_ok = parts.port is None or parts.port > 0
    except ValueError:
        return "use a URL such as http://host:8083 or https://host/path"
    usable = parts.scheme in ("http", "https") and parts.hostname and port_ok
    usable = usable and not parts.query and not parts.fragment and not re.search(r"\s", url)
    return None if usable else "use a URL such as http://host:8083 or https://host/path"


def _connect_url(text: str) -> str:
    if "@" in text:
        raise BadValue("contains credentials", "move them to connect.auth")
    if remedy := check_base_url(text.rstrip("/")):
        raise BadValue("is not usable: {}", remedy)
    return text.rstrip("/")


def _reference(text: str) -> str:
    if text and not refers_to_provider(text):
        remedy = "let Connect resolve it: ${env:VARIABLE} or ${file:/path/on/the/worker.properties:key}"
        raise BadValue("would be readable through Connect's REST API", remedy)
    return text


def _flag(text: str) -> bool:
    if text.lower() not in (*_TRUE, *_FALSE):
        raise ValueError(text)
    return text.lower() in _TRUE


def _some_time(text: str) -> timedelta:
    if not (duration := quantities.duration(text)):
        raise BadValue("must be longer than 0", DURATION.remedy)
    return duration


def _heartbeat_interval(text: str) -> timedelta | None:
    if text.lower() in ("off", "no", "false"):
        return None
    if not timedelta(seconds=1) <= (interval := quantities.duration(text)) <= timedelta(hours=1):
        raise BadValue("is out of range", "1s to 1h, or off")
    return interval


def _free_from(text: str) -> str:
    if text != "unknown" and not text.startswith("/"):
        raise BadValue(
            "is not a path", "use an absolute path, or set watch.disk.size to the size of the whole disk"
        )
    return text


def disk_size(text: str) -> int:
    """Parse the size of a disk into bytes, or raise ValueError."""
    size = quantities.size(text)
    if not 0 < size < 2**63:
        raise ValueError(f"not a valid disk size: {text!r}")
    return size


_TRUE: Final = ("true", "yes", "on", "enabled")
_FALSE: Final = ("false", "no", "off", "disabled")
_PROPERTY: Final = {"type": ["string", "number", "boolean"]}
PROPERTIES: Final = ValueType(("object",), {"additionalProperties": _PROPERTY})
KAFKA_CLIENT: Final = ValueType(("object",), {**PROPERTIES.schema, "required": ["bootstrap.servers"]})

TEXT: Final = ValueType(("string",), {})
SECRET: Final = replace(TEXT, parse=Secret)
SOME_TEXT: Final = ValueType(("string",), {"minLength": 1})
TEXTS: Final = ValueType(("array",), {"items": {"type": "string", "minLength": 1}})
_IDENTIFIER_SCHEMA: Final = {"minLength": 1, "maxLength": 63}
IDENTIFIER: Final = ValueType(("string",), {**_IDENTIFIER_SCHEMA}, _check_identifier)
IDENTIFIERS: Final = ValueType(
    ("array",), {"items": {"type": "string", **_IDENTIFIER_SCHEMA}}, _check_identifier
)
HEADER_COLUMNS: Final = ValueType(
    ("array",), {"items": {"type": "string", **_IDENTIFIER_SCHEMA}}, _check_header_column
)
PUBLICATION: Final = ValueType(("string",), {**_IDENTIFIER_SCHEMA}, _check_publication)

# The slot's name has `_outbox` appended, and PostgreSQL limits it to 63 of these characters.
PIPELINE: Final = matching(r"[a-z0-9_]{1,56}", "use at most 56 lower-case letters, digits and underscores")
SLOT: Final = matching(r"[a-z0-9_]{1,63}", "use at most 63 lower-case letters, digits and underscores")
# Debezium replaces other characters when it derives a topic from the name, and lists are split at
# commas. Only names that neither step changes are accepted.
TABLE: Final = matching(
    r"([A-Za-z_][A-Za-z0-9_-]{0,62}\.)?[A-Za-z_][A-Za-z0-9_-]{0,62}",
    "specify schema.table, using only letters, digits, '_' and '-'",
)
CONNECT_NAME: Final = matching(r"[A-Za-z0-9._-]{1,200}", "use at most 200 letters, digits, '.', '_' and '-'")
TOPIC_TEMPLATE: Final = _text(
    r"[a-zA-Z0-9._-]*(\{aggregate_type\})?[a-zA-Z0-9._-]*", check=_check_topic_template
)
SSL_MODE: Final = ValueType(("string",), _enum_or_variable(SSL_MODES), _check_ssl_mode)
URL: Final = _text(r"https?://[^@\s]+", parse=_connect_url)
AMQP_URL_PATTERN: Final = r"amqps?://[^\s/?#]+(/[^\s/?#@]{0,255})?"
EXCHANGE: Final = matching(
    r"[A-Za-z0-9._:-]{1,255}", "use at most 255 letters, digits, '.', '_', ':' and '-'"
)
ROUTING_KEY: Final = matching(
    r"([A-Za-z0-9._:/-]|\{(aggregate_type|aggregate_id|event_type)\}){0,200}",
    "use letters, digits, . _ : / - and {aggregate_type}, {aggregate_id}, {event_type}",
)
# A reference that Connect resolves, or one to a variable that may hold such a reference.
REFERENCE: Final = ValueType(
    ("string",),
    {
        "pattern": r"^$|^\$\{[A-Za-z0-9_.-]+:(?!-)[^}]*\}$|\$\{[A-Za-z_][A-Za-z0-9_]*(:-[^}]*)?\}",
    },
    parse=_reference,
)
TEXT_REFERENCE: Final = replace(TEXT, parse=_reference)

FLAG: Final = ValueType(
    ("boolean", "string"),
    {"pattern": _or_variable("true|false|yes|no|on|off|enabled|disabled")},
    remedy="use true or false",
    parse=_flag,
)
PLACEMENTS: Final = ValueType(("array",), TEXTS.schema, _check_placement)
_DURATION_WORDS: Final = (
    r"(\s*(\d+(\.\d+)?\s*(ms|[sS]|[sS]ecs?|[sS]econds?|m|[mM]ins?|[mM]inutes?|[hH]|[hH]ours?"
    r"|[dD]|[dD]ays?|[wW]|[wW]eeks?)\s*)+)"
)
DURATION: Final = _text(
    _DURATION_WORDS, remedy="use a duration such as 30s, 4h, 7 days or 1h 30m", parse=quantities.duration
)
_COUNTED_REPLICAS: Final = whole_number(1, 100)
REPLICAS: Final = replace(
    _COUNTED_REPLICAS,
    schema={**_COUNTED_REPLICAS.schema, "pattern": _or_variable("auto|[0-9]+")},
    remedy="use a whole number, or auto",
    parse=lambda text: None if text == "auto" else _COUNTED_REPLICAS.parse(text),
)
SOME_TIME: Final = replace(DURATION, parse=_some_time)
HEARTBEAT_INTERVAL: Final = ValueType(
    ("string", "boolean"),
    {
        "not": {"const": True},
        "pattern": _or_variable(f"off|no|false|Off|OFF|{_DURATION_WORDS}"),
    },
    remedy=f"{DURATION.remedy}, or off",
    parse=_heartbeat_interval,
)
DISK_PATH: Final = _text(r"unknown|/.*", remedy="use an absolute path, or the word unknown", parse=_free_from)
DISK_SIZE: Final = _text(
    r"unknown|\s*\d+(\.\d+)?\s*([kKmMgGtT]([iI])?)?[bB]\s*",
    remedy="use a size like 200GB, or the word unknown",
    parse=lambda text: None if text == "unknown" else disk_size(text),
)
