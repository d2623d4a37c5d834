"""The keys for other people's outboxes: what they render and refuse. They change nothing else."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from outbox_connectors.connector import router_records, strimzi
from outbox_connectors.connector.config_view import TableColumn
from outbox_connectors.connector.drift import drift
from outbox_connectors.connector.profile import on_brokers, render, render_for_oldest
from outbox_connectors.connector.router_records import RouterRecords, unsupported_parts
from outbox_connectors.connector.versions import Version
from outbox_connectors.connector.wire_form import deviations
from outbox_connectors.definition import Encoding
from outbox_connectors.definition_file import preserved_properties
from outbox_connectors.definition_file.loading import loads
from outbox_connectors.errors import DefinitionError, Failed, UsageError
from unit.connectors.definitions import FULL, MINIMAL, definition

RENDERED = json.loads((Path(__file__).parent / "rendered.json").read_text("utf-8"))
ADOPTED = definition("""
connect:
  adopted: true
  preserve: {database.password: secret, key.converter: absent, slot.name: "${file:/names:slot}"}
  config: {transforms: router, transforms.router.type: io.debezium.transforms.outbox.EventRouter}
""")
COLUMNS = {
    name: TableColumn(name, "text", True) for name in ("id", "aggregate_type", "aggregate_id", "payload")
}


@pytest.mark.parametrize("case", RENDERED)
def test_connector_config_with_the_default_record_format_matches_the_saved_snapshot(case: str) -> None:
    name, debezium, major = case.split()
    found = loads({"minimal": MINIMAL, "full": FULL}[name], source="", environ={})
    config = render(on_brokers(found, 1), debezium=Version.parse(debezium), postgres_major=int(major))
    assert [f"{key}={value}" for key, value in config.items()] == RENDERED[case]


def test_connector_properties_listed_under_preserve_keep_their_values_in_kafka_connect() -> None:
    rendered, preserve = render_for_oldest(ADOPTED), ADOPTED.connect.preserve
    stored = preserved_properties.to_store(rendered, preserve, {"database.password": "literal"})
    assert [stored.get(key) for key in preserve] == ["literal", None, "${file:/names:slot}"]
    assert preserved_properties.effective(stored, preserve) == rendered
    assert (
        preserved_properties.effective({**stored, "key.converter": "Other"}, preserve)["key.converter"]
        == "Other"
    )
    with pytest.raises(Failed, match="has no value for it"):
        preserved_properties.to_store(rendered, preserve, {})


@pytest.mark.parametrize(
    ("key", "routes"), [("errors.tolerance", False), ("transforms.router.route.topic.replacement", True)]
)
def test_overriding_a_default_on_an_adopted_connector_is_reported_as_drift(key: str, routes: bool) -> None:
    rendered = render_for_oldest(ADOPTED)
    assert (drift(ADOPTED, rendered, 18), deviations(rendered, ADOPTED)) == ((), ())
    assert [(one.key, one.routes) for one in drift(ADOPTED, {**rendered, key: "all"}, 18)] == [(key, routes)]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("record: {key: avro}", "one of plain, json, json_with_schema, other"),
        ("record: {expand_json: true}", "set record.value: json"),
        ("record: {headers: ['type:header:name']}", "use column or column:name"),
        ("connect: {preserve: {slot.name: absent}}", "only to an adopted connector"),
        ("connect: {adopted: true, preserve: {database.password: hunter2}}", "use absent, secret or"),
    ],
)
def test_invalid_record_or_preserve_settings_in_outbox_yaml_are_rejected_with_a_hint(
    text: str, said: str
) -> None:
    with pytest.raises(DefinitionError, match=said) as refused:
        definition(text)
    assert "hunter2" not in str(refused.value)


@pytest.mark.parametrize(
    ("record", "named"),
    [
        ("{headers: [gone]}", "there is no column gone"),
        ("{headers: [total]}", "column total is of type numeric(9,2)"),
        ("{headers: [], value: json_with_schema, envelope: [id]}", "record.envelope with json_with_schema"),
    ],
)
def test_an_unsupported_kafka_record_format_in_outbox_yaml_is_reported_with_the_reason(
    record: str, named: str
) -> None:
    columns = {**COLUMNS, "total": TableColumn("total", "numeric(9,2)", True)}
    (found,) = unsupported_parts(definition(f"record: {record}"), columns)
    assert found.startswith(named)


@pytest.mark.usefixtures("collected_garbage")
@pytest.mark.parametrize(
    "payload",
    [
        "[1]",
        '{"a": 18446744073709551616}',
        '{"a": [{"b": 1}, {"b": "x"}]}',
        '{"a":' * 5000 + "1" + "}" * 5000,
        None,
        '{"a": [[], [1]]}',
        '{"a": [[1], [null]]}',
        '{"a": [[{"b": 1}], [{"c": 1}]]}',
    ],
    ids=["array", "huge", "two types", "deep", "NULL with a default", "empty first", "nulls", "unlike"],
)
def test_a_payload_with_unpredictable_debezium_json_expansion_is_rejected(payload: str | None) -> None:
    expanded = definition("record: {headers: [], value: json, expand_json: true}")
    router = RouterRecords(expanded, {**COLUMNS, "payload": TableColumn("payload", "text", True, "'{}'")}, "")
    with pytest.raises(router_records.NoRecord):
        router.record({"id": "1", "aggregate_type": "order", "aggregate_id": "1"}, payload)


@pytest.mark.parametrize(
    ("old", "new", "is_same"),
    [
        ('"optional":false', '"optional":true', True),
        ('{"b":1,"c":null}', '{"c":null,"b":1}', True),
        ('"b":1', '"b":2', False),
        ("int32", "int64", False),
        ('"schema"', '"other"', False),
    ],
)
def test_comparing_debezium_expanded_json_ignores_only_field_order_and_optionality(
    old: str, new: str, is_same: bool
) -> None:
    expanded = router_records.expand('{"a": [{"b": 1}, {"c": 2}]}', "payload")
    assert expanded is not None
    ours = router_records.dumps({"schema": expanded[1], "payload": expanded[0]}).encode()
    theirs = ours.replace(old.encode(), new.encode())

    assert theirs != ours
    assert router_records.is_same_expansion(ours, theirs, Encoding.JSON_WITH_SCHEMA) is is_same


def test_strimzi_connectors_are_read_from_a_multi_document_yaml_file() -> None:
    config = render_for_oldest(definition())
    text = "---\n".join(
        ["kind: Secret\n", *(strimzi.as_yaml(strimzi.resource(n, config, "c")) for n in "ab")]
    )
    assert strimzi.read_connectors(text, "x.yaml") == [{"name": name, "config": config} for name in "ab"]
    assert strimzi.read_connectors("- 1", "x.yaml") == []
    with pytest.raises(UsageError):
        strimzi.read_connectors("{", "x.yaml")
