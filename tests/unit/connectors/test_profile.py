"""The profile: three tiers, two heartbeat forms, two payloads, and the user's last word."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from outbox_connectors.connector.profile import (
    known_losses,
    pattern,
    properties,
    protected_overrides,
    reasons,
    render,
)
from outbox_connectors.connector.versions import Version
from unit.connectors.definitions import definition

ROOT = Path(__file__).parents[3]
V36, V370, V371 = (Version.parse(text) for text in ("3.6.3.Final", "3.7.0.Final", "3.7.1.Final"))
OFF = "watch: {heartbeat_interval: off}\n"


def rendered(extra: str = "", debezium: Version = V370, major: int = 18) -> dict[str, str]:
    return render(definition(extra), debezium=debezium, postgres_major=major)


def test_debezium_versions_are_parsed_and_sorted_correctly() -> None:
    texts = [
        "3.6",
        "3.6.3.Final",
        "3.7.0-SNAPSHOT",
        "3.7.0.Alpha2",
        "3.7.0.Beta1",
        "3.7.0.CR1",
        "3.7.0.Final",
    ]
    texts += ["3.7.1.Final", "3.10.0.Final"]
    versions = [Version.parse(text) for text in texts]
    assert versions == sorted(versions)
    assert Version.parse("3.7") == V370
    assert str(V370) == "3.7.0.Final"
    assert [str(Version.parse(text)) for text in texts[3:7]] == texts[3:7]


COLUMNS = """\
outbox:
  table: app.Entries
  columns: {id: Id, aggregate_type: Kind, aggregate_id: "100% key", event_type: Type, payload: Body}
