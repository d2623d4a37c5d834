"""Render a connector's configuration from a definition and `event_router.yaml`."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cache
from importlib import resources
from typing import Final

import yaml

from outbox_connectors.connector.config_view import View
from outbox_connectors.connector.harmless_values import shown, shown_name
from outbox_connectors.connector.record_format import (
    DEFAULT_ROUTE,
    ROUTER,
    debezium_heartbeat_topic,
    format_properties,
    headers_of,
    pattern,
    placement_of,
    router_alias,
)
from outbox_connectors.connector.versions import FIXES_COMMIT_OFFSETS, OLDEST_POSTGRES, PROVISIONING, Version
from outbox_connectors.definition import MIN_IN_SYNC, USUAL_REPLICAS, Definition, TableName, TopicSpec
from outbox_connectors.findings import Finding, NextStep, Severity
from outbox_connectors.shared.text.shell import outboxctl

# An adopted connector gets only these properties from the profile: its data source, and exactly-once.
_SOURCE: Final = (
    "connector.class",
    "exactly.once.support",
    "database.",
    "topic.prefix",
    "plugin.name",
    "slot.name",
    "publication.name",
    "table.include.list",
)

HEARTBEAT_TOPIC_RETENTION_MS: Final = 86_400_000
ALL_PREFIXES: Final = "(?s).*"  # matches every logical message prefix, even one with a line break


@dataclass(frozen=True, slots=True)
class Property:
    """One entry of `event_router.yaml`: a connector property, its value and the reason for that value."""

    key: str
    value: str
    why: str
    set_by: str = ""
    form: str = ""
    payload: str = ""
    needs: str = ""
    since: str = ""
    until: str = ""
    protects: bool = False
    routes: bool = False

    def applies(self, form: str, payload: str, debezium: Version) -> bool:
        """Return whether a connector with the given settings and Debezium version needs this property.

        `form` says how the replication slot is advanced while the outbox is idle. "watch" means that
        `outboxctl watch` sends heartbeats. "connector" means that Debezium uses its own heartbeats.
        `payload` is the type of the payload column.
        """
        if self.form not in ("", form) or self.payload not in ("", payload):
            return False
        if self.since and debezium < Version.parse(self.since):
            return False
        return not self.until or debezium < Version.parse(self.until)


@dataclass(frozen=True, slots=True)
class Reason:
    """A connector property with its value and the reason for that value, for display. Secrets are masked."""

    key: str
    value: str
    why: str
    protects: bool
    overridden: bool = False
    set_by: str = field(default="")


@cache
def properties() -> tuple[Property, ...]:
    """Load all connector properties from `event_router.yaml`, including the conditional ones."""
    text = resources.files(__package__).joinpath("event_router.yaml").read_text("utf-8")
    return tuple(
        Property(**entry) for entry in yaml.load(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))
    )


def render(definition: Definition, *, debezium: Version, postgres_major: int) -> dict[str, str]:
    """Build the complete Debezium connector configuration from the definition.

    Properties that the definition sets under `connect.config` take precedence over generated ones. An
    automatic number of replicas is left to the brokers, unless the definition comes from `on_brokers`.
    """
    parts = _parts(definition, debezium, postgres_major)
    chosen = {prop.key: value for prop, value in parts.chosen} | dict(parts.of_format)
    # An empty value from the record format removes the property, which leaves it at its default.
    chosen = {key: value for key, value in chosen.items() if value}
    return chosen | dict(parts.topic_creation) | dict(definition.connect.config)


def has_automatic_replicas(definition: Definition) -> bool:
    """Return whether the number of brokers matters for any topic."""
    kafka = definition.kafka
    return any(spec.replication_factor is None for spec in (kafka.defaults, *kafka.aggregates.values()))


def brokers_assumed_by(definition: Definition, live: Mapping[str, str]) -> int:
    """Return the `brokers` for which a live connector was rendered, or 0 if it does not show that."""
    kafka = definition.kafka
    specs = {"default": kafka.defaults} | {_alias(name): spec for name, spec in kafka.aggregates.items()}
    automatic = (alias for alias, spec in specs.items() if spec.replication_factor is None)
    values = (View(live).number(f"topic.creation.{alias}.replication.factor", 0) for alias in automatic)
    return next(filter(None, values), 0)


def on_brokers(definition: Definition, brokers: int) -> Definition:
    """Return the definition to render for a cluster of this size. Below 1, the size is unknown."""
    if brokers < 1:
        return definition

    kafka = definition.kafka
    defaults = kafka.defaults.on_brokers(brokers)
    aggregates = {name: spec.on_brokers(brokers) for name, spec in kafka.aggregates.items()}
    if MIN_IN_SYNC in defaults.config:  # a group inherits it in Connect, even if it has fewer replicas
        for name, spec in aggregates.items():
            in_sync = str(min(max(1, (spec.replication_factor or 1) - 1), USUAL_REPLICAS - 1))
            aggregates[name] = replace(spec, config={MIN_IN_SYNC: in_sync, **spec.config})
    return replace(definition, destination=replace(kafka, defaults=defaults, aggregates=aggregates))


def _alias(aggregate_type: str) -> str:
    return "aggregate_" + aggregate_type.replace(".", "_")


def _replicas(spec: TopicSpec) -> str:
    return str(spec.replication_factor or -1)  # -1 is the brokers' default


def render_for_oldest(definition: Definition) -> dict[str, str]:
    """Render the connector configuration for the oldest supported Debezium and PostgreSQL versions.

    Use this to look up version-independent settings, such as header names and the record format.
    """
    return render(definition, debezium=PROVISIONING.debezium, postgres_major=OLDEST_POSTGRES)


@dataclass(frozen=True, slots=True)
class _Parts:
    """The generated parts of a connector's configuration. Later parts override earlier ones."""

    chosen: Sequence[tuple[Property, str]]  # entries of event_router.yaml, each with its value filled in
    of_format: Mapping[str, str]  # derived from `outbox.columns`, `record` and `kafka.topic`
    topic_creation: Mapping[str, str]
    guarded: Sequence[tuple[Property, str]]  # the entries of `chosen` that cause a warning if overridden


