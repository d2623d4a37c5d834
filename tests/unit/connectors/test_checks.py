"""Each finding fires on the mistake it is about and on nothing that the profile renders."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest

from outbox_connectors.checks import CapturedTable, Severity, TableColumn, check, retention, value_rules
from outbox_connectors.connector.profile import render
from outbox_connectors.connector.versions import Version
from outbox_connectors.definition import TopicSpec
from outbox_connectors.findings import FindingKind, worst
from outbox_connectors.record import COLUMNS
from unit.connectors.definitions import definition

PACKAGE = Path(value_rules.__file__).parent
V36, V370, V371 = (Version.parse(text) for text in ("3.6.3.Final", "3.7.0.Final", "3.7.1.Final"))
ROUTER = "transforms.outbox."
PLACEMENT = ROUTER + "table.fields.additional.placement"

GOOD = render(definition(), debezium=V370, postgres_major=18)
BINARY = render(definition("outbox: {payload: bytea}\n"), debezium=V370, postgres_major=18)
HEARTBEAT = render(definition("watch: {heartbeat_interval: off}\n"), debezium=V370, postgres_major=18)

Change = dict[str, str | None]


def changed(config: dict[str, str], change: Change) -> dict[str, str]:
    """Apply a change; None removes the key."""
    merged = {**config, **change}
    return {key: value for key, value in merged.items() if value is not None}


def fires(code: str, config: dict[str, str], change: Change, debezium: Version = V370) -> None:
    found = check(changed(config, change), debezium=debezium, postgres_major=18)
    assert code in {finding.code for finding in found}
    for finding in found:
        assert finding.cause
        assert finding.next_step
        assert finding.source
        assert "\n" not in finding.cause + str(finding.next_step)


CASES: list[tuple[str, Change]] = [
    ("connector_class", {"connector.class": "io.debezium.connector.mysql.MySqlConnector"}),
    ("tasks_max", {"tasks.max": "4"}),
    ("placement", {PLACEMENT: GOOD[PLACEMENT] + ",id:header"}),
    ("plugin_name", {"plugin.name": None}),
    ("plugin_name", {"plugin.name": "decoderbufs"}),
    ("slot_drop_on_stop", {"slot.drop.on.stop": "true"}),
    ("publication_autocreate", {"publication.autocreate.mode": None}),
    ("publication_autocreate", {"publication.autocreate.mode": "filtered"}),
    ("lsn_flush_mode", {"lsn.flush.mode": "connector_and_driver"}),
    ("lsn_flush_mode", {"lsn.flush.mode": "manual"}),
    ("flush_lsn_source", {"flush.lsn.source": "false"}),
    ("lsn_flush_timeout", {"lsn.flush.timeout.action": "ignore"}),
    ("transaction_metadata", {"provide.transaction.metadata": "true"}),
    ("errors_tolerance", {"errors.tolerance": "all"}),
    ("event_failures", {"event.processing.failure.handling.mode": "skip"}),
    ("conversion_failures", {"event.converting.failure.handling.mode": None}),
    ("logged_payloads", {"errors.log.include.messages": "true"}),
    ("guardrail", {"guardrail.collections.limit.action": None}),
    ("guardrail", {"guardrail.collections.max": "0"}),
    ("extended_headers", {"extended.headers.enabled": None}),
    ("tombstones_on_delete", {"tombstones.on.delete": None}),
    ("producer_acks", {"producer.override.acks": "1"}),
    ("producer_idempotence", {"producer.override.max.in.flight.requests.per.connection": "5"}),
    ("key_converter", {"key.converter": "org.apache.kafka.connect.json.JsonConverter"}),
    ("key_converter", {"key.converter": None}),
    ("header_converter", {"header.converter": "org.apache.kafka.connect.json.JsonConverter"}),
    ("topic_prefix", {"topic.prefix": None}),
    ("slot_name", {"slot.name": None}),
    ("slot_name", {"slot.name": "My-Slot"}),
    ("publication_name", {"publication.name": None}),
    ("table_include_list", {"table.include.list": None}),
    ("table_include_list", {"table.include.list": "outbox"}),
    ("table_regex", {"table.include.list": "public.outbox"}),
    ("skipped_inserts", {"skipped.operations": "c,u"}),
    ("snapshot_mode", {"snapshot.mode": None}),
    ("snapshot_mode", {"snapshot.mode": "when_needed"}),
    ("snapshot_threads", {"snapshot.mode": "initial", "snapshot.max.threads": "4"}),
    ("offset_mismatch_strategy", {"offset.mismatch.strategy": "trust_slot"}),
    ("offset_mismatch_strategy", {"offset.mismatch.strategy": "trust_offset"}),
    ("offset_mismatch_strategy", {"offset.mismatch.strategy": "no_validaton"}),
    ("slot_retry_delay", {"slot.retry.delay.ms": None}),
    ("unlimited_retries", {"errors.max.retries": None}),
    ("unlimited_retries", {"errors.max.retries": "-5"}),
    ("poll_interval", {"poll.interval.ms": None}),
    ("queue_bytes", {"max.queue.size.in.bytes": None}),
    ("queue_size", {"max.queue.size": "2048"}),
    ("status_interval", {"status.update.interval.ms": "60000"}),
    ("request_limit", {"producer.override.max.request.size": "10000"}),
    ("topic_limit", {"topic.creation.default.max.message.bytes": "500000"}),
    ("max_block", {"producer.override.max.block.ms": "5000"}),
    (
        "topic_creation",
        {"topic.creation.default.partitions": None, "topic.creation.default.replication.factor": None},
    ),
    ("topic_creation", {"topic.creation.default.replication.factor": None}),
    ("literal_secret", {"database.password": "hunter2"}),
    ("literal_secret", {"producer.override.sasl.jaas.config": "... password='x';"}),
    ("no_tls", {"database.hostname": "db.example.org"}),
    ("no_tls", {"database.hostname": "db.example.org", "database.sslmode": "require"}),
    ("no_tls", {"database.hostname": "127.example.org", "database.sslmode": "verify-ca"}),
    ("no_tls", {"database.hostname": "2001:db8::1"}),
    ("unchecked_option", {"slot.stream.params": "proto_version=2"}),
    ("unchecked_option", {"column.exclude.list": "public.outbox.payload"}),
    ("misspelt_value", {"read.only": "ture"}),
    ("misspelt_option", {"poll.intervals.ms": "10"}),
    ("misspelt_option", {"slotname": "x"}),
    ("bare_heartbeat", {"heartbeat.interval.ms": "10000"}),
    ("heartbeat_query_unused", {"heartbeat.action.query": "SELECT 1"}),
    (
        "heartbeat_query",
        {"heartbeat.interval.ms": "10000", "heartbeat.action.query": "UPDATE hb SET t=1"},
    ),
    (
        "heartbeat_query",
        {
            "heartbeat.interval.ms": "10000",
            "heartbeat.action.query": "SELECT pg_logical_emit_message(true, 'x', '')",
        },
    ),
    ("heartbeat_too_often", {"heartbeat.interval.ms": "5000"}),
    ("excluded_heartbeats", {"table.include.list": r"public\.outbox", "message.prefix.exclude.list": "x"}),
    ("no_heartbeat", {"table.include.list": r"public\.outbox"}),
    ("message_prefixes", {"message.prefix.include.list": "x"}),
    ("foreign_messages", {"message.prefix.exclude.list": None}),
    ("no_router", {"transforms": None}),
    ("unlisted_alias", {"transforms": "outBox", "transforms.outBox.type": "x"}),
    ("untyped_alias", {"transforms": "outbox,other"}),
    ("unknown_router_key", {ROUTER + "route.topic.replacment": "x"}),
    ("no_predicate", {ROUTER + "predicate": None}),
    ("undefined_predicate", {ROUTER + "predicate": "isOutbx"}),
    ("predicate_pattern", {"predicates.isOutbox.pattern": "outbox"}),
    ("predicate_pattern", {ROUTER + "negate": "true"}),
    ("placement", {PLACEMENT: GOOD[PLACEMENT] + ",x:haeder:x"}),
    ("placement", {PLACEMENT: GOOD[PLACEMENT] + ",x"}),
    ("placement", {PLACEMENT: GOOD[PLACEMENT] + ",x:envelope"}),
    ("placement", {PLACEMENT: GOOD[PLACEMENT] + ",x:partition"}),
    ("placement", {PLACEMENT: GOOD[PLACEMENT] + ",id:header:id"}),
    ("contract_headers", {PLACEMENT: "event_type:header:event_type"}),
    ("contract_headers", {PLACEMENT: ",".join(reversed(GOOD[PLACEMENT].split(",")))}),
    ("router_value", {ROUTER + "table.op.invalid.behavior": "fatel"}),
    ("op_invalid_behavior", {ROUTER + "table.op.invalid.behavior": None}),
    ("route_regex", {ROUTER + "route.topic.regex": "("}),
    ("route_regex", {ROUTER + "route.topic.regex": "x(?<routedByValue>.*)"}),
    ("route_regex", {ROUTER + "route.topic.replacement": "outbox.${routedByVal}"}),
    ("contract_columns", {ROUTER + "route.by.field": None}),
    ("contract_columns", {ROUTER + "table.field.event.id": "event_id"}),
    ("expand_json", {ROUTER + "table.expand.json.payload": "true"}),
    ("timestamp_column", {ROUTER + "table.field.event.timestamp": "occurred_at"}),
    (
        "unwrap_before_router",
        {
            "transforms": "unwrap,outbox",
            "transforms.unwrap.type": "io.debezium.transforms.ExtractNewRecordState",
        },
    ),
    ("value_converter", {"value.converter": "org.apache.kafka.connect.json.JsonConverter"}),
    ("value_converter", {"value.converter": None}),
    ("renamed_option", {"topic.prefix": None, "database.server.name": "shop"}),
    ("renamed_option", {ROUTER + "debezium.expand.json.payload": "true"}),
    ("renamed_option", {"value.converter": "io.debezium.converters.ByteBufferConverter"}),
    ("renamed_option", {"plugin.name": "wal2json"}),
]


@pytest.mark.parametrize(("code", "change"), CASES)
def test_each_connector_misconfiguration_is_reported(code: str, change: Change) -> None:
    fires(code, GOOD, change)


BINARY_CASES: list[tuple[str, Change]] = [
    ("no_delegate", {"value.converter.delegate.converter.type": None}),
    ("binary_mode", {"binary.handling.mode": "base64"}),
]


@pytest.mark.parametrize(("code", "change"), BINARY_CASES)
def test_connector_misconfigurations_for_a_bytea_payload_are_reported(code: str, change: Change) -> None:
    fires(code, BINARY, change)


def test_heartbeats_without_an_action_query_are_critical_only_on_debezium_3_6() -> None:
    bare = changed(HEARTBEAT, {"heartbeat.action.query": None})
    for version, severity in ((V36, Severity.CRITICAL), (V370, Severity.WARNING), (V371, Severity.WARNING)):
        found = {f.code: f.severity for f in check(bare, debezium=version)}
        assert found["bare_heartbeat"] is severity


def test_connector_check_warns_about_the_debezium_default_of_publishing_all_tables() -> None:
    tables = {"connector.class": "PostgresConnector", "plugin.name": "pgoutput", "topic.prefix": "shop"}
    assert [(f.code, f.severity) for f in check(tables)] == [("all_tables", Severity.WARNING)]
    assert not check(tables | {"publication.autocreate.mode": "filtered"})
    assert not check(tables | {"snapshot.mode": "initial_only"})


@pytest.mark.parametrize(
    "body", [r"\p{Alpha}+", r"\w+\z", r"[a-z&&[^x]]+", r"\h*\w+", r"o(?i)\w+", r"[\w-.]+"]
)
def test_a_route_regex_with_java_only_syntax_is_accepted(body: str) -> None:
    config = changed(GOOD, {ROUTER + "route.topic.regex": f"(?<routedByValue>{body})"})
    assert not [f for f in check(config) if f.severity is not Severity.OK]


@pytest.mark.parametrize(("excluded", "is_reported"), [("heartbeat", True), ("(heartbeat|signal)", False)])
def test_a_predicate_that_sends_another_table_to_the_event_router_is_reported(
    excluded: str, is_reported: bool
) -> None:
    change: Change = {
        f"predicates.{GOOD[ROUTER + 'predicate']}.pattern": f"(?!.*{excluded}$).*",
        "table.include.list": r"public\.outbox,public\.signal",
    }
    assert ("no_predicate" in {finding.code for finding in check(changed(GOOD, change))}) is is_reported


def test_connector_check_reports_slot_failover_enabled_before_postgres_17() -> None:
    assert "slot_failover" in {f.code for f in check(GOOD, postgres_major=16)}
    assert "slot_failover" not in {f.code for f in check(GOOD, postgres_major=17)}


@pytest.mark.parametrize("debezium", [V36, V370, V371], ids=str)
@pytest.mark.parametrize("interval", ["10s", "off"])
@pytest.mark.parametrize("payload", ["jsonb", "bytea"])
@pytest.mark.parametrize("partition", ["none", "daily"])
@pytest.mark.parametrize("major", [14, 18])
def test_generated_connector_configs_pass_all_checks(
    debezium: Version, interval: str, payload: str, partition: str, major: int
) -> None:
    extra = f"outbox: {{payload: {payload}, partition: {partition}, table: My-Schema.Out_box}}\n"
    extra += f"watch: {{heartbeat_interval: {interval}}}\n"
    extra += "connect: {topic_prefix: a.b}\n"
    config = render(definition(extra), debezium=debezium, postgres_major=major)
    table = replace(TABLE, columns=with_column("payload", sql_type=payload), partitioned=partition != "none")
    assert check(config, debezium=debezium, postgres_major=major, table=table) == []


# -- the table ---------------------------------------------------------------------------------------

TABLE = CapturedTable(
    tuple(
        TableColumn(c.name, c.sql_type.replace("timestamptz", "timestamp with time zone"), c.nullable)
        for c in COLUMNS
    )
)


def with_column(
    name: str, *, sql_type: str | None = None, nullable: bool | None = None, default: str = ""
) -> tuple[TableColumn, ...]:
    return tuple(
        TableColumn(
            c.name,
            sql_type if sql_type and c.name == name else c.sql_type,
            nullable if nullable is not None and c.name == name else c.nullable,
            default if c.name == name else "",
        )
        for c in TABLE.columns
    )


TABLE_CASES = [
    ("missing_column", replace(TABLE, columns=TABLE.columns[1:])),
    ("column_type", replace(TABLE, columns=with_column("occurred_at", sql_type="timestamp"))),
    ("column_type", replace(TABLE, columns=with_column("payload", sql_type="text"))),
    ("default_on_nullable", replace(TABLE, columns=with_column("headers", default="'[]'::jsonb"))),
    ("nullable_column", replace(TABLE, columns=with_column("aggregate_id", nullable=True))),
    ("no_row_trigger", replace(TABLE, has_row_trigger=False)),
    ("partition_root", replace(TABLE, partitioned=True, publishes_via_root=False)),
    ("value_converter", replace(TABLE, columns=with_column("payload", sql_type="bytea"))),
]


@pytest.mark.parametrize(("code", "table"), TABLE_CASES)
def test_each_outbox_table_schema_problem_is_reported(code: str, table: CapturedTable) -> None:
    assert code in {finding.code for finding in check(GOOD, debezium=V370, table=table)}


@pytest.mark.parametrize(
    ("captured", "cause"),
    [
        ("public.outbox.*", ""),
        ("public.outbox", "no event arrives"),
        ("public.outbox_2020", "public.outbox_2021"),
        ("public.outbox_2020,public.outbox_2021", "public.outbox_2022"),
    ],
)
def test_partitions_not_matched_by_the_table_include_list_are_reported(captured: str, cause: str) -> None:
    partitions = ("public.outbox_2020", "public.outbox_2021")
    table = replace(TABLE, partitioned=True, publishes_via_root=False, partitions=partitions)
    found = check({**GOOD, "table.include.list": captured}, debezium=V370, table=table)
    assert [one.cause.endswith(cause) for one in found if one.code == "partition_root"] == [True] * bool(
        cause
    )


@pytest.mark.parametrize(("debezium", "is_harmless"), [(None, False), (V370, False), (V371, True)])
def test_a_missing_trigger_on_a_custom_outbox_table_is_harmless_from_debezium_3_7_1(
    debezium: Version | None, is_harmless: bool
) -> None:
    table = replace(TABLE, columns=TABLE.columns[1:], has_row_trigger=False)
    findings = check(GOOD, debezium=debezium, table=table, own_format=True)
    kinds = {finding.code: finding.kind for finding in findings}
    assert (kinds["no_row_trigger"] is FindingKind.DIFFERS) == is_harmless


@pytest.mark.parametrize(
    ("query", "may_stay"),
    [("UPDATE hb SET t=1", True), ("SELECT pg_logical_emit_message(true, 'x', '')", False)],
)
def test_connector_check_never_advises_keeping_a_heartbeat_query_that_loses_rows(
    query: str, may_stay: bool
) -> None:
    config = GOOD | {"heartbeat.interval.ms": "10000", "heartbeat.action.query": query}
    (finding,) = [
        one for one in check(config, debezium=V370, own_format=True) if one.code == "heartbeat_query"
    ]
    assert ("no change is needed" in str(finding.next_step.advice)) == may_stay


def test_the_standard_outbox_table_passes_all_checks() -> None:
    assert check(GOOD, debezium=V370, postgres_major=18, table=TABLE) == []


def test_outbox_table_check_accepts_a_default_value_on_a_not_null_column() -> None:
    table = replace(TABLE, columns=with_column("event_version", default="1"))
    assert check(GOOD, debezium=V370, table=table) == []


def test_a_missing_outbox_trigger_is_a_warning_instead_of_critical_from_debezium_3_7_1() -> None:
    table = replace(TABLE, has_row_trigger=False)
    assert [f.severity for f in check(GOOD, debezium=V370, table=table)] == [Severity.CRITICAL]
    assert [f.severity for f in check(GOOD, debezium=V371, table=table)] == [Severity.WARNING]


# -- releases and bookkeeping ------------------------------------------------------------------------


def test_topic_retention_must_be_longer_than_outbox_retention() -> None:
    assert retention(definition("outbox: {retention: 7 days}\n")) == []  # as the broker says
    topics = "  defaults: {config: {retention.ms: %s}}\n  aggregates: {order: {config: {retention.ms: %s}}}\n"
    made = definition(topics % (604_800_001, 604_800_000) + "outbox: {retention: 7 days}\n")
    assert [(found.code, "outbox.event.order keeps" in found.cause) for found in retention(made)] == [
        ("short_retention", True)
    ]
    assert retention(definition(topics % (-1, -1) + "outbox: {retention: 7 days}\n")) == []


def test_a_size_limited_topic_is_reported_as_having_short_retention() -> None:
    topics = "  aggregates: {order: {config: {retention.bytes: %s, cleanup.policy: %s}}}\n"
    [found] = retention(definition(topics % (1000, "delete")))
    assert (found.code, "retention.bytes=1000" in found.cause) == ("short_retention", True)
    assert retention(definition(topics % (-1, "delete"))) == []
    assert retention(definition(topics % (1000, "compact"))) == []
    assert retention(definition(topics % (1000, "delete") + "outbox: {prune_expired: true}\n")) == []


def test_short_topic_retention_is_reported_for_a_relay_only_if_rows_are_kept() -> None:
    topics = "  aggregates: {order: {config: {retention.ms: 1000}}}\n"
    [found] = retention(definition(topics), relayed=True)
    assert "expired while unverified" in found.cause
    assert retention(definition(topics + "outbox: {rows: deleted}\n"), relayed=True) == []


def test_retention_check_reports_a_topic_with_unreadable_settings_as_not_checked() -> None:
    [found] = retention(definition(""), [TopicSpec("hidden", 1, 1, {})])
    assert (found.code, "hidden" in found.cause) == ("topics_not_checked", True)


def test_connector_check_lists_the_most_severe_finding_first() -> None:
    found = check({})
    assert found[0].severity is Severity.CRITICAL
    assert worst(found) is Severity.CRITICAL
    assert worst([]) is Severity.OK


def test_connector_findings_do_not_include_a_literal_password() -> None:
    found = check(changed(GOOD, {"database.password": "hunter2"}))
    assert all("hunter2" not in finding.cause + str(finding.next_step) for finding in found)


# -- connectors of another contract ------------------------------------------------------------------

FOREIGN = {
    "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
    "plugin.name": "pgoutput",
    "topic.prefix": "crm",
    "slot.name": "crm",
    "publication.name": "crm",
    "publication.autocreate.mode": "filtered",
    "table.include.list": "public.crm_outboxrecord",
    "transforms": "outbox",
    "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
    "transforms.outbox.table.field.event.key": "message_key",
    "transforms.outbox.route.by.field": "topic",
    "transforms.outbox.table.fields.additional.placement": "id:header:ce_id,event_type:header:ce_type",
    "key.converter": "org.apache.kafka.connect.storage.StringConverter",
    "value.converter": "io.debezium.converters.BinaryDataConverter",
}
THEIRS = CapturedTable(
    tuple(
        TableColumn(name, kind, False)
        for name, kind in (
            ("id", "uuid"),
            ("topic", "character varying(255)"),
            ("message_key", "character varying(255)"),
            ("event_type", "character varying(255)"),
            ("payload", "bytea"),
        )
    )
)
CONVERTERS = (
    "io.debezium.converters.ByteBufferConverter",
    "io.debezium.converters.BinaryDataConverter",
    "io.debezium.converters.ByteArrayConverter",
    "org.apache.kafka.connect.converters.ByteArrayConverter",
    "io.apicurio.registry.utils.converter.AvroConverter",
    "com.example.Unknown",
    "org.apache.kafka.connect.json.JsonConverter",
    None,
)


@pytest.mark.parametrize("table", [None, THEIRS], ids=["unreachable", "seen"])
@pytest.mark.parametrize("converter", CONVERTERS)
def test_advice_never_suggests_string_converter_for_a_possibly_binary_payload(
    converter: str | None, table: CapturedTable | None
) -> None:
    config = changed(FOREIGN, {"value.converter": converter})
    for found in check(config, debezium=V370, postgres_major=18, table=table):
        assert "set value.converter=org.apache.kafka.connect.storage.StringConverter" not in str(
            found.next_step
        )


def test_using_the_string_converter_for_a_bytea_payload_is_critical_and_a_fix_is_given() -> None:
    text = changed(FOREIGN, {"value.converter": "org.apache.kafka.connect.storage.StringConverter"})
    found = next(f for f in check(text, table=THEIRS) if f.code == "value_converter")
    assert found.severity is Severity.CRITICAL
    assert "set value.converter=io.debezium.converters.BinaryDataConverter" in str(found.next_step)
    assert "delegate.converter.type=org" in str(found.next_step)


@pytest.mark.parametrize("table", [None, THEIRS], ids=["unreachable", "seen"])
def test_a_custom_outbox_schema_is_accepted_without_advice_to_use_standard_columns(
    table: CapturedTable | None,
) -> None:
    for found in check(FOREIGN, debezium=V370, postgres_major=18, table=table):
        assert "aggregate_id" not in str(found.next_step)
        assert "occurred_at" not in str(found.next_step)
        if found.code.startswith("contract_"):
            assert (found.severity, found.kind) == (Severity.OK, FindingKind.DIFFERS)
            assert "set " not in str(found.next_step)


def test_a_configured_column_missing_from_a_custom_outbox_is_critical() -> None:
    wrong = {**FOREIGN, "transforms.outbox.table.field.event.key": "aggregate_id"}
    found = [f for f in check(wrong, table=THEIRS) if f.code == "missing_column"]
    assert [(f.severity, "message_key" in str(f.next_step)) for f in found] == [(Severity.CRITICAL, True)]


def test_connector_check_skips_values_from_kafka_config_providers_and_says_so() -> None:
    keys = ("database.hostname", "topic.prefix", "slot.name", "table.include.list", "value.converter")
    config = {**FOREIGN, **dict.fromkeys(keys, "${file:/run/s.properties:x}")}
    found = check({**config, "database.password": "${env:P}"}, debezium=V370)
    for key in keys:
        assert not [f for f in found if f.code != "references" and f"{key}=" in f.cause + str(f.next_step)]
    notes = [f for f in found if f.code == "references"]
    assert [(f.severity, f.cause) for f in notes] == [
        (Severity.OK, "6 values are references and were not checked")
    ]


def test_connector_check_accepts_a_negated_transform_predicate_that_matches_the_outbox() -> None:
    change: Change = {"predicates.isOutbox.pattern": "__debezium-heartbeat.*", ROUTER + "negate": "true"}
    assert "predicate_pattern" not in {f.code for f in check(changed(GOOD, change))}


def test_every_connector_finding_code_has_a_test_case() -> None:
    sources = "".join(path.read_text("utf-8") for path in PACKAGE.glob("*.py"))
    codes = set(re.findall(r"mistake\(\s*\"([^\"]+)\"", sources))
    codes |= {expectation.code for expectation in value_rules.EXPECTATIONS}
    codes |= {"topic_prefix", "slot_name", "publication_name"}
    tested = {code for code, _ in (*CASES, *BINARY_CASES)} | {code for code, _ in TABLE_CASES}
    tested |= {
        "references",
        "all_tables",
        "slot_failover",
        "old_debezium",  # this and the next in test_versions.py
        "unsupported_version",
        "short_retention",
        "heartbeat_rejected",
        "tombstone_rejected",
        "plain_http_login",  # in tests/integration/provision/test_unprotected_logins.py
    }
    assert codes == tested


@pytest.mark.parametrize("key", sorted(GOOD))
def test_connector_check_does_not_warn_about_a_value_from_a_kafka_config_provider(key: str) -> None:
    found = check({**GOOD, key: "${env:VALUE}"}, debezium=V370, postgres_major=18)
    assert {f.code for f in found} <= {"references"}


def test_connector_check_reports_a_literal_password_next_to_a_config_provider_reference() -> None:
    fires("literal_secret", GOOD, {"value.converter.schema.registry.url": "https://ada:plain@${env:HOST}/"})


def test_a_config_provider_reference_does_not_hide_errors_in_other_connector_properties() -> None:
    fires("slot_name", GOOD, {"slot.name": "Not-Valid", "name": "${env:NAME}"})  # "is not a valid slot name"


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, [Severity.CRITICAL]),
        ({"errors.tolerance": "all"}, [Severity.WARNING]),
        ({"tombstones.on.delete": "false"}, []),
        ({"skipped.operations": "d"}, []),
        ({"transforms.mask.predicate": "isLive"}, []),
        ({"transforms.first.delete.tombstone.handling.mode": "rewrite"}, []),
        ({"transforms.first.type": "org.apache.kafka.connect.transforms.Filter"}, []),
        ({"transforms.first.type": "com.example.Unknown"}, []),
    ],
)
def test_a_transformation_that_would_fail_on_tombstones_is_reported(
    change: Change, expected: list[Severity]
) -> None:
    config = {
        "transforms": "first,mask",
        "transforms.first.type": "io.debezium.transforms.ExtractNewRecordState",
        "transforms.mask.type": "org.apache.kafka.connect.transforms.MaskField$Value",
    }
    findings = check(changed(config, change), debezium=V371)
    assert [finding.severity for finding in findings if finding.code == "tombstone_rejected"] == expected
