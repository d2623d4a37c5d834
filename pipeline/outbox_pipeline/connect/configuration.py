"""Read connector configurations from files, and compare them with secrets masked."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from outbox_connectors.connector import strimzi
from outbox_connectors.shared.text import masking
from outbox_pipeline.errors import UsageError

_MAX_FILE_CHARACTERS = 1_000_000
_REFERENCE = re.compile(r"\$\{[^{}:]+:[^{}]+\}")


@dataclass(frozen=True, slots=True)
class Difference:
    """A property that differs between two configurations. A value of None means that it is not set."""

    field: str
    have: str | None
    want: str | None


def differences(have: Mapping[str, str], want: Mapping[str, str]) -> tuple[Difference, ...]:
    """Return the properties that differ between two configurations, in alphabetical order.

    Ignores `name`, which Connect adds to a stored configuration. If a secret differs, both values are masked
    as `***`.
    """
    fields = sorted({*have, *want} - {"name"})
    return tuple(
        Difference(field, _shown(field, have.get(field)), _shown(field, want.get(field)))
        for field in fields
        if have.get(field) != want.get(field)
    )


def explained(message: str, config: Mapping[str, str]) -> str:
    """Add a hint to a login error if an unresolved `${...}` reference may have caused it.

    If Connect cannot resolve a reference such as `${env:DB_PASSWORD}`, it sends that text itself as the
    password. This happens if the config provider is not set up, or if the variable or key does not exist
    (Kafka documentation, ConfigProvider).
    """
    password, user = config.get("database.password", ""), config.get("database.user", "")
    if _REFERENCE.search(user) and user in message:
        return (
            f"{message}: the worker does not resolve {user}, the value of database.user, and sends it "
            "literally (see config.providers of the worker, and the referenced secret)"
        )
    if "password authentication failed" not in message or not _REFERENCE.search(password):
        return message
    return (
        f"{message}: either the password is wrong, or the worker cannot resolve {password} and sends it "
        "literally (see config.providers of the worker, and the referenced variable or file)"
    )


def literal_secrets(config: Mapping[str, str]) -> tuple[str, ...]:
    """Return the names of the properties that hold a plain-text secret.

    Any client of Connect's REST API can read these values.
    """
    return tuple(field for field, value in sorted(config.items()) if masking.is_literal_secret(field, value))


def _shown(field: str, value: str | None) -> str | None:
    return None if value is None else masking.shown(field, value)


def read_file(path: Path, name: str | None) -> tuple[str, dict[str, str]]:
    """Read a connector configuration file and return (connector name, properties).

    The file can contain `{"name": ..., "config": {...}}`, the properties alone, or a KafkaConnector resource.
    `name` overrides the name in the file. All values are converted to strings, as in Connect. Raises
    UsageError if the file is invalid. For a JSON syntax error, the message includes the file and line.
    """
    document = _document(path, name)
    nested = document.get("config")
    config = nested if isinstance(nested, dict) else document
    given = name or document.get("name")
    if not isinstance(given, str) or not given:
        key = "metadata.name" if is_resource(path) else 'a top-level key "name"'
        raise UsageError("the connector has no name", where=str(path), remedy=f"add {key} to the file")
    texts = {str(key): _text(path, str(key), value) for key, value in config.items() if key != "name"}
    if not texts.get("connector.class"):
        raise UsageError("connector.class is missing", where=str(path))
    return given, texts


def is_resource(path: Path) -> bool:
    """Return whether the file extension indicates a Kubernetes resource (YAML) rather than Connect JSON."""
    return path.suffix.lower() in (".yaml", ".yml")


def _document(path: Path, name: str | None) -> dict[str, Any]:
    try:
        with path.open(encoding="utf-8") as file:
            text = file.read(_MAX_FILE_CHARACTERS + 1)
        if len(text) > _MAX_FILE_CHARACTERS:
            raise UsageError("is too large for the configuration of a connector", where=str(path))
        document = strimzi.read_connector(text, str(path), name) if is_resource(path) else json.loads(text)
    except OSError as error:
        raise UsageError(f"cannot be read: {error.strerror}", where=str(path)) from error
    except UnicodeDecodeError as error:
        raise UsageError("is not UTF-8 text", where=str(path)) from error
    except json.JSONDecodeError as error:
        raise UsageError(f"is not JSON: {error.msg}", where=f"{path}:{error.lineno}") from error
    except (ValueError, RecursionError) as error:
        raise UsageError("is nested too deeply, or has a number that is too long", where=str(path)) from error
    if not isinstance(document, dict):
        raise UsageError("is not a JSON object", where=str(path))
    return document


def _text(path: Path, key: str, value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str | int | float):
        return str(value)
    raise UsageError(f"{key} is neither text, number nor boolean", where=str(path))