def _parts(definition: Definition, debezium: Version, postgres_major: int) -> _Parts:
    """Collect the generated properties. An adopted connector gets only source and format properties."""
    ownership = definition.ownership
    table = definition.outbox.table
    if ownership.our_connector:
        chosen = _chosen(definition, debezium, postgres_major, (table, definition.heartbeat_table))
        of_format = {} if ownership.our_format else format_properties(definition)
        return _Parts(chosen, of_format, _topic_creation(definition), guarded=chosen)

    # connect.config holds the rest of an adopted connector's configuration, which `checks` examines. It also
    # adds the heartbeat table, together with the router's predicate.
    chosen = _chosen(definition, debezium, postgres_major, (table,))
    alias = router_alias(definition.connect.config)
    of_format = {"transforms": alias, f"transforms.{alias}.type": ROUTER} | format_properties(definition)
    if of_format[route := f"transforms.{alias}.route.topic.replacement"] == DEFAULT_ROUTE:
        del of_format[route]

    of_source = [(prop, value) for prop, value in chosen if prop.key.startswith(_SOURCE)]
    return _Parts(of_source, of_format, {}, guarded=())


def _chosen(
    definition: Definition, debezium: Version, postgres_major: int, captured: Sequence[TableName]
) -> list[tuple[Property, str]]:
    """Return the entries of `event_router.yaml` that apply, each with its value filled in.

    `captured` are the tables for `table.include.list`.
    """
    values = _placeholder_values(definition, postgres_major, captured)
    form = "connector" if definition.watch.heartbeat_interval is None else "watch"
    applying = (prop for prop in properties() if prop.applies(form, definition.outbox.payload, debezium))

    is_need_met = {
        "": True,
        "content_type": _has_content_type(definition),
        "header_columns": bool(definition.outbox.header_columns),
    }
    applying = (prop for prop in applying if is_need_met[prop.needs])

    # An empty value means that the definition does not have this optional setting.
    return [(prop, value) for prop in applying if (value := _filled(prop.value, values))]


