"""Answer two questions about a live connector by examining its configuration. Performs no I/O.

1. Did `outboxctl apply` create the connector? Kafka Connect does not record this. The answer is
   inferred by comparing key properties, such as the slot name, with the values `apply` would set.
2. Is it safe to write logical messages (`pg_logical_emit_message`)? The pipeline uses them to
   advance an idle slot and to test delivery. A connector that is not configured for them may
   ignore them, fail, or stop delivering events.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from outbox_connectors import profile
from outbox_connectors.connector.config_view import View
from outbox_connectors.connector.java_patterns import matches
from outbox_connectors.definition import Definition
from outbox_connectors.record_format import DELEGATING_CONVERTERS, ROUTER
from outbox_connectors.text.masking import holds_reference, shown

INCLUDED: Final = "message.prefix.include.list"
EXCLUDED: Final = "message.prefix.exclude.list"
# These properties determine the connector's data source, the key of its offsets, and the captured messages.
IDENTIFYING: Final = (
    "connector.class",
    "database.dbname",
    "topic.prefix",
    "slot.name",
    "publication.name",
    "table.include.list",
    INCLUDED,
)
# Converters that fail the task at the first logical message, whose value is a Struct (measured on
# 3.7.0.Final).
_BYTES_ONLY: Final = (
    "org.apache.kafka.connect.converters.ByteArrayConverter",
    "io.debezium.converters.ByteBufferConverter",
)


def foreign_properties(definition: Definition, live: Mapping[str, str]) -> tuple[str, ...]:
    """Return the names of the identifying properties in which a live connector differs from the definition.

    The identifying properties are the connector class, database, topic prefix, slot, publication, tables and
    logical message prefixes. Any difference suggests that `apply` did not create the connector.
    """
    wanted = _rendered(definition)
    return tuple(key for key in IDENTIFYING if live.get(key, "") != wanted.get(key, ""))


def why_foreign(definition: Definition, live: Mapping[str, str]) -> str:
    """Return a one-line message with the evidence that `apply` did not create the live connector.

    Returns an empty string if the connector's identifying properties match the definition.
    """
    found = foreign_properties(definition, live)
    if not found:
        return ""
    key, wanted = found[0], _rendered(definition).get(found[0], "")
    value = shown(key, live[key]) if live.get(key) else "absent"
    more = f", and {len(found) - 1} more" if len(found) > 1 else ""
    return (
        f"connector {definition.connect.connector} was not created by outboxctl apply: its {key} is {value}, "
        f"but the definition expects {wanted or 'absent'}{more}"
    )


def why_no_message(
    definition: Definition, live: Mapping[str, str] | None, prefix: str, topic_exists: bool | None
) -> str:
    """Explain why a logical message with `prefix` must not be sent, or return "" if it may be sent.

    `live` is the connector's current configuration, or None if there is no connector. Some
    configurations make the connector ignore the message or fail on it.

    `topic_exists` says whether the topic for logical messages, `<topic.prefix>.message`, exists. None
    means unknown. The message is allowed only if the value is True. Without the topic, the connector
    waits forever and delivers no more events, although its state is still RUNNING (measured on
    Debezium 3.7.0.Final).
    """
    if live is None:
        return f"there is no connector {definition.connect.connector}"
    return next(_obstacles(definition, View(live, None, None, None), prefix, topic_exists), "")


def takes_canaries(definition: Definition) -> bool:
    """Return whether the connector captures canaries, the logical messages that test end-to-end delivery.

    Always True for a connector that `apply` created. A connector taken over with `outboxctl adopt` keeps its
    own settings, which may filter out canaries or fail on them.
    """
    return not definition.connect.adopted or not why_no_message(
        definition, _rendered(definition), definition.canary_prefix, topic_exists=True
    )


def captures(live: Mapping[str, str], prefix: str) -> bool:
    """Return whether the connector's include list accepts logical messages with `prefix`.

    Returns True if the list is not set or cannot be evaluated.
    """
    included = live.get(INCLUDED, "").strip()
    if not included or holds_reference(included):
        return True
    patterns = [entry.strip() for entry in included.split(",") if entry.strip()]
    return any(matches(f"(?i){entry}", prefix) is not False for entry in patterns)


def _obstacles(definition: Definition, view: View, prefix: str, topic_exists: bool | None) -> Iterator[str]:
    name, wanted = definition.connect.connector, _rendered(definition)
    for key in ("connector.class", "database.dbname", "slot.name", "topic.prefix"):
        value = view.config.get(key, "")
        if value != wanted[key]:
            yield f"{key} of connector {name} is {value or 'absent'}, but should be {wanted[key]}"
    yield from _prefixes(definition, view, prefix)
    # The router of Debezium 3.6 and later passes messages on unchanged; `adopt` has checked the version.
    unguarded = any(not view.get(f"transforms.{alias}.predicate") for alias in view.routers)
    if unguarded and not definition.connect.adopted:
        yield (
            f"{ROUTER.rpartition('.')[2]} of connector {name} has no predicate: a logical message can fail "
            "its task"
        )
    converter = view.get("value.converter")
    undelegated = not view.get("value.converter.delegate.converter.type")
    if converter in _BYTES_ONLY or (converter in DELEGATING_CONVERTERS and undelegated):
        yield (
            f"value.converter of connector {name} cannot write a logical message, so sending one would fail "
            "its task"
        )
    if topic_exists is None:
        yield f"cannot determine whether topic {definition.message_topic} exists"
    elif not topic_exists:
        yield f"topic {definition.message_topic} does not exist: connector {name} would wait for it forever"


def _prefixes(definition: Definition, view: View, prefix: str) -> Iterator[str]:
    """Yield the problems with the connector's logical message filter.

    The filter must accept `prefix` and must not let through the messages of other applications.
    """
    name, included = definition.connect.connector, view.config.get(INCLUDED, "").strip()
    if view.config.get(EXCLUDED, "").strip():
        yield (
            f"connector {name} captures all logical messages except those matching "
            f"{view.config[EXCLUDED].strip()}"
        )
    if holds_reference(included):
        yield f"cannot determine which messages connector {name} captures: {INCLUDED} is a reference"
    entries = {entry.strip() for entry in included.split(",") if entry.strip()}
    if not entries:
        yield f"connector {name} captures the messages of all applications: {INCLUDED} is absent"
    ours = {profile.pattern(own) for own in (definition.heartbeat_prefix, definition.canary_prefix)}
    if entries - ours and included != definition.connect.config.get(INCLUDED):
        yield (
            f"{INCLUDED} of connector {name} is {included}, which has entries besides this pipeline's own "
            "prefixes"
        )
    if profile.pattern(prefix) not in entries:
        yield f"connector {name} does not capture messages with the prefix {prefix}"


def _rendered(definition: Definition) -> dict[str, str]:
    """Render the configuration that `apply` would give the connector.

    Any server versions will do here, because the properties that this module compares do not depend on them.
    """
    return profile.render(definition, debezium=profile.OLDEST, postgres_major=18)
