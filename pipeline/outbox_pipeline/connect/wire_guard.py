"""Check that outboxctl and the connector would write an event to Kafka in the same record format.

The relay, replay, recover and switch commands write to Kafka themselves, in the format that the definition
specifies. If the connector used a different format, the same event could appear with two keys, in two
partitions and in two formats.
"""

from __future__ import annotations

from collections.abc import Mapping

from outbox_connectors.connector.profile import render_for_oldest
from outbox_connectors.connector.wire_form import deviations
from outbox_connectors.definition import Definition
from outbox_pipeline.connect.client import ConnectClient
from outbox_pipeline.errors import Refused
from outbox_pipeline.servers.row_format import ONLY_THE_CONNECTOR


def refuse_other_form(definition: Definition, client: ConnectClient | None) -> None:
    """Raise Refused if the connector's record format differs from the format that the definition specifies.

    Two connector configurations are checked:

    - The one generated from the definition, because overrides in `connect.config` can change the format.
    - The one registered in Kafka Connect. Pass None as `client` to skip this one.

    Raises Unreachable if Connect does not respond.
    """
    for shard in definition.shards:
        refuse(render_for_oldest(shard), shard, "connect.config")
        live = client.config(shard.connect.connector) if client is not None else None
        if live is not None:
            refuse(live, shard, f"connector {shard.connect.connector}")


def refuse(config: Mapping[str, str], definition: Definition, where: str) -> None:
    """Raise Refused if `config` produces a different record format than the definition specifies. Pure."""
    found = deviations(config, definition)
    if found:
        others = f" (also {', '.join(one.key for one in found[1:])})" if found[1:] else ""
        raise Refused(
            f"the connector's records cannot be reproduced: {found[0]}{others}",
            where=where,
            remedy=ONLY_THE_CONNECTOR,
        )