def _has_content_type(definition: Definition) -> bool:
    """Return whether the connector gets the transformation that adds the content type header.

    The transformation is omitted for an adopted connector, a custom table or a custom record format. It is
    also omitted if `connect.config` overrides `transforms` or `predicates` with a list that lacks the
    transformation or its predicate.
    """
    overrides = definition.connect.config
    return (
        definition.ownership.all_ours
        and "contentType" in overrides.get("transforms", "contentType")
        and "isTombstone" in overrides.get("predicates", "isTombstone")
    )


def _filled(value: str, values: Mapping[str, str]) -> str:
    """Replace each `{name}` in `value` with `values[name]`."""
    return re.sub(r"\{(\w+)\}", lambda match: values[match[1]], value)


def _placeholder_values(
    definition: Definition, postgres_major: int, captured: Sequence[TableName]
) -> dict[str, str]:
    """Return the text for each `{name}` placeholder of `event_router.yaml`."""
    login = definition.postgres.connector
    table = definition.outbox.table
    heartbeat = definition.heartbeat_table
    return asdict(login.ssl) | {
        "host": login.host,
        "port": str(login.port),
        "database": login.database,
        "user": login.user,
        "password": login.password,
        "sslmode": login.sslmode,
        "topic_prefix": definition.connect.topic_prefix,
        "slot": definition.postgres.slot,
        "failover": _flag(definition.postgres.failover and postgres_major >= 17),
        "publication": definition.postgres.publication,
        "table_patterns": ",".join(pattern(str(name)) for name in captured),
        "topic_pattern": pattern(f"{definition.connect.topic_prefix}.{table}"),
        "heartbeat_table": f"{_quoted(heartbeat.schema)}.{_quoted(heartbeat.name)}",
        "shard": definition.heartbeat_shard,
        "partitions": str(definition.kafka.defaults.partitions),
        "replication_factor": _replicas(definition.kafka.defaults),
        "topic_replacement": definition.kafka.topic_of("${routedByValue}"),
        "placement": placement_of(headers_of(definition)),
        "transforms": "outbox,contentType" if _has_content_type(definition) else "outbox",
        "predicates": "isOutbox,isTombstone" if _has_content_type(definition) else "isOutbox",
        "exactly_once": "required" if definition.connect.exactly_once else "",
    }


def _flag(value: bool) -> str:
    return "true" if value else "false"


def _quoted(identifier: str) -> str:
    return '"' + identifier.replace('"', '""') + '"'


def _topic_creation(definition: Definition) -> dict[str, str]:
    """Return the `topic.creation.*` properties, with which Connect creates a missing topic.

    The heartbeat topics form one group, with one partition and a short retention. An aggregate type gets a
    separate group only if its settings differ from `kafka.defaults`.
    """
    defaults = definition.kafka.defaults
    config = {f"topic.creation.default.{key}": value for key, value in defaults.config.items()}

    heartbeats = [pattern(definition.heartbeat_topic)]
    if definition.watch.heartbeat_interval is None:
        heartbeats.append(pattern(debezium_heartbeat_topic(definition.connect.topic_prefix)))
    retention = {"retention.ms": str(HEARTBEAT_TOPIC_RETENTION_MS)}
    spec = TopicSpec("", 1, defaults.replication_factor, retention)
    groups = {"heartbeats": _group("heartbeats", ",".join(heartbeats), spec)}

    for name, topic in definition.kafka.aggregates.items():
        if topic != TopicSpec(topic.name, defaults.partitions, defaults.replication_factor, defaults.config):
            alias = _alias(name)
            groups[alias] = _group(alias, pattern(topic.name), topic)

    config["topic.creation.groups"] = ",".join(groups)
    for group in groups.values():
        config |= group
    return config


