"""Determine from a connector's configuration which table changes are published, and to which topic."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from outbox_connectors.connector.config_view import View, matches, understands_filters
from outbox_connectors.connector.record_format import (
    DEFAULT_HEARTBEAT_PREFIX,
    REGEX_ROUTER,
    ROUTER,
    debezium_heartbeat_topic,
    rejects_structs,
)
from outbox_connectors.connector.topic_routes import replaced

INSERT, UPDATE, DELETE = "c", "u", "d"  # as in skipped.operations

_DEFAULT_NAMING: Final = "io.debezium.schema.SchemaTopicNamingStrategy"
_NOT_IN_A_TOPIC: Final = re.compile(r"[^a-zA-Z0-9._-]")  # Debezium writes an underscore instead
OF_KAFKA: Final = "org.apache.kafka.connect.transforms."
_OF_DEBEZIUM: Final = "io.debezium.transforms."
UNWRAP: Final = f"{_OF_DEBEZIUM}ExtractNewRecordState"  # may drop deletes, by options that vary by version
# The routers, each with its options for the pattern and the replacement.
TOPIC_ROUTERS: Final = {
    REGEX_ROUTER: ("regex", "replacement"),
    f"{_OF_DEBEZIUM}ByLogicalTableRouter": ("topic.regex", "topic.replacement"),
    f"{_OF_DEBEZIUM}ToLogicalTopicRouter": ("topic.regex", "topic.replacement"),
}
# Transformations that neither drop a record nor change its topic.
_RESHAPING: Final = frozenset(
    {
        UNWRAP,
        f"{_OF_DEBEZIUM}ExtractChangedRecordState",
        f"{_OF_DEBEZIUM}HeaderToValue",
        f"{_OF_DEBEZIUM}TimezoneConverter",
        f"{_OF_DEBEZIUM}partitions.PartitionRouting",
        f"{OF_KAFKA}Cast",
        f"{OF_KAFKA}DropHeaders",
        f"{OF_KAFKA}ExtractField",
        f"{OF_KAFKA}Flatten",
        f"{OF_KAFKA}HeaderFrom",
        f"{OF_KAFKA}HoistField",
        f"{OF_KAFKA}InsertField",
        f"{OF_KAFKA}InsertHeader",
        f"{OF_KAFKA}MaskField",
        f"{OF_KAFKA}ReplaceField",
        f"{OF_KAFKA}SetSchemaMetadata",
        f"{OF_KAFKA}TimestampConverter",
        f"{OF_KAFKA}ValueToKey",
    }
)
_TOPIC_MATCHES: Final = f"{OF_KAFKA}predicates.TopicNameMatches"
_HEARTBEAT_PREDICATE: Final = "debezium_heartbeat"
_DECIDING: Final = ("topic.", "transforms", "skip", "publication.", "signal.data.")


@dataclass(frozen=True, slots=True)
class TableTopics:
    """How a connector turns the changes of its tables into records."""

    prefix: str  # with the delimiter
    delimiter: str
    routes: tuple[tuple[str, str], ...]  # Java patterns and their replacements, in order
    operations: frozenset[str]  # those that always become a record
    tombstones: bool  # a delete is known to become two records
    unknown: str  # why records may be dropped or go elsewhere; empty if they cannot
    heartbeat_topic: str  # of Debezium's own heartbeats; empty if it sends none, or if the name is not known
    may_drop: bool  # even a change in `operations` may be dropped on purpose

    def topic_of(self, table: str) -> str | None:
        """Return the topic for `schema.table`, or None if a routing rule cannot be evaluated."""
        topic = _NOT_IN_A_TOPIC.sub("_", self.prefix + table.replace(".", self.delimiter, 1))
        for pattern, replacement in self.routes:
            routed = replaced(pattern, replacement, topic)
            if routed is None:
                return None
            topic = _NOT_IN_A_TOPIC.sub("_", routed)
        return topic


def table_topics(config: Mapping[str, str]) -> TableTopics:
    """Read a connector's topic naming, transformations and skipped operations from its configuration."""
    view = View(config)
    # The class of each transformation, without a suffix such as `$Value`.
    kinds = {alias: view.option(alias, "type").partition("$")[0] for alias in view.names("transforms")}

    operations = {INSERT, UPDATE, DELETE} - set(view.names("skipped.operations"))
    if view.true("skip.messages.without.change"):
        operations.discard(UPDATE)
    if UNWRAP in kinds.values():
        operations.discard(DELETE)
    if view.routers:
        operations &= {INSERT}

    delimiter = view.get("topic.delimiter") or "."
    routers = ((alias, TOPIC_ROUTERS[kind]) for alias, kind in kinds.items() if kind in TOPIC_ROUTERS)
    routes = tuple(
        (view.option(alias, pattern_option), view.option(alias, replacement_option))
        for alias, (pattern_option, replacement_option) in routers
    )

    unknown = _why_unknown(view, kinds)
    return TableTopics(
        prefix=(view.get("topic.prefix") or view.get("database.server.name")) + delimiter,
        delimiter=delimiter,
        routes=routes,
        operations=frozenset(operations),
        tombstones=not kinds and view.true("tombstones.on.delete", default=True),
        unknown=unknown,
        heartbeat_topic="" if unknown else _heartbeat_topic(view, routes),
        may_drop=_may_drop(view, kinds),
    )


