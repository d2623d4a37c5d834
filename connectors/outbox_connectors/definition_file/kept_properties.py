"""Convert between an adopted connector's stored and effective configuration. Performs no I/O.

An adopted connector may rely on a Debezium or worker default, use a `${provider:...}` reference, or store a
literal secret. `connect.keep` lists these properties. Commands work with the effective values, and restore
the original form when they write the configuration back to Connect.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from outbox_connectors.definition import KeptProperty
from outbox_connectors.errors import Failed

ABSENT: Final = "absent"
SECRET: Final = "secret"


def effective(stored: Mapping[str, str], keep: Mapping[str, KeptProperty]) -> dict[str, str]:
    """Convert the configuration that Connect stores to one that can be compared with the definition.

    `keep` lists the properties that Connect stores as a reference, as a secret, or not at all. Each gets its
    value from the definition, or is omitted if it has none there. For example, `${env:DB_HOST}` becomes
    `db.internal`. If someone has since changed a reference or set an absent property, the stored value stays,
    so that the comparison shows the change.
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
    """Convert a rendered configuration to the form that Connect has to store.

    Each property in `keep` gets its original form back: unset, a `${provider:...}` reference, or the literal
    secret from `secrets`. A property to which `wanted` gives a new value keeps that value. Raises Failed if a
    secret is missing from `secrets`, which happens after the connector has been deleted.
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
                remedy="replace the word secret by a reference that the worker resolves: ${env:VARIABLE}",
            )
    return config