"""


def test_custom_column_names_are_passed_to_the_event_router() -> None:
    ours, theirs = rendered(), rendered(COLUMNS)
    router = "transforms.outbox."
    told = {
        f"{router}table.field.event.id": "Id",
        f"{router}table.field.event.key": "100% key",
        f"{router}table.field.event.payload": "Body",
        f"{router}route.by.field": "Kind",
        f"{router}table.fields.additional.placement": "Type:header:event_type",
    }
    assert {key: theirs.get(key) for key in told} == told
    changed = {key for key in {*ours, *theirs} if ours.get(key) != theirs.get(key)}
    content_type = {key for key in ours if "contentType" in key or "isTombstone" in key}
    assert not content_type & theirs.keys()
    assert changed - told.keys() - content_type == {
        "predicates",
        "transforms",
        "table.include.list",
        "predicates.isOutbox.pattern",
        "topic.creation.heartbeats.include",
    }


@pytest.mark.parametrize("override", ["transforms: outbox", "predicates: isOutbox"])
def test_overriding_transforms_or_predicates_omits_the_content_type_header(override: str) -> None:
    config = rendered(f"connect: {{config: {{{override}}}}}\n")
    assert not re.search("contentType|isTombstone", str(config))


def test_generated_connector_config_maps_no_headers_if_the_outbox_has_no_header_columns() -> None:
    columns = "outbox: {columns: {id: Id, aggregate_type: Kind, aggregate_id: Key, payload: Body}}\n"
    assert "transforms.outbox.table.fields.additional.placement" not in rendered(columns)
    own = 'connect: {config: {transforms.outbox.table.fields.additional.placement: "Type:header:kind"}}\n'
    assert (
        rendered(columns + own)["transforms.outbox.table.fields.additional.placement"] == "Type:header:kind"
    )


@pytest.mark.parametrize("text", ["", "x", "3", "v3.7"])
def test_an_invalid_version_string_is_rejected(text: str) -> None:
    with pytest.raises(ValueError):
        Version.parse(text)


def test_every_entry_of_the_connector_config_template_has_a_reason_and_valid_fields() -> None:
    for prop in properties():
        assert prop.why.endswith("."), prop.key
        assert prop.form in ("", "watch", "connector")
        assert prop.payload in ("", "jsonb", "bytea")
        assert all(isinstance(getattr(prop, name), str) for name in ("value", "since", "until")), prop.key


@pytest.mark.parametrize("debezium", [V36, V370, V371], ids=str)
@pytest.mark.parametrize("payload", ["jsonb", "bytea"])
@pytest.mark.parametrize("interval", ["10s", "off"])
def test_generated_connector_config_sets_each_property_only_once(
    debezium: Version, payload: str, interval: str
) -> None:
    form = "connector" if interval == "off" else "watch"
    keys = [prop.key for prop in properties() if prop.applies(form, payload, debezium)]
    assert len(keys) == len(set(keys))
    config = rendered(
        f"outbox: {{payload: {payload}}}\nwatch: {{heartbeat_interval: {interval}}}\n", debezium
    )
    assert not any(re.search(r"\{(?!env:|routedByValue)", value) for value in config.values())


def test_connector_captures_the_heartbeat_table_when_the_watch_sends_heartbeats() -> None:
    config = rendered()
    assert config["heartbeat.interval.ms"] == "0"
    assert config["table.include.list"] == r"public\.outbox,public\.outbox_heartbeat"
    assert "heartbeat.action.query" not in config


def test_connector_writes_the_heartbeat_table_when_watch_heartbeats_are_off() -> None:
    config = rendered(OFF)
    assert config["heartbeat.interval.ms"] == "10000"
    assert 'INSERT INTO "public"."outbox_heartbeat"' in config["heartbeat.action.query"]
    assert (
        config["topic.creation.heartbeats.include"]
        == r"shop\.public\.outbox_heartbeat,__debezium-heartbeat\.shop"
    )


def test_generated_connector_config_has_more_frequent_heartbeats_on_debezium_3_6() -> None:
    assert rendered(OFF, V36)["heartbeat.interval.ms"] == "1000"
    assert rendered(OFF, V371)["heartbeat.interval.ms"] == "10000"


def test_known_data_loss_bugs_are_reported_when_the_connector_sends_heartbeats() -> None:
    assert known_losses(definition(), debezium=V36) == ()
    (old,) = known_losses(definition(OFF), debezium=V36)
    (new,) = known_losses(definition(OFF), debezium=V371)
    assert "the last commit that the connector stored" in old.cause
    assert "between a transaction's BEGIN and its first row" in new.cause


def test_bytea_payloads_use_the_binary_converter_with_a_json_delegate() -> None:
    config = rendered("outbox: {payload: bytea}\n")
    assert config["value.converter"] == "io.debezium.converters.BinaryDataConverter"
    delegate = "value.converter.delegate.converter.type"
    assert config[delegate] == "org.apache.kafka.connect.json.JsonConverter"
    assert config[f"{delegate}.schemas.enable"] == "false"
    assert not any(key.startswith(delegate) for key in rendered())


def test_table_and_topic_names_are_escaped_in_regexes_of_the_generated_connector_config() -> None:
    config = rendered("outbox: {table: my-schema.out_box}\nconnect: {topic_prefix: a.b}\n")
    assert config["table.include.list"] == r"my-schema\.out_box,my-schema\.out_box_heartbeat"
    assert config["predicates.isOutbox.pattern"] == r"a\.b\.my-schema\.out_box"
    assert config["topic.creation.heartbeats.include"] == r"a\.b\.my-schema\.out_box_heartbeat"


def test_a_name_escaped_for_a_connector_config_regex_matches_only_itself() -> None:
    name = r"a.b$c^d|e*f+g?h(i)[j]{k}\l-m"
    assert re.fullmatch(pattern(name), name)
    assert not re.fullmatch(pattern("a.b"), "axb")


def test_slot_failover_is_enabled_by_default_only_from_postgres_17() -> None:
    assert rendered(major=17)["slot.failover"] == "true"
    assert rendered(major=16)["slot.failover"] == "false"


def test_topics_with_custom_settings_get_a_separate_topic_creation_group() -> None:
    config = rendered(
        "  defaults: {partitions: 4, replication_factor: 3, config: {retention.ms: 1}}\n"
        "  aggregates: {order: {}, a.b: {partitions: 12, config: {cleanup.policy: compact}}}\n"
    )
    assert config["topic.creation.groups"] == "heartbeats,aggregate_a_b"
    assert config["topic.creation.default.partitions"] == "4"
    assert config["topic.creation.default.retention.ms"] == "1"
    group = "topic.creation.aggregate_a_b."
    assert {key: value for key, value in config.items() if key.startswith(group)} == {
        f"{group}include": r"outbox\.event\.a\.b",
        f"{group}partitions": "12",
        f"{group}replication.factor": "3",
        f"{group}retention.ms": "1",
        f"{group}cleanup.policy": "compact",
    }
    assert config["topic.creation.heartbeats.replication.factor"] == "3"


def test_topic_template_is_converted_to_the_event_router_replacement() -> None:
    config = rendered("  topic: ev.{aggregate_type}.v1\n")
    assert config["transforms.outbox.route.topic.replacement"] == "ev.${routedByValue}.v1"


def test_generated_connector_config_omits_optional_tls_settings_by_default() -> None:
    assert not any(key.startswith("database.ssl") for key in rendered() if key != "database.sslmode")


def test_user_config_overrides_the_generated_connector_properties() -> None:
    config = rendered("connect: {config: {poll.interval.ms: 50, errors.tolerance: all, my.own: x}}\n")
    assert (config["poll.interval.ms"], config["errors.tolerance"], config["my.own"]) == ("50", "all", "x")


def test_overriding_a_safety_critical_connector_property_in_outbox_yaml_is_reported() -> None:
    config = "{poll.interval.ms: 50, errors.tolerance: all, slot.name: x, plugin.name: pgoutput}"
    own = definition(f"connect: {{config: {config}}}\n")
    slot, tolerance = protected_overrides(own, debezium=V370, postgres_major=18)
    assert "connect.config sets errors.tolerance=all. With errors.tolerance=all, a row" in tolerance.cause
    assert str(tolerance.next_step.advice) == "remove it: outboxctl then sets none"
    assert str(slot.next_step).startswith("set postgres.slot instead")


def test_a_default_outbox_yaml_gets_no_warning_about_overridden_connector_properties() -> None:
    assert protected_overrides(definition(), debezium=V370, postgres_major=18) == ()


def test_every_property_of_the_generated_connector_config_has_an_explanation() -> None:
    own = definition("connect: {config: {poll.interval.ms: 50, producer.override.sasl.jaas.config: x}}\n")
    found = reasons(own, debezium=V370, postgres_major=18)
    assert [reason.key for reason in found] == list(render(own, debezium=V370, postgres_major=18))
    assert all(reason.why for reason in found)
    by_key = {reason.key: reason for reason in found}
    assert by_key["poll.interval.ms"].overridden
    assert by_key["plugin.name"].protects
    assert by_key["producer.override.sasl.jaas.config"].value == "***"
    assert by_key["database.password"].value == "${env:CDC}"


def test_the_reference_docs_list_every_generated_connector_property() -> None:
    reference = (ROOT / "docs/reference/connector.md").read_text("utf-8")
    rows = re.findall(r"^\| `([a-zA-Z.]+)` \| (.*?) \| (.*) \|$", reference, re.MULTILINE)
    listed = {(key, why) for key, _, why in rows}
    missing = [prop.key for prop in properties() if (prop.key, prop.why) not in listed]
    assert missing == []
