"""Preserve certain properties of a connector as they were when `outboxctl adopt` took it over. No I/O.

For example, the connector may have `database.hostname=${env:DB_HOST}`, while the definition says
`db.internal`. Commands must not report that as a difference, and an update must not overwrite the reference.
The same goes for plaintext secrets and for properties that the connector leaves unset.

The definition lists these properties in `connect.preserve`. Call `effective` before comparing a configuration
with the definition, and `to_store` before writing one to Kafka Connect.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from outbox_connectors.connector import profile
from outbox_connectors.definition import Definition, PreservedProperty
from outbox_connectors.errors import Failed

ABSENT: Final = "absent"
SECRET: Final = "secret"


def with_values(definition: Definition) -> Definition:
    """Fill in, for each preserved property, the value that `apply` would write if it were not preserved."""
    connect = definition.connect
    if not connect.preserve:
        return definition

    rendered = profile.render_for_oldest(definition)
    preserve = {
        key: replace(preserved, value=rendered.get(key)) for key, preserved in connect.preserve.items()
    }
    return replace(definition, connect=replace(connect, preserve=preserve))


def effective(stored: Mapping[str, str], preserve: Mapping[str, PreservedProperty]) -> dict[str, str]:
    """Return the configuration that Connect has `stored`, ready to be compared with the definition.

    A preserved property that is unchanged since adoption gets the value that `apply` would write. It is
    removed if `apply` would not set it. A property that has changed keeps its stored value, so that a
    comparison reveals the change. Changes to secrets cannot be detected.
    """
    config = dict(stored)
    for key, preserved in preserve.items():
        is_as_adopted = preserved.stored in (SECRET, stored.get(key, ABSENT))
        if is_as_adopted:
            config.pop(key, None)
            if preserved.value is not None:
                config[key] = preserved.value
    return config


def to_store(
    wanted: Mapping[str, str], preserve: Mapping[str, PreservedProperty], secrets: Mapping[str, str]
) -> dict[str, str]:
    """Return the configuration to send to Kafka Connect, with preserved properties in their original form.

    If a property's value in `wanted` differs from the definition, the change is taken as deliberate.
    That property is not restored.

    `secrets` holds the secret values that Connect currently stores. Raises Failed if a required secret
    is missing, for example because the connector was deleted.
    """
    config = dict(wanted)
    for key, preserved in preserve.items():
        if wanted.get(key) != preserved.value:
            continue

        if preserved.stored == ABSENT:
            config.pop(key, None)
        elif preserved.stored != SECRET:
            config[key] = preserved.stored
        elif key in secrets:
            config[key] = secrets[key]
        else:
            raise Failed(
                f"connect.preserve marks {key} as secret, but Kafka Connect has no value for it",
                remedy="replace the word `secret` with a reference that the worker resolves: ${env:VARIABLE}",
            )
    return config
