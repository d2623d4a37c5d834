"""Refuse to publish without the connector if the connector writes records in another format.

Relay, replay, recover and switch publish the definition's records. If the connector is configured to write
other records, the same event could exist with two keys, in two partitions and in two formats.
"""

from __future__ import annotations

from collections.abc import Mapping

from outbox_connectors.connector.wire_form import deviations
from outbox_connectors.definition import Definition
from outbox_connectors.profile import render_for_oldest
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.errors import Refused
from outbox_pipeline.servers.row_format import ONLY_THE_CONNECTOR


def refuse_other_form(definition: Definition, client: ConnectClient | None) -> None:
    """Raise Refused if the connector's record format differs from the definition's.

    Checks both the rendered and the registered configuration. If `client` is None, no connector publishes, so
    only the rendered configuration is checked. The message names the property and its effect. Raises
    Unreachable.
    """
    for shard in definition.shards:
        refuse(render_for_oldest(shard), shard, "connect.config")
        live = client.config(shard.connect.connector) if client is not None else None
        if live is not None:
            refuse(live, shard, f"connector {shard.connect.connector}")


def refuse(config: Mapping[str, str], definition: Definition, where: str) -> None:
    """Raise Refused for a configuration that produces other records than the definition's. Pure."""
    found = deviations(config, definition)
    if found:
        others = f" (also {', '.join(one.key for one in found[1:])})" if found[1:] else ""
        raise Refused(
            f"the connector's records cannot be reproduced: {found[0]}{others}",
            where=where,
            remedy=ONLY_THE_CONNECTOR,
        )
