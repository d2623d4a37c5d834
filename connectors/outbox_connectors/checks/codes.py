"""What the code of a check's finding implies, in one row for each code."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Flag, auto
from typing import Final, LiteralString

from outbox_connectors.findings import Finding, FindingKind, Severity


class Trait(Flag):
    """A property that the findings with some codes share."""

    NONE = 0
    ANY_CONNECTOR = auto()  # also holds for a connector of ordinary tables
    OWN_FORMAT = auto()  # harmless with a custom record format: it concerns ours, or a workable default
    STREAMING = auto()  # concerns only the slot, so not a connector that stops after its snapshot
    DROPS_ROWS = auto()  # a failing row is dropped, and would stop the connector after the correction
    HEARTBEAT = auto()  # the usual step is a heartbeat query, which a standby cannot run
    ROUTER_COLUMN = auto()  # a column makes the Event Router fail on the next row
    SKIPPED_TABLE = auto()  # the connector includes a table whose changes do not arrive
    PRIVILEGE = auto()  # the connector's role lacks a privilege that it needs to start
    INCOMPLETE = auto()  # even a warning means that a table or feature does not work, or changes are dropped


@dataclass(frozen=True, slots=True)
class CheckCode:
    """One row of `CODES`.

    `reads` has the prefixes of a whole group of properties on which the finding depends. If one of them is a
    `${provider:...}` reference, the finding is dropped. Single properties are in `Finding.assumes`.

    A finding normally advises this project's settings. With a custom table or record format, that could stop
    delivery or change what consumers receive. `custom_severity` and `custom_advice` then replace the usual
    ones. The advice may use the placeholders of `custom_format.adapted`, such as {advice} for the usual one.
    """

    kind: FindingKind | None = None
    traits: Trait = Trait.NONE
    reads: tuple[str, ...] = ()
    custom_severity: Severity | None = None
    custom_advice: LiteralString = ""


def row_of(code: str) -> CheckCode:
    """Return the row of a code. A code without a row implies nothing."""
    return CODES.get(code, CheckCode())


def has_trait(finding: Finding, trait: Trait) -> bool:
    """Return whether the code of a finding has a trait."""
    return trait in row_of(finding.code).traits


W: Final = Severity.WARNING
LOSES_EVENTS: Final = FindingKind.LOSES_EVENTS
STOPS: Final = FindingKind.STOPS
EXPOSES: Final = FindingKind.EXPOSES
SLOW: Final = FindingKind.SLOW
DIFFERS: Final = FindingKind.DIFFERS
_ROUTER: Final = ("transforms", "predicates", "value.converter")
_MESSAGES: Final = ("message.prefix", "heartbeat", "table.")

_READERS: Final = "keep this setting if consumers expect this format: changing it would alter the records"
_KEYS: Final = f"{_READERS}; a changed key can move an aggregate to another partition"
_OFFSETS: Final = (
    "compare the offset and the slot first ({{show_offsets}}): with {}, the connector "
    "starts only if the stored offset is not older than the slot's restart_lsn"
)
_PUBLICATION: Final = (
    "check that the publication exists and includes the table (psql: \\dRp+) before you set "
    "publication.autocreate.mode=disabled"
)
_NAME: Final = "leave it unchanged on an existing connector; for a new connector, {advice}"
_HEARTBEAT: Final = (
    "make sure that the heartbeat topic ({}) exists and that the value converter can write a Struct; then "
    "{{advice}}. Without the topic, the producer waits forever"
)
_FAILING: Final = (
    "check the worker's log for failing rows, then {advice}. From then on, such a row stops the connector"
)
_LARGE_EVENTS: Final = (
    "an event that exceeds the limit stops the connector, and smaller events are not affected. If the limit "
    "is not needed, {advice}. Otherwise, make sure that the application writes no larger event"
)

CODES: Final[Mapping[str, CheckCode]] = {
    # Checks of the configuration.
    "all_tables": CheckCode(STOPS),
    "bare_heartbeat": CheckCode(
        STOPS,
        Trait.HEARTBEAT,
        reads=_MESSAGES,
        custom_severity=W,
        custom_advice=_HEARTBEAT.format("<topic.prefix>.<schema>.<table>"),
    ),
    "binary_mode": CheckCode(STOPS, Trait.OWN_FORMAT, custom_severity=W, custom_advice=_READERS),
    "column_type": CheckCode(STOPS, Trait.ROUTER_COLUMN),
    "connector_class": CheckCode(STOPS, Trait.ANY_CONNECTOR),
    "contract_columns": CheckCode(
        STOPS, Trait.OWN_FORMAT, reads=_ROUTER, custom_severity=W, custom_advice=_READERS
    ),
    "contract_headers": CheckCode(
        STOPS, Trait.OWN_FORMAT, reads=_ROUTER, custom_severity=W, custom_advice=_READERS
    ),
    "conversion_failures": CheckCode(LOSES_EVENTS, Trait.DROPS_ROWS, custom_advice=_FAILING),
    "default_on_nullable": CheckCode(LOSES_EVENTS),
    "errors_tolerance": CheckCode(LOSES_EVENTS, Trait.ANY_CONNECTOR | Trait.INCOMPLETE | Trait.DROPS_ROWS),
    "event_failures": CheckCode(LOSES_EVENTS, Trait.ANY_CONNECTOR | Trait.INCOMPLETE | Trait.DROPS_ROWS),
    "excluded_heartbeats": CheckCode(
        STOPS, reads=_MESSAGES, custom_severity=W, custom_advice=_HEARTBEAT.format("<topic.prefix>.message")
    ),
    "expand_json": CheckCode(
        STOPS,
        custom_severity=W,
        custom_advice="find out whether payloads have null members or mixed arrays; if so, use "
        "table.expand.json.payload=false with StringConverter, which changes what consumers get",
    ),
    "extended_headers": CheckCode(DIFFERS, custom_severity=W, custom_advice=_READERS),
    "flush_lsn_source": CheckCode(STOPS, Trait.ANY_CONNECTOR | Trait.STREAMING),
    "foreign_messages": CheckCode(
        DIFFERS,
        reads=_MESSAGES,
        custom_advice="find out which message prefixes your consumers need, and list them in "
        "message.prefix.include.list",
    ),
    "guardrail": CheckCode(
        DIFFERS,
        custom_advice="count the tables that table.include.list matches: a guardrail.collections.max below "
        "that number stops the connector",
    ),
    "header_converter": CheckCode(STOPS, Trait.OWN_FORMAT, custom_severity=W, custom_advice=_READERS),
    "heartbeat_query": CheckCode(
        STOPS,
        Trait.HEARTBEAT,
        custom_advice="check that the connector captures the table that the query writes to; if so, no "
        "change is needed",
    ),
    "heartbeat_query_unused": CheckCode(
        STOPS,
        Trait.ANY_CONNECTOR | Trait.HEARTBEAT,
        custom_advice=_HEARTBEAT.format("__debezium-heartbeat.<topic.prefix>"),
    ),
    "heartbeat_rejected": CheckCode(STOPS),
    "heartbeat_too_often": CheckCode(LOSES_EVENTS),
    "key_converter": CheckCode(STOPS, Trait.OWN_FORMAT, custom_severity=W, custom_advice=_KEYS),
    "literal_secret": CheckCode(EXPOSES, Trait.ANY_CONNECTOR),
    "logged_payloads": CheckCode(EXPOSES, Trait.ANY_CONNECTOR),
    "lsn_flush_mode": CheckCode(
        STOPS,
        Trait.ANY_CONNECTOR | Trait.STREAMING,
        custom_advice=_OFFSETS.format("lsn.flush.mode=connector"),
    ),
    "lsn_flush_timeout": CheckCode(STOPS),
    "max_block": CheckCode(STOPS),
    "message_prefixes": CheckCode(STOPS, Trait.ANY_CONNECTOR),
    "missing_column": CheckCode(STOPS, Trait.ROUTER_COLUMN),
    "misspelt_option": CheckCode(STOPS, Trait.ANY_CONNECTOR),
    "misspelt_value": CheckCode(STOPS, Trait.ANY_CONNECTOR),
    "no_delegate": CheckCode(STOPS, reads=_ROUTER),
    "no_heartbeat": CheckCode(
        STOPS,
        Trait.HEARTBEAT,
        reads=_MESSAGES,
        custom_advice=_HEARTBEAT.format("<topic.prefix>.<schema>.<table>"),
    ),
    "no_predicate": CheckCode(STOPS, Trait.INCOMPLETE, reads=_ROUTER),
    "no_router": CheckCode(
        STOPS,
        reads=_ROUTER,
        custom_severity=W,
        custom_advice="unless consumers expect change events, or another transformation routes the rows, "
        "{advice}",
    ),
    "no_row_trigger": CheckCode(
        LOSES_EVENTS,
        custom_severity=W,
        custom_advice="if the table is ever written with COPY, make sure that you run Debezium 3.7.1 or "
        "later",
    ),
    "no_tls": CheckCode(
        EXPOSES,
        Trait.ANY_CONNECTOR,
        custom_advice="find out whether the server offers TLS (SHOW ssl) before setting "
        "database.sslmode=verify-full",
    ),
    "nullable_column": CheckCode(STOPS),
    "offset_mismatch_strategy": CheckCode(
        LOSES_EVENTS,
        Trait.ANY_CONNECTOR,
        custom_advice=_OFFSETS.format("offset.mismatch.strategy=no_validation"),
    ),
    "op_invalid_behavior": CheckCode(
        DIFFERS,
        reads=_ROUTER,
        custom_advice="find out whether the application updates rows of the table: with the value fatal, "
        "the first UPDATE stops the connector",
    ),
    "partition_root": CheckCode(LOSES_EVENTS, Trait.SKIPPED_TABLE),
    "placement": CheckCode(STOPS, Trait.OWN_FORMAT, custom_severity=W, custom_advice=_READERS),
    "plain_http_login": CheckCode(EXPOSES),
    "plugin_name": CheckCode(
        STOPS,
        custom_severity=W,
        custom_advice="keep the plug-in of an existing slot; for a new connector, {advice}",
    ),
    "poll_interval": CheckCode(SLOW),
    "predicate_pattern": CheckCode(LOSES_EVENTS, reads=_ROUTER),
    "producer_acks": CheckCode(LOSES_EVENTS, Trait.ANY_CONNECTOR),
    "producer_idempotence": CheckCode(LOSES_EVENTS, Trait.ANY_CONNECTOR),
    "publication_autocreate": CheckCode(STOPS, custom_severity=W, custom_advice=_PUBLICATION),
    "publication_name": CheckCode(DIFFERS, custom_advice=_NAME),
    "queue_bytes": CheckCode(STOPS, Trait.OWN_FORMAT),
    "queue_size": CheckCode(STOPS, Trait.ANY_CONNECTOR),
    "renamed_option": CheckCode(STOPS, Trait.ANY_CONNECTOR),
    "request_limit": CheckCode(STOPS, custom_severity=W, custom_advice=_LARGE_EVENTS),
    "route_regex": CheckCode(
        STOPS,
        reads=_ROUTER,
        custom_advice="find out which aggregate types go to which topic: a new expression can reroute them",
    ),
    "router_value": CheckCode(STOPS),
    "skipped_inserts": CheckCode(
        LOSES_EVENTS, custom_advice="unless the events come from logical messages, {advice}"
    ),
    "slot_drop_on_stop": CheckCode(LOSES_EVENTS, Trait.ANY_CONNECTOR | Trait.STREAMING),
    "slot_failover": CheckCode(STOPS, Trait.ANY_CONNECTOR),
    "slot_name": CheckCode(STOPS, custom_advice=_NAME),
    "slot_retry_delay": CheckCode(
        SLOW,
        custom_advice="find out how long a failover takes: slot.retry.delay.ms times slot.max.retries must "
        "be longer",
    ),
    "snapshot_mode": CheckCode(
        DIFFERS,
        custom_advice="find out whether an offset is stored ({show_offsets}): if so, "
        "snapshot.mode={no_snapshot} changes nothing; if not, it skips the table's existing rows",
    ),
    "snapshot_threads": CheckCode(LOSES_EVENTS),
    "status_interval": CheckCode(STOPS, Trait.ANY_CONNECTOR),
    "table_include_list": CheckCode(STOPS),
    "table_regex": CheckCode(DIFFERS),
    "tasks_max": CheckCode(DIFFERS),
    "timestamp_column": CheckCode(STOPS),
    "tombstone_rejected": CheckCode(STOPS),
    "tombstones_on_delete": CheckCode(
        DIFFERS, custom_advice="find out whether the connector captures a table whose topic is compacted"
    ),
    "topic_creation": CheckCode(
        STOPS,
        reads=("topic.creation.default.",),
        custom_severity=W,
        custom_advice="unless the brokers create topics (auto.create.topics.enable), {advice}",
    ),
    "topic_limit": CheckCode(STOPS, custom_severity=W, custom_advice=_LARGE_EVENTS),
    "topic_prefix": CheckCode(
        STOPS,
        Trait.ANY_CONNECTOR,
        custom_advice="for a new connector, {advice}. An existing connector must keep its prefix, or it "
        "loses its offset",
    ),
    "transaction_metadata": CheckCode(LOSES_EVENTS, custom_severity=W),
    "unchecked_option": CheckCode(
        STOPS, Trait.OWN_FORMAT, custom_advice="find out why this property is set before you change it"
    ),
    "undefined_predicate": CheckCode(STOPS),
    "unknown_router_key": CheckCode(STOPS),
    "unlimited_retries": CheckCode(
        STOPS,
        Trait.OWN_FORMAT,
        custom_advice="keep this setting if the slot is monitored ({status}); with a limit, a long outage "
        "fails the task",
    ),
    "unlisted_alias": CheckCode(
        STOPS,
        Trait.ANY_CONNECTOR,
        custom_severity=W,
        custom_advice="remove these properties if they are not needed; otherwise: {advice}",
    ),
    "untyped_alias": CheckCode(STOPS, Trait.ANY_CONNECTOR),
    "unwrap_before_router": CheckCode(STOPS),
    "value_converter": CheckCode(STOPS, Trait.OWN_FORMAT),
    # Checks of the database. Their findings choose their kind themselves.
    "missing_privilege": CheckCode(traits=Trait.INCOMPLETE),
    "no_replication": CheckCode(traits=Trait.PRIVILEGE),
    "no_such_table": CheckCode(traits=Trait.SKIPPED_TABLE | Trait.INCOMPLETE),
    "not_included": CheckCode(traits=Trait.SKIPPED_TABLE),
    "not_published": CheckCode(traits=Trait.SKIPPED_TABLE | Trait.INCOMPLETE),
    "nothing_captured": CheckCode(traits=Trait.SKIPPED_TABLE | Trait.INCOMPLETE),
    "publication_late": CheckCode(traits=Trait.INCOMPLETE),
    "row_security": CheckCode(traits=Trait.INCOMPLETE),
    "unlogged_table": CheckCode(traits=Trait.SKIPPED_TABLE),
    "unreadable_table": CheckCode(traits=Trait.PRIVILEGE),
    "wrong_key": CheckCode(traits=Trait.INCOMPLETE),
}