def _may_drop(view: View, kinds: Mapping[str, str]) -> bool:
    """Return whether a filter, a reference or an unknown transformation might drop a change.

    `kinds` holds the class of each transformation, by alias.
    """
    if not understands_filters(view.config):
        return True
    if any(key.startswith(("transforms", "skip", "publication.")) for key in view.references):
        return True
    return not set(kinds.values()) <= {*_RESHAPING, *TOPIC_ROUTERS, ROUTER}


def _heartbeat_topic(view: View, routes: tuple[tuple[str, str], ...]) -> str:
    """Return the topic of Debezium's built-in heartbeats.

    Returns "" if heartbeats are disabled, if the topic's name is not known to have the form
    `<topic.heartbeat.prefix>.<topic.prefix>`, or if `routes` may rename the topic.
    """
    heartbeat_prefix = view.get("topic.heartbeat.prefix", DEFAULT_HEARTBEAT_PREFIX)
    topic_prefix = view.get("topic.prefix")
    if not heartbeat_prefix or not topic_prefix:
        return ""

    name = debezium_heartbeat_topic(topic_prefix, heartbeat_prefix)
    is_renamed = any(key.endswith("heartbeat.name") for key in view.config)
    is_usual = not is_renamed and view.get("topic.delimiter") in ("", ".")
    is_routed = any(replaced(pattern, replacement, name) != name for pattern, replacement in routes)
    return name if view.heartbeats and is_usual and not is_routed else ""


@dataclass(frozen=True, slots=True)
class AppliedTransform:
    """A transformation that the records of a table go through."""

    alias: str
    is_certain: bool  # False if it has a predicate that cannot be evaluated here
    topic: str | None  # the record's topic afterwards, if that is known


def transforms_of(view: View, table: str) -> list[AppliedTransform]:
    """List, in order, the transformations that the records of `schema.table` may go through."""
    topic = None
    is_hidden = any(key in view.references for key in ("topic.prefix", "topic.delimiter"))
    if not is_hidden and view.get("topic.naming.strategy") in ("", _DEFAULT_NAMING):
        parts = (view.get("topic.prefix") or view.get("database.server.name"), *table.split(".", 1))
        topic = _NOT_IN_A_TOPIC.sub("_", (view.get("topic.delimiter") or ".").join(parts))
    return transforms_of_topic(view, topic)


def transforms_of_topic(view: View, topic: str | None) -> list[AppliedTransform]:
    """List, in order, the transformations that Debezium's records for a topic may go through.

    A transformation may rename the topic. Transformations that are known to ignore the current topic are
    omitted. If the topic can no longer be determined, all remaining transformations are listed.
    """
    applied = []
    for alias in view.names("transforms"):
        kind, predicate = view.option(alias, "type"), view.option(alias, "predicate")
        has_reference = any(key.startswith((f"transforms.{alias}.", "predicates")) for key in view.references)
        if has_reference:
            topic = None
        if topic is not None and _ignores(view, alias, kind, (topic,)):
            continue

        is_by_topic = view.get(f"predicates.{predicate}.type") == _TOPIC_MATCHES
        is_certain = not predicate or (is_by_topic and topic is not None)
        if kind in TOPIC_ROUTERS and topic is not None and is_certain:
            pattern, replacement = TOPIC_ROUTERS[kind]
            topic = replaced(view.option(alias, pattern), view.option(alias, replacement), topic)
        elif kind.partition("$")[0] not in _RESHAPING or view.option(alias, "route.by.field"):
            topic = None
        applied.append(AppliedTransform(alias, is_certain, topic))
    return applied


