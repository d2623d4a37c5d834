"""Keep certain properties of a connector as they were when `outboxctl adopt` took it over. No I/O.

For example, the connector may have `database.hostname=${env:DB_HOST}`, while the definition says
`db.internal`. Commands must not report that as a difference, and an update must not overwrite the reference.
The same goes for plaintext secrets and for properties that the connector leaves unset.

The definition lists these properties in `connect.keep`. Call `effective` before comparing a configuration
with the definition, and `to_store` before writing one to Kafka Connect.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from outbox_connectors.definition import KeptProperty
from outbox_connectors.errors import Failed

ABSENT: Final = "absent"
SECRET: Final = "secret"


def effective(stored: Mapping[str, str], keep: Mapping[str, KeptProperty]) -> dict[str, str]:
    """Prepare `stored`, a connector's configuration in Kafka Connect, for comparison with the definition.

    `keep` lists the properties that are expected to look different in Connect. For example, Connect may hold
    `${env:DB_HOST}` where the definition says `db.internal`. Each such property gets the definition's value,
    or is removed if the definition has none. It then does not show up as a difference.

    If Connect no longer holds what `keep` expects, someone has changed the property. It is then left as it
    is, so that the comparison shows the change. A changed secret cannot be detected.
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
    """Prepare the configuration `wanted` for Kafka Connect, preserving the properties in `connect.keep`.

    For example, an adopted connector may hold `${env:DB_HOST}` where the definition says `db.internal`. An
    update must not overwrite that reference. Each property in `keep` therefore gets its original form back: a
    reference, a secret, or no value at all. However, if `wanted` differs from the definition in such a
    property, the change is deliberate and `wanted` wins.

    `secrets` holds the secret values that Connect currently stores. Raises Failed if one is missing, as
    happens after the connector has been deleted.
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
