"""Read connectors from files: Kafka Connect's JSON, Java properties, or Strimzi's KafkaConnector."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

import javaproperties

from outbox_connectors.connector import strimzi
from outbox_connectors.errors import UsageError
from outbox_connectors.shared.text import shell
from outbox_connectors.shared.text.formatting import OnProgress

STANDARD_INPUT: Final = Path("-")
_SUFFIXES: Final = (".json", ".properties", ".yaml", ".yml")
_USE_A_KNOWN_FORM: Final = (
    "save the properties as JSON, as a .properties file, or as Strimzi's KafkaConnector in YAML. For a "
    "running connector, use the output of Connect's GET /connectors/NAME"
)
_MAX_CHARACTERS: Final = 1_000_000
# Matches ${NAME}, ${NAME:-default}, and a value that is only $SOME_NAME. The worker resolves ${provider:key}.
_VARIABLE: Final = re.compile(r"\$\{([A-Za-z_]\w*+)(?:\}|:[-?])|^\$([A-Z][A-Z0-9]*+_[A-Z0-9_]++)$")
_COMMENT_OR_TRAILING_COMMA: Final = re.compile(r"//|/\*|#|,?\s*[}\]]")
# Other properties may have placeholders of their own, such as ${routedByValue} and ${topic}.
_WITHOUT_PLACEHOLDERS: Final = (
    "name",
    "database.",
    "slot.",
    "publication.",
    "topic.prefix",
    "table.include.",
)
_STATES: Final = ("RUNNING", "STOPPED", "PAUSED")
_STATE_KEYS: Final = ("initial_state", "spec.state", "spec.pause")
# Connect adds "tasks" and "type" to its answers.
_USED_KEYS: Final = ("name", "config", *_STATE_KEYS, "tasks", "type")


@dataclass(frozen=True, slots=True)
class ConnectorFile:
    """A connector as defined in a file. All values are strings, as in Connect, and `config` omits `name`."""

    source: str
    name: str
    config: dict[str, str] = field(repr=False)
    state: str = "RUNNING"  # in which it is created; or STOPPED or PAUSED
    keeps_state: bool = False  # whether an existing connector is stopped or paused too, as Strimzi does
    ignored_keys: tuple[str, ...] = ()


class _NoConnector(UsageError):
    """The file is well-formed, but does not describe a connector."""


def read_all(paths: Sequence[Path], name: str | None, warn: OnProgress) -> list[ConnectorFile | UsageError]:
    """Read connectors from files, folders and standard input. Errors in files are returned, not raised.

    Raises UsageError if a folder contains no connector, or if `name` is given and several connectors are
    found.
    """
    entries: list[ConnectorFile | UsageError] = []
    for path in dict.fromkeys(paths):
        entries += (
            _read_folder(path, name, warn) if os.path.isdir(path) else _read_or_return_error(path, name)
        )

    if name and len(entries) > 1:
        raise UsageError(f"NAME needs a single connector, but {len(entries)} were found", remedy="omit NAME")

    for entry in entries:
        if isinstance(entry, ConnectorFile) and entry.ignored_keys:
            keys = ", ".join(entry.ignored_keys)
            warn(f"{entry.source}: ignored {keys}. Only the keys in config are properties of the connector")
    return entries


def read_file(path: Path, name: str | None) -> tuple[str, dict[str, str]]:
    """Return a connector's name and properties. Raises UsageError if the file is invalid or ambiguous."""
    first, *others = _read(path, name)
    if others:
        raise UsageError("holds several connectors", where=first.source, remedy="specify one by name")
    return first.name, first.config


def is_resource(path: Path) -> bool:
    """Return whether the file's suffix indicates a Kubernetes resource."""
    return path.suffix.lower() in (".yaml", ".yml")


