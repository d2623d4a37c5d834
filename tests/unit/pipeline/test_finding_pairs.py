"""Each harmful set-up next to the most similar harmless one, with the severity that each of them gets.

A finding is critical only if the set-up shows that something fails or is lost. If the checks cannot tell the
two apart, both get a warning. Add a pair for every new critical finding, and for every new exemption.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import pytest

from outbox_connectors import checks
from outbox_connectors.connector.config_view import CapturedTable, TableColumn
from outbox_connectors.connector.profile import render
from outbox_connectors.connector.record_format import ROUTER, STRING_CONVERTER
from outbox_connectors.connector.table_topics import OF_KAFKA, UNWRAP
from outbox_connectors.connector.versions import Version
from outbox_connectors.findings import Finding, Severity, worst
from outbox_connectors.record import COLUMNS
from outbox_pipeline.database_checks.database_checks import ConnectorState, SourceDatabase
from outbox_pipeline.servers.postgres.captured_tables import SourceTable
from support.source_databases import (
    CONFIG,
    KEYLESS,
    LIVE,
    MODE,
    NEW,
    ORDERS,
    OWNER,
    PRIVILEGED,
    UNUSED_SLOT,
    check,
    database,
)
from support.watch_samples import SLOT
from unit.connectors.definitions import definition

CRITICAL, WARNING, NOTHING = Severity.CRITICAL, Severity.WARNING, Severity.OK
V27, V36, V37 = map(Version.parse, ("2.7.4.Final", "3.6.3.Final", "3.7.1.Final"))
JSON_CONVERTER = "org.apache.kafka.connect.json.JsonConverter"
Properties = Mapping[str, str | None]  # None removes a property


@dataclass(frozen=True)
class Pair:
    """The findings for a harmful and a harmless set-up, and the severity that `code` must have in each."""

    name: str
    code: str
    harmful: tuple[Sequence[Finding], Severity]
    harmless: tuple[Sequence[Finding], Severity]


def _changed(config: Mapping[str, str], properties: Properties) -> dict[str, str]:
    return {key: value for key, value in {**config, **properties}.items() if value is not None}


def of_tables(properties: Properties, debezium: Version | None = V37) -> list[Finding]:
    """Check the configuration of a connector of ordinary tables."""
    return checks.check(_changed(CONFIG, properties), debezium=debezium, own_format=True)


def of_our_outbox(
    properties: Properties, debezium: Version = V37, table: CapturedTable | None = None
) -> list[Finding]:
    """Check the configuration that `apply` creates, with some changes."""
    return checks.check(_changed(OURS, properties), debezium=debezium, table=table)


def of_other_outbox(
    properties: Properties, debezium: Version = V37, table: CapturedTable | None = None
) -> list[Finding]:
    """Check the configuration of an outbox connector that has its own record format."""
    return checks.check(
        _changed(CONFIG | ROUTED, properties), debezium=debezium, table=table, own_format=True
    )


def of_database(source: SourceDatabase, state: ConnectorState = NEW, **of_tables: Any) -> Sequence[Finding]:
    """Compare a connector with its database. The keyword arguments change its `CapturedTables`."""
    return check(replace(source, tables=replace(source.tables, **of_tables)), state).of_database


def table(oid: int, name: str, **fields: Any) -> SourceTable:
    return replace(ORDERS, **{"oid": oid, "name": name, "quoted": name, "root": name, **fields})


def with_column(outbox: CapturedTable, name: str, **fields: Any) -> CapturedTable:
    columns = (replace(column, **fields) if column.name == name else column for column in outbox.columns)
    return replace(outbox, columns=tuple(columns))


def listing(tables: str) -> dict[str, str]:
    return {"table.include.list": tables}


OURS = render(definition(), debezium=V37, postgres_major=18)
OUR_TABLE = CapturedTable(tuple(TableColumn(one.name, one.sql_type, one.nullable) for one in COLUMNS))
OTHER_TABLE = CapturedTable(
    tuple(TableColumn(name, "text", False) for name in ("id", "aggregatetype", "aggregateid", "payload"))
)
PARTITIONED_OUTBOX = replace(
    OUR_TABLE, partitioned=True, publishes_via_root=False, partitions=("public.outbox_2026",)
)
OPTION = "transforms.outbox."
ROUTED = {"transforms": "outbox", OPTION + "type": ROUTER, **listing("public.outbox")}
WITH_PREDICATE = {
    "predicates": "isOutbox",
    "predicates.isOutbox.type": f"{OF_KAFKA}predicates.TopicNameMatches",
    "predicates.isOutbox.pattern": ".*_events",
    OPTION + "predicate": "isOutbox",
}
KEYED = {
    "transforms": "unwrap,key",
    "transforms.unwrap.type": UNWRAP,
    "transforms.key.type": f"{OF_KAFKA}ValueToKey",
    "transforms.key.fields": "id",
}
UNWRAPPED_FIRST = {"transforms": "unwrap,outbox", "transforms.unwrap.type": UNWRAP}
BINARY = {"value.converter": "io.debezium.converters.BinaryDataConverter"}
HEARTBEATS = {"heartbeat.interval.ms": "10000"}
WRITES_BEAT = HEARTBEATS | {"heartbeat.action.query": "UPDATE beat SET at = now()"}
SNAPSHOT_ONLY = {"snapshot.mode": "initial_only"}
BY_DRIVER = {"lsn.flush.mode": "connector_and_driver"}
SMALL_TOPICS = {"topic.creation.default.max.message.bytes": "1048576"}
SMALL_REQUESTS = {"producer.override.max.request.size": "500000"}
WITHOUT_HEARTBEAT_TABLE = {**listing("public.outbox"), "message.prefix.exclude.list": "heartbeat"}

CONFIGURATION_PAIRS = [
    Pair(
        "the slot is dropped while streaming, or after a one-off export", "slot_drop_on_stop",
        (of_tables({"slot.drop.on.stop": "true"}), CRITICAL),
        (of_tables({"slot.drop.on.stop": "true", **SNAPSHOT_ONLY}), NOTHING),
    ),
    Pair(
        "tolerated errors may drop records, until the harmless step is taken", "errors_tolerance",
        (of_tables({"errors.tolerance": "all"}), WARNING),
        (of_tables({"errors.tolerance": "none"}), NOTHING),
    ),
    Pair(
        "skipped failures may drop events, until the harmless step is taken", "event_failures",
        (of_tables({"event.processing.failure.handling.mode": "warn"}), WARNING),
        (of_tables({"event.processing.failure.handling.mode": "fail"}), NOTHING),
    ),
    Pair(
        "the slot is never advanced, or never read", "lsn_flush_mode",
        (of_tables({"lsn.flush.mode": "manual"}), CRITICAL),
        (of_tables({"lsn.flush.mode": "manual", **SNAPSHOT_ONLY}), NOTHING),
    ),
    Pair(
        "the old property keeps a slot from advancing, or none is read", "flush_lsn_source",
        (of_tables({"flush.lsn.source": "false"}), CRITICAL),
        (of_tables({"flush.lsn.source": "false", **SNAPSHOT_ONLY}), NOTHING),
    ),
    Pair(
        "the driver advances the slot, and a restart rejects or accepts that", "lsn_flush_mode",
        (of_other_outbox(BY_DRIVER), WARNING),
        (of_other_outbox(BY_DRIVER | {"offset.mismatch.strategy": "trust_greater_lsn"}), NOTHING),
    ),
    Pair(
        "transaction metadata in our outbox, or in one that may need it", "transaction_metadata",
        (of_our_outbox({"provide.transaction.metadata": "true"}, V36), CRITICAL),
        (of_other_outbox({"provide.transaction.metadata": "true"}), WARNING),
    ),
    Pair(
        "another connector class, or an alias of the right one", "connector_class",
        (of_tables({"connector.class": "MySqlConnector"}), CRITICAL),
        (of_tables({"connector.class": "PostgresConnector"}), NOTHING),
    ),
    Pair(
        "no topic prefix, or one behind a reference", "topic_prefix",
        (of_tables({"topic.prefix": None}), CRITICAL),
        (of_tables({"topic.prefix": "${env:PREFIX}"}), NOTHING),
    ),
    Pair(
        "an invalid slot name, or one behind a reference", "slot_name",
        (of_tables({"slot.name": "My-Slot"}), CRITICAL),
        (of_tables({"slot.name": "${env:SLOT}"}), NOTHING),
    ),
    Pair(
        "a queue that cannot hold a batch, or just can", "queue_size",
        (of_tables({"max.queue.size": "2048"}), CRITICAL),
        (of_tables({"max.queue.size": "2049"}), NOTHING),
    ),
    Pair(
        "another plug-in for our slot, or for an existing slot", "plugin_name",
        (of_our_outbox({"plugin.name": "decoderbufs"}), CRITICAL),
        (of_other_outbox({"plugin.name": "decoderbufs"}), WARNING),
    ),
    *(
        Pair(
            f"{name} in our record format, or in another one",
            code,
            (of_our_outbox({key: value}, table=OUR_TABLE), CRITICAL),
            (of_other_outbox({key: value}), NOTHING),
        )
        for name, code, key, value in (
            ("JSON keys", "key_converter", "key.converter", JSON_CONVERTER),
            ("JSON headers", "header_converter", "header.converter", JSON_CONVERTER),
            ("the default converter", "value_converter", "value.converter", None),
            ("routing by another column", "contract_columns", OPTION + "route.by.field", "topic"),
            ("fewer headers", "contract_headers", OPTION + "table.fields.additional.placement", "a:header"),
            ("an envelope", "placement", OPTION + "table.fields.additional.placement", "a:envelope"),
        )
    ),
    Pair(
        "an expanded payload in our record format, or in another one", "expand_json",
        (of_our_outbox({OPTION + "table.expand.json.payload": "true"}), CRITICAL),
        (of_other_outbox({OPTION + "table.expand.json.payload": "true"}), WARNING),
    ),
    Pair(
        "a table without its schema, or with any schema", "table_include_list",
        (of_tables(listing("orders")), CRITICAL),
        (of_tables(listing(".*orders")), NOTHING),
    ),
    Pair(
        "skipped inserts of an outbox, or of ordinary tables", "skipped_inserts",
        (of_other_outbox({"skipped.operations": "c"}), CRITICAL),
        (of_tables({"skipped.operations": "c"}), NOTHING),
    ),
    Pair(
        "only a snapshot of an outbox, or of ordinary tables", "snapshot_mode",
        (of_our_outbox(SNAPSHOT_ONLY), CRITICAL),
        (of_tables(SNAPSHOT_ONLY), NOTHING),
    ),
    Pair(
        "topics that are too small for our largest event, or for events of unknown size", "topic_limit",
        (of_our_outbox(SMALL_TOPICS), CRITICAL),
        (of_other_outbox(SMALL_TOPICS), WARNING),
    ),
    Pair(
        "requests that are too small for our largest event, or for events of unknown size", "request_limit",
        (of_our_outbox(SMALL_REQUESTS), CRITICAL),
        (of_other_outbox(SMALL_REQUESTS), WARNING),
    ),
    Pair(
        "half of the settings for new topics, or none", "topic_creation",
        (of_tables({"topic.creation.default.partitions": "1"}), CRITICAL),
        (of_tables({}), NOTHING),
    ),
    Pair(
        "a removed value, on a version that rejects or accepts it", "renamed_option",
        (of_tables({"snapshot.mode": "never"}), CRITICAL),
        (of_tables({"snapshot.mode": "never"}, V27), NOTHING),
    ),
    Pair(
        "a value that was removed long ago or recently, on an unknown version", "renamed_option",
        (of_tables({"snapshot.mode": "exported"}, None), CRITICAL),
        (of_tables({"snapshot.mode": "never"}, None), WARNING),
    ),
    Pair(
        "a transformation that needs a field, with or without heartbeats", "heartbeat_rejected",
        (of_tables(KEYED | HEARTBEATS), CRITICAL),
        (of_tables(KEYED), NOTHING),
    ),
    Pair(
        "a heartbeat reaches a transformation, or an unknown one may drop it", "heartbeat_rejected",
        (of_tables(KEYED | HEARTBEATS), CRITICAL),
        (of_tables(KEYED | HEARTBEATS | {"transforms.unwrap.type": "com.example.Filter"}), NOTHING),
    ),
    Pair(
        "an unwrap passes or drops tombstones by default", "tombstone_rejected",
        (of_tables(KEYED), CRITICAL),
        (of_tables(KEYED, V27), NOTHING),
    ),
    Pair(
        "an unknown version passes tombstones, or may drop them", "tombstone_rejected",
        (of_tables(KEYED | {"transforms": "key"}, None), CRITICAL),
        (of_tables(KEYED, None), WARNING),
    ),
    Pair(
        "an older unwrap is told to write or to drop tombstones", "tombstone_rejected",
        (of_tables(KEYED | {"transforms.unwrap.delete.tombstone.handling.mode": "tombstone"}, V36), CRITICAL),
        (of_tables(KEYED | {"transforms.unwrap.delete.tombstone.handling.mode": "drop"}, V36), NOTHING),
    ),
    Pair(
        "the unwrap of Debezium 2 keeps or drops tombstones", "tombstone_rejected",
        (of_tables(KEYED | {"transforms.unwrap.drop.tombstones": "false"}, V27), WARNING),
        (of_tables(KEYED | {"transforms.unwrap.drop.tombstones": "true"}, V27), NOTHING),
    ),
    Pair(
        "an ordinary table with outbox in its name, or a routed outbox", "tombstone_rejected",
        (of_tables(KEYED | listing("public.orders,public.email_outbox")), CRITICAL),
        (of_other_outbox(KEYED | {"transforms": "outbox,key"}), NOTHING),
    ),
    Pair(
        "heartbeats without a query, before or after Debezium's fix", "bare_heartbeat",
        (of_our_outbox(HEARTBEATS, V36), CRITICAL),
        (of_our_outbox(HEARTBEATS), WARNING),
    ),
    Pair(
        "excluded heartbeat messages, without or with Debezium's own heartbeats", "excluded_heartbeats",
        (of_our_outbox(WITHOUT_HEARTBEAT_TABLE), CRITICAL),
        (of_our_outbox(WITHOUT_HEARTBEAT_TABLE | HEARTBEATS), NOTHING),
    ),
    Pair(
        "both lists of message prefixes, or one", "message_prefixes",
        (of_tables({"message.prefix.include.list": "a", "message.prefix.exclude.list": "b"}), CRITICAL),
        (of_tables({"message.prefix.include.list": "a"}), NOTHING),
    ),
    Pair(
        "a router without a predicate gets a signal table, or only the outbox", "no_predicate",
        (of_other_outbox({"signal.data.collection": "public.signals"}), CRITICAL),
        (of_other_outbox({}), NOTHING),
    ),
    Pair(
        "a router gets an ordinary table beside the outbox, or two tables named as outboxes", "no_predicate",
        (of_other_outbox(listing("public.outbox,public.orders")), CRITICAL),
        (of_other_outbox(listing("public.outbox,billing.outbox")), NOTHING),
    ),
    Pair(
        "a router gets an ordinary table, or a second outbox", "no_predicate",
        (of_other_outbox(listing("public.order_events,public.orders")), WARNING),
        (of_other_outbox(listing("public.order_events,public.payment_events")), WARNING),
    ),
    Pair(
        "a router gets all tables of a schema, until the harmless step is taken", "no_predicate",
        (of_other_outbox(listing(r"public\..*")), WARNING),
        (of_other_outbox(listing(r"public\..*") | WITH_PREDICATE), NOTHING),
    ),
    Pair(
        "no router for our outbox, or another transformation in its place", "no_router",
        (of_our_outbox({"transforms": None}, table=OUR_TABLE), CRITICAL),
        (of_other_outbox({OPTION + "type": "com.example.Router"}), NOTHING),
    ),
    Pair(
        "a transformation without a type, or with one behind a reference", "untyped_alias",
        (of_tables({"transforms": "mask"}), CRITICAL),
        (of_tables({"transforms": "mask", "transforms.mask.type": "${env:TYPE}"}), NOTHING),
    ),
    Pair(
        "a predicate that is not listed, or a list behind a reference", "undefined_predicate",
        (of_other_outbox({**WITH_PREDICATE, "predicates": None}), CRITICAL),
        (of_other_outbox({**WITH_PREDICATE, "predicates": "${env:PREDICATES}"}), NOTHING),
    ),
    Pair(
        "a predicate that misses or matches the outbox", "predicate_pattern",
        (of_other_outbox(WITH_PREDICATE), CRITICAL),
        (of_other_outbox(WITH_PREDICATE | listing("public.order_events")), NOTHING),
    ),
    Pair(
        "a misspelt keyword, or one in capitals", "router_value",
        (of_other_outbox({OPTION + "table.op.invalid.behavior": "fatel"}), CRITICAL),
        (of_other_outbox({OPTION + "table.op.invalid.behavior": "FATAL"}), NOTHING),
    ),
    Pair(
        "an invalid pattern, or one that only Java understands", "route_regex",
        (of_other_outbox({OPTION + "route.topic.regex": "(?<routedByValue>.*"}), CRITICAL),
        (of_other_outbox({OPTION + "route.topic.regex": r"(?<routedByValue>\p{Alpha}+)"}), NOTHING),
    ),
    Pair(
        "a timestamp from our timestamptz column, or from an unknown column", "timestamp_column",
        (of_our_outbox({OPTION + "table.field.event.timestamp": "occurred_at"}), CRITICAL),
        (of_other_outbox({OPTION + "table.field.event.timestamp": "occurred_at"}), NOTHING),
    ),
    Pair(
        "an unwrap before the router gets all rows, or only some", "unwrap_before_router",
        (of_other_outbox(UNWRAPPED_FIRST), CRITICAL),
        (of_other_outbox(UNWRAPPED_FIRST | {"transforms.unwrap.predicate": "isOther"}), NOTHING),
    ),
    Pair(
        "a binary converter without a delegate, with or without heartbeats", "no_delegate",
        (of_other_outbox(BINARY | HEARTBEATS), CRITICAL),
        (of_other_outbox(BINARY), WARNING),
    ),
    Pair(
        "a binary payload as text in our record format, or in another one", "binary_mode",
        (of_our_outbox(BINARY | {"binary.handling.mode": "base64"}), CRITICAL),
        (of_other_outbox(BINARY | {"binary.handling.mode": "base64"}), NOTHING),
    ),
]  # fmt: skip

AS_STRING = {"value.converter": STRING_CONVERTER}
BY_EVENT_TIME = {OPTION + "table.field.event.timestamp": "aggregateid"}
WITHOUT_TRIGGER = replace(OUR_TABLE, has_row_trigger=False)

OUTBOX_TABLE_PAIRS = [
    Pair(
        "a string converter for a bytea payload, or for a text payload", "value_converter",
        (of_other_outbox(AS_STRING, table=with_column(OTHER_TABLE, "payload", sql_type="bytea")), CRITICAL),
        (of_other_outbox(AS_STRING, table=OTHER_TABLE), NOTHING),
    ),
    Pair(
        "the router reads a missing column, or one behind a reference", "missing_column",
        (of_other_outbox({OPTION + "route.by.field": "topic"}, table=OTHER_TABLE), CRITICAL),
        (of_other_outbox({OPTION + "route.by.field": "${env:COLUMN}"}, table=OTHER_TABLE), NOTHING),
    ),
    Pair(
        "a column has the wrong type, or a custom converter may change it", "column_type",
        (of_other_outbox(BY_EVENT_TIME, table=OTHER_TABLE), CRITICAL),
        (of_other_outbox(BY_EVENT_TIME | {"converters": "time"}, table=OTHER_TABLE), NOTHING),
    ),
    Pair(
        "a nullable column has a default in our table, or in another one", "default_on_nullable",
        (of_our_outbox({}, table=with_column(OUR_TABLE, "payload", default="'{}'")), CRITICAL),
        (of_other_outbox({}, table=with_column(OTHER_TABLE, "payload", default="'{}'")), NOTHING),
    ),
    Pair(
        "the id may be null in our table, or in another one", "nullable_column",
        (of_our_outbox({}, table=with_column(OUR_TABLE, "id", nullable=True)), CRITICAL),
        (of_other_outbox({}, table=with_column(OTHER_TABLE, "id", nullable=True)), NOTHING),
    ),
    Pair(
        "no row trigger, before or after Debezium's fix", "no_row_trigger",
        (of_our_outbox({}, V36, WITHOUT_TRIGGER), CRITICAL),
        (of_our_outbox({}, V37, WITHOUT_TRIGGER), WARNING),
    ),
    Pair(
        "today's partitions are listed, or a pattern matches future ones too", "partition_root",
        (of_our_outbox(listing("public.outbox_2026"), table=PARTITIONED_OUTBOX), CRITICAL),
        (of_our_outbox(listing("public.outbox_.*"), table=PARTITIONED_OUTBOX), NOTHING),
    ),
]  # fmt: skip

NO_LIST = listing("")
FILTERED = {MODE: "filtered"}
CANNOT_REPLICATE = replace(PRIVILEGED, may_replicate=False)
CANNOT_READ = replace(PRIVILEGED, unreadable_tables=[ORDERS.quoted])
WITHOUT_POLICY = replace(PRIVILEGED, row_security={ORDERS.quoted: False})
WITH_POLICY = replace(PRIVILEGED, row_security={ORDERS.quoted: True})
NO_SUPERUSER = replace(OWNER, may_publish_all=False)
NO_SLOTS = {"max_replication_slots": "0"}
UNPUBLISHED = (ORDERS, table(3, "public.items", published=False))
CACHE = (table(4, "public.cache", logged=False, published=False),)
LOG = (
    ORDERS,
    table(5, "public.log", holds_rows=False),
    table(6, "public.log_1", root="public.log", parent=5),
)
ONLY_INSERTS: dict[str, Any] = {"operations": ("insert",), "sends_old_rows": False}
NO_INSERTS: dict[str, Any] = {"operations": ("update", "delete"), "sends_inserts": False}


def on_standby(major: int) -> SourceDatabase:
    source = database()
    return replace(source, server=replace(source.server, in_recovery=True, major=major))


def excluding(tables: str) -> SourceDatabase:
    return database(*LOG, properties=NO_LIST | {"table.exclude.list": tables})


DATABASE_PAIRS = [
    Pair(
        "no free slot, before or after the connector has got its own", "server_setting",
        (of_database(database(settings=NO_SLOTS)), CRITICAL),
        (of_database(database(settings=NO_SLOTS, slot=SLOT), LIVE), NOTHING),
    ),
    Pair(
        "the server cannot decode, for streaming or for a snapshot", "server_setting",
        (of_database(database(settings={"wal_level": "replica"})), CRITICAL),
        (of_database(database(settings={"wal_level": "replica"}, properties=SNAPSHOT_ONLY)), NOTHING),
    ),
    Pair(
        "a standby that cannot decode, or one that can", "server_is_standby",
        (of_database(on_standby(15)), CRITICAL),
        (of_database(on_standby(16)), NOTHING),
    ),
    Pair(
        "a slot of another database, or of this one", "slot_foreign",
        (of_database(database(slot=replace(UNUSED_SLOT, database="other"))), CRITICAL),
        (of_database(database(slot=UNUSED_SLOT)), NOTHING),
    ),
    Pair(
        "a slot that has lost WAL, or keeps much of it", "slot_lost",
        (of_database(database(slot=replace(UNUSED_SLOT, wal_status="lost"))), CRITICAL),
        (of_database(database(slot=replace(UNUSED_SLOT, wal_status="extended"))), NOTHING),
    ),
    Pair(
        "an active slot for a new connector, or for the one that reads it", "slot_taken",
        (of_database(database(slot=SLOT)), CRITICAL),
        (of_database(database(slot=SLOT), LIVE), NOTHING),
    ),
    Pair(
        "no REPLICATION, for streaming or for a snapshot", "no_replication",
        (of_database(database(privileges=CANNOT_REPLICATE)), CRITICAL),
        (of_database(database(privileges=CANNOT_REPLICATE, properties=SNAPSHOT_ONLY)), NOTHING),
    ),
    Pair(
        "a role that lacks REPLICATION, or one that a proxy maps to another", "no_replication",
        (of_database(database(privileges=CANNOT_REPLICATE)), CRITICAL),
        (of_database(database(privileges=None, rights=None)), NOTHING),
    ),
    Pair(
        "a published table without a key is deleted from, or may only be inserted into",
        "no_replica_identity",
        (of_database(database(ORDERS, replace(KEYLESS, was_deleted_from=True), slot=SLOT), LIVE), CRITICAL),
        (of_database(database(ORDERS, KEYLESS, slot=SLOT), LIVE), WARNING),
    ),
    Pair(
        "the task would publish a table without a key, or finds it published already", "no_replica_identity",
        (of_database(database(ORDERS, KEYLESS, publication_exists=False)), CRITICAL),
        (of_database(database(ORDERS, KEYLESS)), WARNING),
    ),
    Pair(
        "no SELECT, before or after the snapshot", "unreadable_table",
        (of_database(database(privileges=CANNOT_READ)), CRITICAL),
        (of_database(database(privileges=CANNOT_READ, slot=SLOT), LIVE), NOTHING),
    ),
    Pair(
        "no policy for the role, or one that selects some rows", "row_security",
        (of_database(database(privileges=WITHOUT_POLICY)), CRITICAL),
        (of_database(database(privileges=WITH_POLICY)), WARNING),
    ),
    Pair(
        "no policy on a table with rows, or on one that seems to be empty", "row_security",
        (of_database(database(privileges=WITHOUT_POLICY)), CRITICAL),
        (of_database(database(replace(ORDERS, may_have_rows=False), privileges=WITHOUT_POLICY)), WARNING),
    ),
    Pair(
        "a policy, before or after the snapshot", "row_security",
        (of_database(database(privileges=WITH_POLICY)), WARNING),
        (of_database(database(privileges=WITH_POLICY, slot=SLOT), LIVE), NOTHING),
    ),
    Pair(
        "no publication, and the task will not or will create it", "publication_missing",
        (of_database(database(properties={MODE: "disabled"}, publication_exists=False)), CRITICAL),
        (of_database(database(publication_exists=False)), NOTHING),
    ),
    Pair(
        "an ordinary role has to create a publication of all tables, or finds one", "publication_refused",
        (of_database(database(rights=NO_SUPERUSER, publication_exists=False)), CRITICAL),
        (of_database(database(rights=NO_SUPERUSER)), NOTHING),
    ),
    Pair(
        "a publication with capitals in its name, or without", "publication_case",
        (of_database(database(properties={"publication.name": "Orders"})), CRITICAL),
        (of_database(database(properties={"publication.name": "orders"})), NOTHING),
    ),
    Pair(
        "an unpublished table is named, or a hand-made publication chooses from a schema", "not_published",
        (of_database(database(*UNPUBLISHED, properties=listing("public.orders,public.items"))), CRITICAL),
        (of_database(database(*UNPUBLISHED, properties=listing("public.*"))), NOTHING),
    ),
    Pair(
        "a hand-made publication chooses no table, or some", "not_published",
        (of_database(database(UNPUBLISHED[1], properties=NO_LIST)), CRITICAL),
        (of_database(database(*UNPUBLISHED, properties=NO_LIST)), NOTHING),
    ),
    Pair(
        "a filtered publication lacks a table while the task runs, or before it starts", "not_published",
        (of_database(database(*UNPUBLISHED, properties=NO_LIST | FILTERED, slot=SLOT), LIVE), CRITICAL),
        (
            of_database(database(ORDERS, replace(UNPUBLISHED[1], oid=2), properties=NO_LIST | FILTERED)),
            NOTHING,
        ),
    ),
    Pair(
        "an unpublished table is named, or the list is behind a reference", "not_published",
        (of_database(database(*UNPUBLISHED, properties=listing("public.items"))), CRITICAL),
        (of_database(database(*UNPUBLISHED, properties=listing("${env:TABLES}"))), NOTHING),
    ),
    Pair(
        "inserts are not published, and the connector wants or skips them", "not_published",
        (of_database(database(), **NO_INSERTS), CRITICAL),
        (of_database(database(properties={"skipped.operations": "c"}), **NO_INSERTS), NOTHING),
    ),
    Pair(
        "updates and deletes are not published, until the harmless step is taken", "not_published",
        (of_database(database(), **ONLY_INSERTS), WARNING),
        (of_database(database(properties={"skipped.operations": "u,d,t"}), **ONLY_INSERTS), NOTHING),
    ),
    Pair(
        "updates are not published for ordinary tables, or for an outbox", "not_published",
        (of_database(database(), **ONLY_INSERTS), WARNING),
        (of_database(database(properties=ROUTED | listing(ORDERS.name)), **ONLY_INSERTS), NOTHING),
    ),
    Pair(
        "a published table is not listed, in a narrow publication or in one of all tables", "not_included",
        (of_database(database(ORDERS, table(3, "public.items"))), WARNING),
        (of_database(database(ORDERS, table(3, "public.items")), all_tables=True), NOTHING),
    ),
    Pair(
        "an unlisted table has data, or is a heartbeat table", "not_included",
        (of_database(database(ORDERS, table(3, "public.items"))), WARNING),
        (of_database(database(ORDERS, table(3, "public.beat"), properties=WRITES_BEAT)), NOTHING),
    ),
    Pair(
        "an entry lacks the schema of a table, or its table has not been created yet", "no_such_table",
        (of_database(database(properties=listing("orders"))), CRITICAL),
        (of_database(database(properties=listing("public.orders,public.items"))), WARNING),
    ),
    Pair(
        "an unlogged table is named, or matches a pattern", "unlogged_table",
        (of_database(database(properties=listing("public.orders,public.cache")), unlogged=CACHE), CRITICAL),
        (of_database(database(properties=listing("public.*")), unlogged=CACHE), NOTHING),
    ),
    Pair(
        "an unlogged table will stop the next start in the mode filtered, or is ignored", "unlogged_table",
        (of_database(database(properties=NO_LIST | FILTERED, slot=SLOT), LIVE, unlogged=CACHE), WARNING),
        (of_database(database(properties=NO_LIST, slot=SLOT), LIVE, unlogged=CACHE), NOTHING),
    ),
    Pair(
        "a partitioned table is named, and is published by partition or by its root", "partition_root",
        (of_database(database(*LOG, properties=listing("public.log"))), CRITICAL),
        (of_database(database(*LOG, properties=listing("public.log")), via_root=True), NOTHING),
    ),
    Pair(
        "partitions are not listed, or are excluded", "partition_root",
        (of_database(database(*LOG, properties=listing("public.log"))), CRITICAL),
        (of_database(excluding("public.log_.*")), WARNING),
    ),
    Pair(
        "partitions are excluded without their root, until the harmless step is taken", "partition_root",
        (of_database(excluding("public.log_.*")), WARNING),
        (of_database(excluding("public.log_.*,public.log")), NOTHING),
    ),
]  # fmt: skip


@pytest.mark.parametrize(
    "pair", [*CONFIGURATION_PAIRS, *OUTBOX_TABLE_PAIRS, *DATABASE_PAIRS], ids=lambda pair: pair.name
)
def test_connector_checks_give_harmful_and_similar_harmless_setups_the_right_severity(pair: Pair) -> None:
    for side, (findings, expected) in (("harmful", pair.harmful), ("harmless", pair.harmless)):
        matching = [finding for finding in findings if finding.code == pair.code]
        assert worst(matching) is expected, (side, findings)
        assert all(finding.next_step for finding in matching), side
