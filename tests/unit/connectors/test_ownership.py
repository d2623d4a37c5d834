"""Who made a connector, and which of them a heartbeat would stop."""

from __future__ import annotations

from dataclasses import replace

import pytest

from outbox_connectors.connector.config_view import View
from outbox_connectors.connector.ownership import foreign_properties, why_foreign, why_no_heartbeat
from outbox_connectors.connector.profile import render
from outbox_connectors.connector.versions import Version
from outbox_connectors.definition import Capture, Ownership
from outbox_connectors.errors import UsageError
from unit.connectors.definitions import definition

DEFINITION = definition()
OURS = render(DEFINITION, debezium=Version(3, 7), postgres_major=18)


def test_a_connector_created_by_apply_is_recognized_and_can_receive_heartbeats() -> None:
    for form in (DEFINITION, definition("outbox: {payload: bytea}\n")):
        for debezium in (Version(3, 6), Version(3, 7, 1)):
            live = render(form, debezium=debezium, postgres_major=14)
            assert foreign_properties(form, live) == ()
            assert why_foreign(form, live) is None
            assert why_no_heartbeat(form, live, True) is None


@pytest.mark.parametrize(
    ("key", "value", "why"),
    [
        ("table.include.list", r"public\.outbox", "does not capture table public.outbox_heartbeat"),
        ("table.include.list", "${file:/x:tables}", "is a reference"),
        ("predicates.isOutbox.pattern", ".*", "transformation outbox of"),
        ("transforms.outbox.negate", "true", "transformation outbox of"),
        ("transforms", "outbox,key", "transformation key of"),
        ("topic.delimiter", "_", "topic.delimiter of"),
        ("topic.prefix", "theirs", "topic.prefix of connector"),
        ("slot.name", "theirs", "slot.name of connector"),
        ("database.dbname", "theirs", "database.dbname of connector"),
        ("transforms.outbox.predicate", "", "transformation outbox of"),
        (
            "value.converter",
            "org.apache.kafka.connect.converters.ByteArrayConverter",
            "cannot write a heartbeat",
        ),
        ("value.converter", "io.debezium.converters.BinaryDataConverter", "cannot write a heartbeat"),
    ],
)
def test_no_heartbeats_are_sent_to_a_connector_that_might_fail_on_them(
    key: str, value: str, why: str
) -> None:
    assert why in (why_no_heartbeat(DEFINITION, {**OURS, key: value}, True) or "")


def test_no_heartbeats_are_sent_unless_the_topic_and_connector_are_known_to_exist() -> None:
    assert "wait for it forever" in (why_no_heartbeat(DEFINITION, OURS, False) or "")
    assert "cannot determine whether" in (why_no_heartbeat(DEFINITION, OURS, None) or "")
    assert "there is no connector" in (why_no_heartbeat(DEFINITION, None, True) or "")


def test_a_connector_not_created_by_apply_is_reported_with_the_differing_properties() -> None:
    live = {**OURS, "slot.name": "debezium", "topic.prefix": "theirs"}
    assert foreign_properties(DEFINITION, live) == ("topic.prefix", "slot.name")
    assert "its topic.prefix is theirs" in (why_foreign(DEFINITION, live) or "")


@pytest.mark.parametrize(
    ("extra", "connector", "table", "record"),
    [
        ("", True, True, True),
        ("connect: {adopted: true}", False, True, True),
        ("outbox: {columns: {id: id}}", True, False, False),
        ("record: {value: json}", True, True, False),
    ],
)
def test_outbox_yaml_determines_whether_outboxctl_manages_connector_table_and_format(
    extra: str, connector: bool, table: bool, record: bool
) -> None:
    assert definition(extra).ownership == Ownership(Capture.OUTBOX, connector, table, record)


@pytest.mark.parametrize("capture", [Capture.TABLES, Capture.UNKNOWN])
def test_outboxctl_manages_no_part_of_a_pipeline_that_has_no_outbox(capture: Capture) -> None:
    observed = replace(DEFINITION, captured=capture)
    assert observed.ownership == Ownership(capture, False, False, False)
    with pytest.raises(UsageError, match="needs an outbox"):
        str(observed.heartbeat_table)


@pytest.mark.parametrize(
    ("extra", "rows"),
    [
        ("", "kept"),
        ("connect: {adopted: true}", "deleted"),
        ("outbox: {columns: {id: id}}", "deleted"),
        ("outbox: {columns: {id: id}, rows: kept}", "kept"),
    ],
)
def test_outbox_rows_are_kept_by_default_only_for_a_fully_managed_outbox(extra: str, rows: str) -> None:
    assert definition(f"{extra}\n").outbox.rows == rows


@pytest.mark.parametrize(
    ("query", "may_write"),
    [
        ("UPDATE outbox_heartbeat SET at = now()", True),
        ("UPDATE PUBLIC.OUTBOX_HEARTBEAT SET at = now()", True),
        ("SELECT touch('outbox_heartbeat')", True),
        ("UPDATE outbox_heartbeat SET at = '${env:AT}'", True),
        ("UPDATE debezium_outbox_heartbeat SET at = now()", False),
        ("UPDATE other.outbox_heartbeat SET at = now()", False),
        ("SELECT pg_logical_emit_message(false, 'heartbeat', '')", False),
        ("", False),
    ],
)
def test_a_heartbeat_query_that_may_write_to_the_heartbeat_table_is_recognized(
    query: str, may_write: bool
) -> None:
    view = View({"heartbeat.action.query": query})
    assert view.may_be_heartbeat_target("public.outbox_heartbeat") is may_write