def _read_folder(folder: Path, name: str | None, warn: OnProgress) -> list[ConnectorFile | UsageError]:
    """Return the connectors in a folder's files. Errors in files are returned, not raised."""
    try:
        paths = sorted(path for path in folder.iterdir() if not path.name.startswith("."))
    except OSError as error:
        raise UsageError(f"cannot be read: {error.strerror}", where=str(folder)) from error

    entries: list[ConnectorFile | UsageError] = []
    skipped = []
    for path in paths:
        # Another suffix often marks a file that must not be deployed, as in orders.json.disabled.
        of_file = _read_or_return_error(path, name) if path.suffix.lower() in _SUFFIXES else []
        if of_file and not isinstance(of_file[0], _NoConnector):
            entries += of_file
        else:
            skipped.append(path.name)

    kinds = ", ".join(_SUFFIXES)
    if not entries:
        raise UsageError(
            f"has no connector file ({kinds})", where=str(folder), remedy="specify a file instead"
        )
    if skipped:
        warn(f"{folder}: skipped entries that are not connector files ({kinds}): {', '.join(skipped)}")
    return entries


def _read_or_return_error(path: Path, name: str | None) -> Sequence[ConnectorFile | UsageError]:
    try:
        connectors = _read(path, name)
        properties = []
        for connector in connectors:
            properties += [("name", connector.name), *connector.config.items()]
        _refuse_variables(path, properties)
    except UsageError as error:
        return [error]
    return connectors


def _refuse_variables(path: Path, properties: Iterable[tuple[str, str]]) -> None:
    """Raise UsageError if a file for `register` or `validate` contains an unexpanded shell variable.

    Connect's own placeholders, such as `${routedByValue}`, have the same syntax but are accepted.
    """
    variables, certain = set(), set()
    placeholders = {"routedByValue", "topic", "timestamp"}
    has_default = False
    for key, value in properties:
        placeholders.update(re.findall(r"\(\?<(\w+)>", value))  # named groups
        for match in _VARIABLE.finditer(value):
            variable = match[1] or match[2]
            variables.add(variable)
            has_default = has_default or ":" in match[0]
            if variable.isupper() or key.startswith(_WITHOUT_PLACEHOLDERS):
                certain.add(variable)

    if not certain - placeholders:
        return

    names = " ".join(f"${{{variable}}}" for variable in sorted(variables - placeholders))
    expand = shell.command("envsubst {}", names)
    if path != STANDARD_INPUT:
        expand = shell.command("envsubst {} < {}", names, path)
    remedy = (
        f"expand only these variables, so that ${{routedByValue}} is preserved, and pipe the result to "
        f"--file -: {expand}"
    )
    if has_default:
        remedy = f"remove the parts after the colons, which envsubst does not support; then {remedy}"
    raise UsageError(f"has unexpanded variables: {names}", where=_source(path), remedy=remedy)


def _read(path: Path, name: str | None) -> list[ConnectorFile]:
    """Read a file's connectors. `name` selects one of several, or renames the only one."""
    documents = _parse(_read_text(path), path)
    if name and len(documents) > 1:
        documents = [document for document in documents if document["name"] == name]
    if not documents:
        raise _NoConnector(f"holds no {strimzi.KIND} {name or 'resource'}", where=_source(path))
    return [_connector(document, _source(path), name) for document in documents]


def _source(path: Path) -> str:
    return "standard input" if path == STANDARD_INPUT else str(path)


def _read_text(path: Path) -> str:
    try:
        if path == STANDARD_INPUT:
            text = sys.stdin.read(_MAX_CHARACTERS + 1)
        else:
            with path.open(encoding="utf-8") as file:
                text = file.read(_MAX_CHARACTERS + 1)
    except OSError as error:
        raise UsageError(f"cannot be read: {error.strerror}", where=_source(path)) from error
    except UnicodeDecodeError as error:
        raise UsageError("is not UTF-8 text", where=_source(path)) from error

    if len(text) > _MAX_CHARACTERS:
        problem = (
            f"is too large for a connector's configuration, which may have {_MAX_CHARACTERS:,} characters"
        )
        raise UsageError(problem, where=_source(path))
    if not text.strip():
        raise UsageError("is empty", where=_source(path))
    return text.removeprefix("\N{BYTE ORDER MARK}")


