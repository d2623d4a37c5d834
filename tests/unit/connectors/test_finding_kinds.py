"""Other people's connectors: what loses events is said, what is only another contract is not."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import pytest

from outbox_connectors.checks import Severity, check, renamed_rules, value_rules
from outbox_connectors.checks.codes import CODES
from outbox_connectors.checks.finding_kinds import mentioned
from outbox_connectors.connector.config_view import CapturedTable, TableColumn
from outbox_connectors.connector.versions import Version
from outbox_connectors.findings import FindingKind, worst

PACKAGE: Final = Path(value_rules.__file__).parent
V370: Final = Version.parse("3.7.0.Final")
ROUTER: Final = "transforms.outbox."
BASE: Final = {
    "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
    "plugin.name": "pgoutput",
    "database.hostname": "127.0.0.1",
    "database.user": "app",
    "database.dbname": "shop",
    "transforms": "outbox",
    f"{ROUTER}type": "io.debezium.transforms.outbox.EventRouter",
}
MIXED_CASE: Final = {
    **BASE,
    "database.server.name": "shop",
    "database.password": "wrong-horse",
    "table.include.list": "public.OutboxEntries",
    "tombstones.on.delete": "false",
    f"{ROUTER}table.field.event.id": "Id",
    f"{ROUTER}table.field.event.key": "AggregateId",
    f"{ROUTER}table.field.event.payload": "Payload",
    f"{ROUTER}route.by.field": "AggregateType",
    f"{ROUTER}table.fields.additional.placement": "Type:header:eventType",
    f"{ROUTER}debezium.expand.json.payload": "true",
    "value.converter": "org.apache.kafka.connect.json.JsonConverter",
    "value.converter.schemas.enable": "false",
}
BYTES: Final = {
    **BASE,
    "topic.prefix": "crm",
    "database.password": "${env:P}",
    "slot.name": "crm",
    "publication.name": "crm",
    "publication.autocreate.mode": "filtered",
    "table.include.list": "public.crm_outboxrecord",
    f"{ROUTER}table.field.event.key": "message_key",
    f"{ROUTER}route.by.field": "topic",
    f"{ROUTER}table.fields.additional.placement": "id:header:ce_id,event_type:header:ce_type",
    "key.converter": "org.apache.kafka.connect.storage.StringConverter",
    "topic.creation.default.partitions": "1",
    "topic.creation.default.replication.factor": "1",
    "value.converter": "io.debezium.converters.ByteBufferConverter",
}
REFERENCES: Final = {
    **BASE,
    **dict.fromkeys(
        (
            "database.hostname",
            "database.port",
            "database.user",
            "database.password",
            "database.dbname",
            "topic.prefix",
            "slot.name",
            "schema.include.list",
            "table.include.list",
        ),
        "${file:/run/secrets.properties:x}",
    ),
    "key.converter": "org.apache.kafka.connect.storage.StringConverter",
    "value.converter": "org.apache.kafka.connect.json.JsonConverter",
    f"{ROUTER}table.expand.json.payload": "true",
    f"{ROUTER}table.fields.additional.placement": "type:header:eventType",
    "poll.interval.ms": "100",
}
AVRO: Final = {
    **BASE,
    "topic.prefix": "parcel",
    "database.password": "${env:P}",
    "slot.name": "parcel",
    "publication.name": "parcel",
    "publication.autocreate.mode": "filtered",
    "table.include.list": "parcel.outbox_event",
    f"{ROUTER}route.by.field": "aggregate_type",
    f"{ROUTER}table.field.event.key": "aggregate_id",
    f"{ROUTER}table.field.payload": "payload",
    f"{ROUTER}table.field.timestamp": "created_at",
    f"{ROUTER}table.fields.additional.placement": "event_type:header,headers:header",
    f"{ROUTER}table.expand.json.payload": "true",
    "snapshot.mode": "initial",
    "key.converter": "org.apache.kafka.connect.storage.StringConverter",
    "value.converter": "io.apicurio.registry.utils.converter.AvroConverter",
}
EVERY_EVENT_ARRIVES: Final = {
    "event.converting.failure.handling.mode": "fail",
    "topic.creation.default.partitions": "1",
    "topic.creation.default.replication.factor": "1",
    "heartbeat.interval.ms": "10000",
    "heartbeat.action.query": "UPDATE heartbeat SET at = now()",
    "publication.autocreate.mode": "filtered",
    "value.converter": "org.apache.kafka.connect.json.JsonConverter",
}


def codes(config: dict[str, str]) -> list[str]:
    return sorted({found.code for found in mentioned(check(config, debezium=V370, postgres_major=18))})


def test_every_connector_finding_code_has_a_category() -> None:
    sources = "".join(path.read_text("utf-8") for path in PACKAGE.glob("*_rules.py"))
    found = set(re.findall(r"mistake\(\s*\"([a-z0-9_]+)\"", sources))
    found |= {expectation.code for expectation in value_rules.EXPECTATIONS}
    found |= {"topic_prefix", "slot_name", "publication_name"}
    assert found == {code for code, row in CODES.items() if row.kind}


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        (
            MIXED_CASE,
            [
                "conversion_failures",
                "literal_secret",
                "no_heartbeat",
                "publication_autocreate",
                "renamed_option",
                "slot_name",
                "topic_creation",
            ],
        ),
        (BYTES, ["conversion_failures", "no_heartbeat", "renamed_option"]),
        (
            REFERENCES,
            [
                "conversion_failures",
                "expand_json",
                "publication_autocreate",
                "references",
                "topic_creation",
            ],
        ),
        (
            AVRO,
            [
                "conversion_failures",
                "expand_json",
                "no_heartbeat",
                "renamed_option",
                "topic_creation",
                "unknown_router_key",
            ],
        ),
    ],
    ids=["mixed-case", "bytes", "references", "avro"],
)
def test_third_party_connectors_are_not_flagged_for_a_different_outbox_format(
    config: dict[str, str], expected: list[str]
) -> None:
    assert codes(config) == expected


@pytest.mark.parametrize("config", [MIXED_CASE, BYTES, REFERENCES, AVRO])
def test_connector_check_rates_only_harmless_config_differences_as_ok(config: dict[str, str]) -> None:
    for found in check(config, debezium=V370, postgres_major=18):
        assert (found.severity is Severity.OK) == (found.kind is FindingKind.DIFFERS or found.kind is None)


def test_a_correct_connector_with_a_custom_outbox_format_gets_no_warnings() -> None:
    found = check({**BYTES, **EVERY_EVENT_ARRIVES}, debezium=V370, postgres_major=18)
    assert mentioned(found) == ()
    assert worst(found) is Severity.OK
    assert mentioned(found, everything=True) == tuple(found) != ()


def test_settings_that_lose_events_are_critical_for_custom_outbox_formats_too() -> None:
    config = {**BYTES, **EVERY_EVENT_ARRIVES, "errors.tolerance": "all", "slot.drop.on.stop": "true"}
    config["value.converter"] = "org.apache.kafka.connect.storage.StringConverter"
    names = ("id", "topic", "message_key", "event_type", "payload")
    table = CapturedTable(tuple(TableColumn(name, "bytea", False) for name in names))
    found = mentioned(check(config, debezium=V370, postgres_major=18, table=table))
    lost = {one.code for one in found if one.kind is FindingKind.LOSES_EVENTS}
    assert {"errors_tolerance", "slot_drop_on_stop", "value_converter"} <= lost
    assert worst(list(found)) is Severity.CRITICAL


def test_poll_interval_is_reported_only_when_above_the_debezium_default() -> None:
    assert "poll_interval" not in codes({**BYTES, "poll.interval.ms": "100"})
    assert "poll_interval" in codes({**BYTES, "poll.interval.ms": "5000"})


def test_connector_check_gives_a_single_note_for_all_config_provider_references() -> None:
    found = [one.cause for one in check(REFERENCES, debezium=V370) if one.code == "references"]
    assert found == ["9 values are references and were not checked"]


OLD_NAMES: Final = [
    ({"slot.drop_on_stop": "false"}, "slot.drop.on.stop"),
    ({"schema.whitelist": "public"}, "schema.include.list=public"),
    ({"snapshot.mode": "never"}, "snapshot.mode=no_data"),
    ({"plugin.name": "wal2json"}, "plugin.name=pgoutput"),
    ({f"{ROUTER}debezium.expand.json.payload": "true"}, f"{ROUTER}table.expand.json.payload"),
    ({f"{ROUTER}debezium.op.invalid.behavior": "warn"}, f"{ROUTER}table.op.invalid.behavior"),
    ({f"{ROUTER}table.field.schema.version": "v"}, f"{ROUTER}table.field.event.schema.version"),
    ({"value.converter": renamed_rules.CONVERTER}, renamed_rules.CONVERTER_NOW),
]


@pytest.mark.parametrize(("change", "now"), OLD_NAMES, ids=[now for _, now in OLD_NAMES])
def test_a_renamed_debezium_option_is_reported_with_its_new_name(change: dict[str, str], now: str) -> None:
    sound = {**BYTES, **EVERY_EVENT_ARRIVES}
    found = mentioned(check({**sound, **change}, debezium=V370, postgres_major=18))
    assert [(one.code, now in str(one.next_step)) for one in found] == [("renamed_option", True)]


def test_a_typical_tutorial_connector_gets_only_warnings() -> None:
    findings = mentioned(check({**MIXED_CASE, "topic.prefix": "shop"}, debezium=V370))
    assert worst(list(findings)) is Severity.WARNING
    assert not [finding for finding in findings if "database.server.name" in finding.cause]
    assert all("=" in str(finding.next_step.advice) for finding in findings)


def test_a_connector_that_excludes_every_table_needs_no_include_list() -> None:
    assert "table_include_list" not in codes({**BASE, "table.exclude.list": ".*"})


@pytest.mark.parametrize(
    ("option", "sql_type", "fails"),
    [
        ("route.by.field", "integer", True),
        ("route.by.field", "public.kind_of_event", False),
        ("table.field.event.timestamp", "timestamp(3) with time zone", True),
        ("table.field.event.timestamp", "bigint", True),
        ("table.field.event.timestamp", "timestamp(6) without time zone", False),
    ],
)
def test_column_types_that_the_event_router_cannot_handle_are_critical(
    option: str, sql_type: str, fails: bool
) -> None:
    usual = [TableColumn(name, "text", False) for name in ("id", "aggregatetype", "aggregateid", "payload")]
    table = CapturedTable((*usual, TableColumn("other", sql_type, False)), name="public.outbox")
    findings = check({**BASE, "topic.prefix": "shop", ROUTER + option: "other"}, table=table)
    assert (worst(findings) is Severity.CRITICAL) == fails