def _group(alias: str, include: str, spec: TopicSpec) -> dict[str, str]:
    """Return the properties of one group of `topic.creation`. `include` holds its topics' patterns."""
    settings = {
        "include": include,
        "partitions": str(spec.partitions),
        "replication.factor": _replicas(spec),
        **spec.config,
    }
    return {f"topic.creation.{alias}.{key}": value for key, value in settings.items()}


# -- explaining --------------------------------------------------------------------------------------


def reasons(definition: Definition, *, debezium: Version, postgres_major: int) -> tuple[Reason, ...]:
    """Explain every property that `render` returns, in the same order."""
    parts = _parts(definition, debezium, postgres_major)
    chosen = {prop.key: prop for prop, _ in parts.chosen}
    creation = parts.topic_creation
    overrides = definition.connect.config

    explained = []
    for key, value in render(definition, debezium=debezium, postgres_major=postgres_major).items():
        prop = chosen.get(key)
        overridden = key in overrides
        if overridden:
            why = "Set by connect.config."
        elif key in creation:
            why = (
                "Settings for topics that Connect creates on demand, taken from kafka.defaults and "
                "kafka.aggregates."
            )
        elif prop is None or key in parts.of_format:
            why = "Derived from the definition's outbox.columns, record and kafka.topic."
        else:
            why = prop.why

        protects = prop.protects if prop else key in creation
        set_by = prop.set_by if prop else ""
        explained.append(Reason(shown_name(key), shown(key, value), why, protects, overridden, set_by))
    return tuple(explained)


def protected_overrides(
    definition: Definition, *, debezium: Version, postgres_major: int
) -> tuple[Finding, ...]:
    """Return a warning for each `connect.config` override that is unsafe or contradicts the definition."""
    warnings = []
    overrides = definition.connect.config
    for prop, value in _parts(definition, debezium, postgres_major).guarded:
        if prop.key not in overrides or overrides[prop.key] == value:
            continue

        if prop.set_by:
            cause, why = f"connect.config sets {prop.key}, which is derived from {prop.set_by}", ""
            remedy = f"set {prop.set_by} instead: other settings are derived from it too"
        elif prop.protects:
            cause, why = f"connect.config sets {prop.key}={shown(prop.key, overrides[prop.key])}", prop.why
            remedy = f"remove it: outboxctl then sets {value}"
        else:
            continue
        warnings.append(
            Finding(
                cause,
                NextStep(remedy),
                explanation=(why,),
                code="protected_override",
                severity=Severity.WARNING,
                source="event_router.yaml",
            )
        )
    return tuple(warnings)


def known_losses(definition: Definition, *, debezium: Version) -> tuple[Finding, ...]:
    """Return a warning if the connector would use Debezium's built-in heartbeats.

    Known bugs in Debezium can lose events when these heartbeats are enabled. A default definition gets
    no warning: it sets `watch.heartbeat_interval`, so `outboxctl watch` sends the heartbeats.
    """
    sent_by_watch = definition.watch.heartbeat_interval is not None
    if sent_by_watch or render_for_oldest(definition).get("heartbeat.interval.ms", "0").strip() == "0":
        return ()

    remedy = (
        f"set watch.heartbeat_interval (10s) and run `{outboxctl('watch')}`: that setup is not known to lose "
        "events"
    )
    cause = f"Debezium {debezium} sends its own heartbeat"
    if debezium < FIXES_COMMIT_OFFSETS:
        effect = (
            "a restart can lose rows of a transaction that was open during the last commit that the "
            "connector stored"
        )
    else:
        effect = (
            "if a heartbeat falls between a transaction's BEGIN and its first row, a crash right afterwards "
            "can lose rows of another transaction"
        )
    return (
        Finding(
            cause,
            NextStep(remedy),
            reason=effect,
            code="heartbeat_loss",
            severity=Severity.WARNING,
            source="Debezium dbz#76",
        ),
    )
