"""Resolve `${env:...}` and `${file:...}` secret references (Kafka's config provider syntax) locally."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from outbox_connectors.errors import DefinitionError
from outbox_connectors.shared.text.masking import Secret

FORMS: Final = "${env:VARIABLE}, ${file:/path} or ${file:/path.properties:key}"
REFERENCE: Final = re.compile(r"\$\{(?:env:(?P<name>\w+)|file:(?P<path>[^:}\0]+)(?::(?P<key>[^}]+))?)\}")
_MAX_FILE_CHARACTERS: Final = 65_536


def resolve(written: Secret, environ: Mapping[str, str]) -> Secret:
    """Resolve an `${env:...}` or `${file:...}` reference to its secret. Return other values unchanged.

    Files are read on every call, so a secret can be rotated without a restart. Raises DefinitionError if the
    secret is missing, empty or unreadable.
    """
    reference = REFERENCE.fullmatch(written.value)
    if reference is None:
        return written

    value = (
        environ.get(reference["name"])
        if reference["name"]
        else _read_secret_file(reference["path"], reference["key"])
    )
    if not value:
        raise DefinitionError("is empty or not set", where=written.value, remedy="put the secret there")
    return Secret(value)


def _read_secret_file(path: str, key: str | None) -> str | None:
    """Read a whole file, or the value of `key` in a `key=value` file. Returns None if the key is missing."""
    try:
        with open(path, encoding="utf-8-sig") as file:
            text = file.read(_MAX_FILE_CHARACTERS)
    except UnicodeDecodeError:
        raise DefinitionError("is not UTF-8 text", where=path, remedy="save it as UTF-8") from None
    except OSError as error:
        problem = f"cannot be read: {error.strerror}"
        raise DefinitionError(problem, where=path, remedy="check the path in the file reference") from None

    if key is None:
        return text.rstrip("\r\n")
    pairs = (line.partition("=") for line in text.splitlines())
    return {name.strip(): value.lstrip() for name, _, value in pairs}.get(key)