def router_of(view: View, table: str) -> str | None:
    """Return the alias of the Event Router that is known to receive the unmodified rows of `schema.table`.

    Returns None if there is no such router, or if the configuration is inconclusive.
    """
    for step in transforms_of(view, table):
        if step.alias in view.routers and step.is_certain:
            return step.alias
        if view.option(step.alias, "type") not in (*TOPIC_ROUTERS, f"{OF_KAFKA}InsertHeader"):
            break  # it may drop the row, or change its columns
    return None


def heartbeat_bypass(config: Mapping[str, str], table: str = "") -> dict[str, str] | None:
    """Return the settings that exempt heartbeats and rows of the heartbeat `table` from transformations.

    A transformation that expects a data field fails the task at the first heartbeat. The result is empty if
    no transformation can fail in this way.

    Returns None if a converter cannot write a heartbeat, or if no bypass can be built. A bypass requires
    known topic names, and transformations that do not have a predicate yet.
    """
    view, topics = View(config), table_topics(config)
    if any(key.startswith(("transforms", "predicates")) for key in view.references):
        return None
    if rejects_structs(config, "key") or rejects_structs(config, "value"):
        return None

    kinds = {
        alias: view.option(alias, "type")
        for alias in view.names("transforms")
        if view.option(alias, "type") != UNWRAP or view.option(alias, "route.by.field")
    }
    if all(kind in TOPIC_ROUTERS for kind in kinds.values()):
        return {}

    is_renamed = any(key.endswith("heartbeat.name") for key in config)
    is_hidden = any(key.startswith("topic.") for key in view.references)
    if is_renamed or is_hidden or view.get("topic.naming.strategy") not in ("", _DEFAULT_NAMING):
        return None

    heartbeat_prefix = view.get("topic.heartbeat.prefix", DEFAULT_HEARTBEAT_PREFIX)
    topic_prefix = topics.prefix.removesuffix(topics.delimiter)
    of_table = [topics.prefix + table.replace(".", topics.delimiter, 1)] if table else []
    names = (debezium_heartbeat_topic(topic_prefix, heartbeat_prefix, topics.delimiter), *of_table)
    exposed = [alias for alias, kind in kinds.items() if not _ignores(view, alias, kind, names)]
    if any(view.option(alias, "predicate") for alias in exposed):
        return None
    if not exposed:
        return {}

    settings = {
        "predicates": ",".join(dict.fromkeys((*view.names("predicates"), _HEARTBEAT_PREDICATE))),
        f"predicates.{_HEARTBEAT_PREDICATE}.type": _TOPIC_MATCHES,
        f"predicates.{_HEARTBEAT_PREDICATE}.pattern": "|".join(names),
    }
    for alias in exposed:
        settings[f"transforms.{alias}.predicate"] = _HEARTBEAT_PREDICATE
        settings[f"transforms.{alias}.negate"] = "true"
    return settings


def _ignores(view: View, alias: str, kind: str, topics: tuple[str, ...]) -> bool:
    """Return whether a transformation is known to leave the records of these topics as they are."""
    if kind in TOPIC_ROUTERS:
        pattern_option, _ = TOPIC_ROUTERS[kind]
        if all(matches(view.option(alias, pattern_option), topic) is False for topic in topics):
            return True

    predicate = f"predicates.{view.option(alias, 'predicate')}"
    if view.get(f"{predicate}.type") != _TOPIC_MATCHES:
        return False
    negated = view.true(f"transforms.{alias}.negate")
    # A plain predicate leaves out the topics that do not match, and a negated one those that do. If the
    # pattern cannot be evaluated, `matches` returns None, and the topic does not count as left out.
    return all(matches(view.get(f"{predicate}.pattern"), topic) is negated for topic in topics)


def _why_unknown(view: View, kinds: Mapping[str, str]) -> str:
    """Return why the topics cannot be determined from the configuration, or "" if they can."""
    for key in view.references:
        if key.startswith(_DECIDING):
            return f"only Kafka Connect can resolve {key}"
    if not understands_filters(view.config):
        return "only Debezium can evaluate the include and exclude lists"
    if view.get("topic.naming.strategy") not in ("", _DEFAULT_NAMING):
        return "topic.naming.strategy chooses the topics"

    for alias, kind in kinds.items():
        always_routes = kind in TOPIC_ROUTERS and not view.option(alias, "predicate")
        only_reshapes = kind in _RESHAPING and not view.option(alias, "route.by.field")
        if not only_reshapes and not always_routes:
            return f"transformation {alias} may drop or reroute records"
    return ""
