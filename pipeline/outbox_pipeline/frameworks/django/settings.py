"""The OUTBOX setting of a Django project."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from django.conf import settings

from outbox_connectors.definition import Definition
from outbox_connectors.definition_file import loading
from outbox_connectors.errors import UsageError, nearest

_WHERE: Final = "settings.OUTBOX"
# key -> its types, and an example
_KEYS: Final[Mapping[str, tuple[tuple[type, ...], str]]] = {
    "DEFINITION": ((str, os.PathLike, type(None)), 'BASE_DIR / "outbox.yaml"'),
    "CONSUMERS": ((list, tuple), '["billing.consumers:app"]'),
    "INBOX": ((str, type(None)), '"inbox"'),
    "WEBHOOKS": ((bool,), "True"),
    "DATABASE": ((str,), '"default"'),
}


@dataclass(frozen=True, slots=True)
class OutboxSetting:
    """The keys of OUTBOX, in lower case, with their defaults."""

    definition: str | os.PathLike[str] | None = None  # None: the project writes no events
    consumers: Sequence[str] = ()  # each is module:attribute
    inbox: str | None = "inbox"  # None: the project consumes no events
    webhooks: bool = False
    database: str = "default"

    def load_definition(self) -> Definition | None:
        """Load the definition file, if one is configured. Raises DefinitionError if it is invalid."""
        return None if self.definition is None else loading.load(Path(self.definition), os.environ)


def read() -> OutboxSetting:
    """Return the project's setting. Raises UsageError if it is missing or invalid."""
    given = getattr(settings, "OUTBOX", None)
    if not isinstance(given, Mapping):
        remedy = 'set OUTBOX = {"DEFINITION": BASE_DIR / "outbox.yaml"}, or {} if the project only consumes'
        raise UsageError("is missing or not a dict", where=_WHERE, remedy=remedy)
    for key, value in given.items():
        if key not in _KEYS:
            raise UsageError(f"unknown key {key!r}", where=_WHERE, remedy=nearest(str(key).upper(), _KEYS))
        types, example = _KEYS[key]
        entries = value if isinstance(value, list | tuple) else ()
        if not isinstance(value, types) or not all(isinstance(entry, str) for entry in entries):
            raise UsageError(
                f"{key} cannot be {value!r}", where=_WHERE, remedy=f"use a value such as {example}"
            )
    found = OutboxSetting(**{key.lower(): value for key, value in given.items()})
    if found.database not in settings.DATABASES:
        remedy = nearest(found.database, settings.DATABASES)
        raise UsageError(f"DATABASES has no alias {found.database!r}", where=_WHERE, remedy=remedy)
    return found
