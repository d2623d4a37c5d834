"""Answer two questions about a live connector by examining its configuration. Performs no I/O.

1. Did `outboxctl apply` create the connector? Kafka Connect does not record this. The answer is
   inferred by comparing key properties, such as the slot name, with the values `apply` would set.
2. Is it safe to write to the heartbeat table? A connector that is not configured for its rows may ignore
   them, fail, or stop delivering events.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from outbox_connectors.connector.config_view import View, matches, passes_filters
from outbox_connectors.connector.harmless_values import shown
from outbox_connectors.connector.profile import render_for_oldest
from outbox_connectors.connector.record_format import (
    TOPIC_MATCHES,
    adds_content_type,
    debezium_heartbeat_topic,
    rejects_structs,
    renames_heartbeats,
)
from outbox_connectors.definition import Definition
from outbox_connectors.shared.text.shell import outboxctl

EXCLUDED: Final = "message.prefix.exclude.list"
# These properties determine the connector's data source, the key of its offsets, and the captured messages.
IDENTIFYING: Final = (
    "connector.class",
    "database.dbname",
    "topic.prefix",
    "slot.name",
    "publication.name",
    "table.include.list",
    EXCLUDED,
)


def foreign_properties(definition: Definition, live: Mapping[str, str]) -> tuple[str, ...]:
    """Return the identifying properties in which a live connector differs from the definition.

    Any difference suggests that `apply` did not create the connector.
    """
    wanted = render_for_oldest(definition)
    return tuple(key for key in IDENTIFYING if live.get(key, "") != wanted.get(key, ""))


def why_foreign(definition: Definition, live: Mapping[str, str]) -> str | None:
    """Return a one-line message with the evidence that `apply` did not create the live connector.

    Returns None if the connector's identifying properties match the definition.
    """
    differing = foreign_properties(definition, live)
    if not differing:
        return None

    key = differing[0]
    wanted = render_for_oldest(definition).get(key, "")
    value = shown(key, live[key]) if live.get(key) else "absent"
    more = f", and {len(differing) - 1} more" if len(differing) > 1 else ""
    return (
        f"connector {definition.connect.connector} was not created by {outboxctl('apply')}: its {key} is "
        f"{value}, but should be {wanted or 'absent'}{more}"
    )


def why_no_heartbeat(
    definition: Definition, live: Mapping[str, str] | None, topic_exists: bool | None
) -> str | None:
    """Explain why writing to the heartbeat table is unsafe, or return None if it is safe.

    `live` is the connector's current configuration, or None if there is no connector. Some
    configurations make the connector ignore the row or fail on it.

    `topic_exists` indicates whether `definition.heartbeat_topic` exists, and is None if that is unknown.
    Writing is safe only if it is True. Without the topic, the connector waits forever and delivers no more
    events, although its state is still RUNNING (measured on Debezium 3.7.0.Final).
    """
    name = definition.connect.connector
    topic = definition.heartbeat_topic
    if live is None:
        return f"there is no connector {name}"
    if reason := next(_reasons_against(definition, View(live)), None):
        return reason

    if topic_exists is None:
        return f"cannot determine whether topic {topic} exists"
    if not topic_exists:
        return f"topic {topic} does not exist: connector {name} would wait for it forever"
    return None


def heartbeat_topics(definition: Definition) -> list[str]:
    """List the topics that `apply` creates for the heartbeat table and for Debezium's own heartbeats.

    An adopted connector keeps its own settings, so the list is empty if that connector might ignore the rows
    of the heartbeat table or fail on them. It is also empty if the heartbeat query may write to that table.
    """
    topics = []
    if definition.ownership.our_connector:
        for shard in definition.shards:
            topics.append(shard.heartbeat_topic)
            if shard.watch.heartbeat_interval is None:  # with the default topic.heartbeat.prefix
                topics.append(debezium_heartbeat_topic(shard.connect.topic_prefix))
        return topics

    config = render_for_oldest(definition)
    query_writes_table = View(config).may_be_heartbeat_target(str(definition.heartbeat_table))
    if query_writes_table or why_no_heartbeat(definition, config, topic_exists=True):
        return []
    return [definition.heartbeat_topic]


def has_heartbeat_table(definition: Definition) -> bool:
    """Return whether the pipeline has a heartbeat table, which heartbeats and canaries require.

    Always True for a connector that `apply` created.
    """
    return bool(heartbeat_topics(definition))


def _reasons_against(definition: Definition, view: View) -> Iterator[str]:
    """Yield each reason why the connector might ignore a row of the heartbeat table, or fail on it."""
    name = definition.connect.connector
    wanted = render_for_oldest(definition)
    table = definition.heartbeat_table

    for key in ("connector.class", "database.dbname", "slot.name", "topic.prefix"):
        value = view.config.get(key, "")
        if value != wanted[key]:
            yield f"{key} of connector {name} is {value or 'absent'}, but should be {wanted[key]}"

    if unknown := [key for key in view.references if key.startswith(("table.", "schema."))]:
        yield f"cannot determine which tables connector {name} captures: {unknown[0]} is a reference"
    if not passes_filters(view.config, str(table)):
        yield f"connector {name} does not capture table {table}"

    for key in ("topic.naming.strategy", "topic.delimiter", "column.include.list"):
        if view.config.get(key):
            yield f"{key} of connector {name} is set, which may change the topic or the record of a heartbeat"

    aliases = view.names("transforms")
    others = [alias for alias in aliases if not renames_heartbeats(view.config, alias, definition)]
    if definition.heartbeat_topic != definition.heartbeat_table_topic and list(aliases[:-1]) != others:
        yield f"connector {name} does not send the heartbeats to {definition.heartbeat_topic} yet"

    for alias in others:
        is_harmless = adds_content_type(view.config, alias)
        if not is_harmless and _may_transform(view, alias, definition.heartbeat_table_topic):
            yield f"transformation {alias} of connector {name} may fail on the rows of table {table}"

    for part in ("key", "value"):
        if rejects_structs(view.config, part):
            yield f"{part}.converter of connector {name} cannot write a heartbeat, which would fail its task"


def _may_transform(view: View, alias: str, topic: str) -> bool:
    """Return whether the transformation `alias` may receive the records of `topic`.

    The result is False only if its predicate is known to exclude them.
    """
    predicate = view.get(f"transforms.{alias}.predicate")
    pattern = view.get(f"predicates.{predicate}.pattern")
    if view.get(f"predicates.{predicate}.type") != TOPIC_MATCHES or not pattern:
        return True
    return matches(pattern, topic) is not view.true(f"transforms.{alias}.negate")
