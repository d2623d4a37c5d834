"""Preserve the special properties of a connector that was taken over with `outboxctl adopt`. No I/O.

Such a connector may leave a property unset, or set it to a `${provider:...}` reference or a plaintext secret.
`connect.keep` lists these properties. `effective` replaces them with the definition's values, so that
commands can compare configurations. `to_store` restores their original form before a configuration is written
back to Kafka Connect.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from outbox_connectors.definition import KeptProperty
from outbox_connectors.errors import Failed

ABSENT: Final = "absent"
SECRET: Final = "secret"


def effective(stored: Mapping[str, str], keep: Mapping[str, KeptProperty]) -> dict[str, str]:
    """Prepare a connector's stored configuration for comparison with the definition.

    `keep` lists the properties that Connect does not store as a plain value: they are references, secrets or
    unset. Each is replaced with the definition's value. For example, `${env:DB_HOST}` becomes `db.internal`.
    If the definition has no value for the property, it is left out.

    A property that someone has changed since `keep` was written is not replaced, so that the comparison shows
    the change. Changes to secrets are not detected.
    """
    config = dict(stored)
    for key, kept in keep.items():
        if kept.stored in (SECRET, stored.get(key, ABSENT)):
            config.pop(key, None)
            if kept.value is not None:
                config[key] = kept.value
    return config


def to_store(
    wanted: Mapping[str, str], keep: Mapping[str, KeptProperty], secrets: Mapping[str, str]
) -> dict[str, str]:
    """Prepare the configuration `wanted` for being written to Kafka Connect.

    `keep` lists the properties of an adopted connector that must stay as Connect had stored them. Each is
    changed back: it is removed, set to its `${provider:...}` reference, or set to its secret from `secrets`.
    The exception is a property that `wanted` changes on purpose, which keeps its new value.

    Raises Failed if a secret is missing from `secrets`. This happens if the connector has been deleted.
    """
    config = dict(wanted)
    for key, kept in keep.items():
        if wanted.get(key) != kept.value:
            continue
        if kept.stored == ABSENT:
            config.pop(key, None)
        elif kept.stored != SECRET:
            config[key] = kept.stored
        elif key in secrets:
            config[key] = secrets[key]
        else:
            raise Failed(
                f"connect.keep marks {key} as secret, but Kafka Connect has no value for it",
                remedy="replace the word `secret` with a reference that the worker resolves: ${env:VARIABLE}",
            )
    return config
