"""Check that `postgres.shards` is compatible with the rest of a definition. Performs no I/O."""

from __future__ import annotations

from typing import Final

from outbox_connectors.definition import Definition

_NAME_BYTES: Final = 63
# An override would give all connectors the same value.
_PER_SHARD: Final = (
    "name",
    "slot.name",
    "publication.name",
    "topic.prefix",
    "heartbeat.action.query",
    "predicates.isOutbox.pattern",
)


def obstacle(definition: Definition) -> tuple[str, str] | None:
    """Return a (problem, remedy) pair if `postgres.shards` cannot be used as set; otherwise None."""
    if definition.postgres.shards == 1:
        return None
    config, last = definition.connect.config, definition.shards[-1].postgres
    if not definition.ownership.our_connector:
        return "an adopted connector has only one slot", "keep one shard"
    if definition.record.context_headers:
        return "record.context_headers would differ between shards", "set it to false, or keep one shard"
    if config.get("snapshot.mode", "no_data") != "no_data":
        return "each shard would take a snapshot of all rows", "remove snapshot.mode from connect.config"
    for key in _PER_SHARD:
        if key in config:
            return f"each shard needs its own {key}", "remove it from connect.config"
    for key, name in (("slot", last.slot), ("publication", last.publication)):
        if len(name.encode()) > _NAME_BYTES:
            return f"the name {name} is longer than {_NAME_BYTES} bytes", f"choose a shorter postgres.{key}"
    return None
