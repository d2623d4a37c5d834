"""Keep certain properties of a connector as they were when `outboxctl adopt` took it over. No I/O.

For example, the connector may have `database.hostname=${env:DB_HOST}`, while the definition says
`db.internal`. Commands must not report that as a difference, and an update must not overwrite the reference.
The same goes for plaintext secrets and for properties that the connector leaves unset.

The definition lists these properties in `connect.keep`. Call `effective` before comparing a configuration
with the definition, and `to_store` before writing one to Kafka Connect.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from outbox_connectors.connector import profile
from outbox_connectors.definition import Definition, KeptProperty
from outbox_connectors.errors import Failed

ABSENT: Final = "absent"
SECRET: Final = "secret"


def with_values(definition: Definition) -> Definition:
    """Fill in, for each kept property, the value that `apply` would write if it were not kept."""
    connect = definition.connect
    if not connect.keep:
        return definition
    rendered = profile.render_for_oldest(definition)
    keep = {key: replace(kept, value=rendered.get(key)) for key, kept in connect.keep.items()}
    return replace(definition, connect=replace(connect, keep=keep))


def effective(stored: Mapping[str, str], keep: Mapping[str, KeptProperty]) -> dict[str, str]:
    """Return a connector's configuration with its expected differences from the definition removed.

    `keep` also records the value that Connect should hold. If Connect holds another value, the result
    retains that value, so that a comparison reveals the change. Changes to secrets cannot be detected.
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
    """Return the configuration to send to Kafka Connect, with kept properties in their original form.

    If a property's value in `wanted` differs from the definition, the change is taken as deliberate.
    That property is not restored.

    `secrets` holds the secret values that Connect currently stores. Raises Failed if a required secret
    is missing, for example because the connector was deleted.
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