def _parse(text: str, path: Path) -> list[dict[str, Any]]:
    """Parse a file, detecting its format mainly by content, because stdin has no file name suffix."""
    if text.lstrip().startswith("{"):
        return [_parse_json(text, path)]
    if is_resource(path) or re.search(r"^kind:", text, re.MULTILINE):
        return strimzi.read_connectors(text, _source(path))
    if path.suffix == ".properties" or re.search(r"^[ \t]*connector\.class\b", text, re.MULTILINE):
        try:
            return [javaproperties.loads(text)]
        except javaproperties.InvalidUEscapeError:
            raise UsageError("has an invalid \\u escape", where=_source(path)) from None
    return [_parse_json(text, path)]


def _parse_json(text: str, path: Path) -> dict[str, Any]:
    source = _source(path)
    try:
        document = json.loads(text, object_pairs_hook=partial(_without_repeated_property, source))
    except json.JSONDecodeError as error:
        if text[error.pos :].startswith("$"):  # a variable in the place of a number
            _refuse_variables(path, [("", text)])
        is_common = _COMMENT_OR_TRAILING_COMMA.match(text, error.pos)
        remedy = "JSON allows no comments, and no comma before a closing bracket" if is_common else ""
        if not text.lstrip().startswith("{"):
            remedy = _USE_A_KNOWN_FORM
        raise UsageError(
            f"is not JSON: {error.msg}", where=f"{source}:{error.lineno}", remedy=remedy
        ) from error
    except (ValueError, RecursionError) as error:
        raise UsageError("is nested too deeply, or has a number that is too long", where=source) from error

    if not isinstance(document, dict):
        raise UsageError("is not a JSON object", where=source, remedy=_USE_A_KNOWN_FORM)
    return strimzi.connector_of(document) if document.get("kind") == strimzi.KIND else document


def _without_repeated_property(source: str, pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    members: dict[str, Any] = {}
    for key, value in pairs:
        if "." in key and members.get(key, value) != value:  # other repeated keys often serve as comments
            raise UsageError(f"{key} has two different values", where=source, remedy="remove one of them")
        members[key] = value
    return members


def _state_of(document: Mapping[str, Any], source: str) -> str:
    for key in ("initial_state", "spec.state"):
        if (state := document.get(key)) is not None:
            if not isinstance(state, str) or state.upper() not in _STATES:
                raise UsageError(f"{key} is not running, stopped or paused", where=source)
            return state.upper()
    return "PAUSED" if document.get("spec.pause") in (True, "true", "True", "yes") else "RUNNING"


def _connector(document: Mapping[str, Any], source: str, name: str | None) -> ConnectorFile:
    nested = document.get("config")
    properties = nested if isinstance(nested, dict) else document
    if "debezium.source.connector.class" in properties:
        raise _NoConnector(
            "configures Debezium Server, not a connector of Kafka Connect",
            where=source,
            remedy="copy the debezium.source.* properties without that prefix, and debezium.transforms* "
            f"without debezium.; {_USE_A_KNOWN_FORM}",
        )
    if not properties.get("connector.class"):
        is_meant = "config" in document or "database.hostname" in document
        raise (UsageError if is_meant else _NoConnector)("connector.class is missing", where=source)

    chosen = name or document.get("name") or properties.get("name")
    if not isinstance(chosen, str) or not chosen.strip():
        remedy = "pass the argument NAME, or add a name to the file"
        raise UsageError("the connector has no name", where=source, remedy=remedy)

    config = {}
    for key, value in properties.items():
        if isinstance(value, dict | list):
            raise UsageError(f"{key} is not a string, number or boolean", where=source)
        if key != "name" and value is not None and (properties is nested or key not in _STATE_KEYS):
            config[str(key)] = str(value).lower() if isinstance(value, bool) else str(value)

    state = _state_of(document, source)
    keeps_state = state != "RUNNING" and "initial_state" not in document
    ignored = tuple(key for key in document if properties is nested and key not in _USED_KEYS)
    return ConnectorFile(source, chosen.strip(), config, state, keeps_state, ignored)
