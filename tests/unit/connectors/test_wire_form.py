"""Every property that decides the form of a record is found, and no other one."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from outbox_connectors.checks import check
from outbox_connectors.connector import profile, record_format
from outbox_connectors.connector.profile import render
from outbox_connectors.connector.versions import Version
from outbox_connectors.connector.wire_form import deviations, header_names
from outbox_connectors.definition import Definition
from unit.connectors.definitions import definition

V370 = Version.parse("3.7.0.Final")
TEXT = definition()
BYTES = definition("outbox: {payload: bytea}\n")
JSON = "org.apache.kafka.connect.json.JsonConverter"
STRING = "org.apache.kafka.connect.storage.StringConverter"
ROUTER = "transforms.outbox."
PLACEMENT = ROUTER + "table.fields.additional.placement"

Change = dict[str, str | None]


def found(change: Change, of: Definition = TEXT) -> list[str]:
    """Name the properties for which a changed profile makes other records; None removes a property."""
    merged = {**render(of, debezium=V370, postgres_major=18), **change}
    config = {key: value for key, value in merged.items() if value is not None}
    return [deviation.key for deviation in deviations(config, of)]


DECIDE: list[tuple[str, Change]] = [
    ("connector.class", {"connector.class": "io.confluent.connect.jdbc.JdbcSourceConnector"}),
    ("key.converter", {"key.converter": JSON}),
    ("key.converter", {"key.converter": None}),
    ("key.converter", {"key.converter": "${env:CONVERTER}"}),
    ("key.converter.converter.encoding", {"key.converter.converter.encoding": "UTF-16"}),
    ("value.converter", {"value.converter": JSON}),
    ("value.converter", {"value.converter": "io.debezium.converters.BinaryDataConverter"}),
    ("header.converter", {"header.converter": JSON}),
    ("header.converter", {"header.converter": None}),
    ("extended.headers.enabled", {"extended.headers.enabled": "true"}),
    ("extended.headers.enabled", {"extended.headers.enabled": None}),
    ("transforms", {"transforms": ""}),
    ("transforms.more.type", {"transforms": "outbox,more", "transforms.more.type": "x.InsertField$Value"}),
    ("transforms.more.type", {"transforms": "more,outbox", "transforms.more.type": "x.Filter"}),
    (ROUTER + "predicate", {ROUTER + "predicate": "isOther"}),
    (ROUTER + "predicate", {"predicates.isOutbox.type": "x.RecordIsTombstone"}),
    (ROUTER + "negate", {ROUTER + "negate": "true"}),
    ("predicates.isOutbox.pattern", {"predicates.isOutbox.pattern": "other"}),
    ("predicates.isOutbox.pattern", {"predicates.isOutbox.pattern": "("}),
    ("predicates.isOutbox.pattern", {"predicates.isOutbox.pattern": "${file:/x:y}"}),
    ("predicates.isOutbox.pattern", {"table.include.list": "x", "topic.prefix": "other"}),
    (ROUTER + "table.field.event.id", {ROUTER + "table.field.event.id": "causation_id"}),
    (ROUTER + "table.field.event.key", {ROUTER + "table.field.event.key": None}),
    (ROUTER + "table.field.event.payload", {ROUTER + "table.field.event.payload": "headers"}),
    (ROUTER + "table.field.event.timestamp", {ROUTER + "table.field.event.timestamp": "occurred_at"}),
    (ROUTER + "table.field.event.schema.version", {ROUTER + "table.field.event.schema.version": "v"}),
    (ROUTER + "route.by.field", {ROUTER + "route.by.field": "event_type"}),
    (ROUTER + "route.topic.regex", {ROUTER + "route.topic.regex": "(.*)Event"}),
    (ROUTER + "route.topic.regex", {ROUTER + "route.topic.regex": "(.*)"}),
    (ROUTER + "route.topic.replacement", {ROUTER + "route.topic.replacement": "x.${routedByValue}"}),
    (ROUTER + "table.expand.json.payload", {ROUTER + "table.expand.json.payload": "true"}),
    (ROUTER + "tracing.with.context.field.only", {ROUTER + "tracing.with.context.field.only": "false"}),
    (ROUTER + "tracing.span.context.field", {ROUTER + "tracing.span.context.field": "headers"}),
    (PLACEMENT, {PLACEMENT: None}),
    (PLACEMENT, {PLACEMENT: "event_type:header:eventType"}),
    (PLACEMENT, {PLACEMENT: record_format.PLACEMENT + ",id:header:event_id"}),
    (PLACEMENT, {PLACEMENT: record_format.PLACEMENT.replace("headers:header", "headers:envelope")}),
    ("time.precision.mode", {"time.precision.mode": "connect"}),
    ("topic.naming.strategy", {"topic.naming.strategy": "x.Y"}),
    ("topic.delimiter", {"topic.delimiter": "-"}),
    ("column.exclude.list", {"column.exclude.list": "public.outbox.headers"}),
    ("column.mask.with.4.chars", {"column.mask.with.4.chars": "public.outbox.payload"}),
    ("snapshot.select.statement.overrides", {"snapshot.select.statement.overrides": "public.outbox"}),
    ("converters", {"converters": "own"}),
    ("post.processors", {"post.processors": "reselector"}),
    ("producer.override.partitioner.class", {"producer.override.partitioner.class": "x.Y"}),
    ("producer.override.partitioner.ignore.keys", {"producer.override.partitioner.ignore.keys": "true"}),
    ("producer.override.interceptor.classes", {"producer.override.interceptor.classes": "x.Y"}),
    ("producer.override.bootstrap.servers", {"producer.override.bootstrap.servers": "other:9092"}),
    ("slot.stream.params", {"slot.stream.params": "binary=true"}),
    ("who.knows", {"who.knows": "x"}),
]


@pytest.mark.parametrize(("key", "change"), DECIDE, ids=lambda value: str(value)[:60])
def test_a_connector_property_that_changes_the_kafka_record_format_is_reported(
    key: str, change: Change
) -> None:
    assert found(change) == [key]
    config = {k: v for k, v in {**render(TEXT, debezium=V370, postgres_major=18), **change}.items() if v}
    (one,) = (str(deviation) for deviation in deviations(config, TEXT))
    assert one.startswith(key)
    assert len(one) > len(key) + 20
    assert "\n" not in one


HARMLESS: list[Change] = [
    {},
    {"max.batch.size": "17", "max.queue.size": "100", "poll.interval.ms": "50"},
    {"snapshot.mode": "initial", "snapshot.fetch.size": "10", "snapshot.max.threads": "1"},
    {"name": "other", "slot.name": "other", "publication.name": "other", "tasks.max": "1"},
    {"database.password": "${file:/secret:password}", "database.hostname": "${env:HOST}"},
    {"producer.override.linger.ms": "5", "producer.override.compression.type": "zstd"},
    {"producer.override.sasl.jaas.config": "${file:/secret:jaas}"},
    {"heartbeat.interval.ms": "1000", "heartbeat.action.query": "SELECT 1", "errors.tolerance": "all"},
    {"topic.creation.default.partitions": "9", "message.prefix.include.list": "other"},
    {"decimal.handling.mode": "string", "tombstones.on.delete": "true", "binary.handling.mode": "hex"},
    {"time.precision.mode": "adaptive", "provide.transaction.metadata": "true"},
    {"exactly.once.support": "required", "transaction.boundary": "poll", "skipped.operations": "t"},
    {"header.converter": STRING, "key.converter.schemas.enable": "true"},
    {"value.converter.converter.encoding": "utf-8"},
    {ROUTER + "predicate": None},
    {ROUTER + "tracing.operation.name": "${NAME:-read}"},  # plain text, not a reference to a provider
    {ROUTER + "route.topic.replacement": "outbox.event.$1"},
    {ROUTER + "route.tombstone.on.empty.payload": "true", ROUTER + "table.op.invalid.behavior": "warn"},
    {ROUTER + "table.field.event.type": "anything", ROUTER + "table.json.payload.null.behavior": "ignore"},
    {"transforms.unlisted.type": "x.Y", "predicates.unused.pattern": "${file:/x:y}"},
    {PLACEMENT: ", ".join(entry.rpartition(":")[0] for entry in record_format.PLACEMENT.split(","))},
]


@pytest.mark.parametrize("change", HARMLESS, ids=lambda value: " ".join(value)[:60] or "nothing")
def test_a_connector_property_that_keeps_the_kafka_record_format_is_not_reported(change: Change) -> None:
    assert found(change) == []


def test_renaming_a_connector_transform_is_not_reported_as_changing_kafka_records() -> None:
    config = {
        key.replace("transforms.outbox.", "transforms.router."): value
        for key, value in render(TEXT, debezium=V370, postgres_major=18).items()
    }
    assert deviations({**config, "transforms": "router"}, TEXT) == ()


def test_a_connector_without_a_binary_converter_for_bytea_payloads_is_reported() -> None:
    assert found({}, BYTES) == []
    assert found({"value.converter": "org.apache.kafka.connect.converters.ByteArrayConverter"}, BYTES) == []
    assert found({"value.converter.delegate.converter.type.schemas.enable": "true"}, BYTES) == []
    assert found({"value.converter": STRING}, BYTES) == ["value.converter"]
    assert found({"binary.handling.mode": "base64"}, BYTES) == ["binary.handling.mode"]


def test_every_generated_connector_property_has_a_known_effect_on_kafka_records() -> None:
    """A property that is added to the profile has to be known here, or every pipeline would be refused."""
    entries = yaml.safe_load((Path(profile.__file__).parent / "event_router.yaml").read_text("utf-8"))
    known = {key: "x" for key in (entry["key"] for entry in entries) if not key.startswith("transforms")}
    unknown = [one.key for one in deviations(known, TEXT) if "the effect of this property" in one.changes]
    assert unknown == []


def test_reports_of_connector_properties_that_may_change_kafka_records_hide_secrets() -> None:
    config = {**render(TEXT, debezium=V370, postgres_major=18), "my.password": "hunter2"}
    (one,) = deviations(config, TEXT)
    assert "hunter2" not in str(one)


@pytest.mark.parametrize(
    ("change", "names"),
    [
        ({}, ("id",)),
        ({PLACEMENT: "id:header:event_id"}, ("id", "event_id")),
        ({PLACEMENT: "id : header : event_id, id:header"}, ("id", "event_id")),
        ({PLACEMENT: "id:header:event_id", ROUTER + "table.field.event.id": "other"}, ("event_id", "id")),
        ({"transforms": ""}, ("id",)),
    ],
)
def test_event_id_header_names_are_derived_from_the_connector_config(
    change: dict[str, str], names: tuple[str, ...]
) -> None:
    config = {**render(TEXT, debezium=V370, postgres_major=18), **change}
    assert header_names(config, "id") == names


def test_header_names_of_a_column_include_its_configured_alias() -> None:
    config = {**render(TEXT, debezium=V370, postgres_major=18), PLACEMENT: "occurred_at:header:when"}
    assert header_names(config, "occurred_at") == ("when", "occurred_at")


@pytest.mark.parametrize(
    "key", ["column.whitelist", "route.by.field", "table_include_list", "producer.acks", "config.providers"]
)
def test_a_property_without_effect_is_reported_by_the_checks_but_changes_no_record(key: str) -> None:
    assert found({key: "${env:VALUE}"}) == found({key: "x"}) == []
    config = {**render(TEXT, debezium=V370, postgres_major=18), key: "x"}
    assert any(finding.cause.startswith(f"{key} ") for finding in check(config))
