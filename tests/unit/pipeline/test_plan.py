"""Comparing what is there with what should be: pure functions, no server."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, date, datetime
from typing import Any

import pytest
from psycopg import sql

from outbox_connectors.definition import Definition, Outbox, TopicSpec
from outbox_connectors.definition_file.loading import loads
from outbox_connectors.errors import ExitCode
from outbox_connectors.findings import Severity
from outbox_pipeline.connect.client import ConnectorStatus, TaskStatus
from outbox_pipeline.database_checks import server
from outbox_pipeline.database_checks.server import LiveServer
from outbox_pipeline.destinations.kafka import event_topics
from outbox_pipeline.provision import debezium_connector, publications, roles, tables
from outbox_pipeline.provision.pipeline import plan_after_change
from outbox_pipeline.servers.kafka.topics import TopicState
from outbox_pipeline.servers.plan import (
    ChangeKind,
    FieldChange,
    ObjectPlan,
    Plan,
    ProvisioningStep,
    State,
    blocked,
    text_of,
)
from outbox_pipeline.servers.postgres import live_table, slots
from outbox_pipeline.servers.postgres.catalog import Publication, Rights, Slot
from support.reconciliation_model import ORIGINAL_TRIGGER
from support.watch_samples import PUBLICATION, SENDER, SLOT

NOW = datetime(2026, 11, 29, 12, tzinfo=UTC)
ADMIN = Rights("admin", True, True, True, True, True, True, True, True, server_major=18)


def definition(**sections: Any) -> Definition:
    document: dict[str, Any] = {
        "pipeline": "shop",
        "postgres": {
            "connector": {"host": "db", "database": "shop", "user": "shop_cdc", "password": "${env:CDC}"}
        },
        "kafka": {"client": {"bootstrap.servers": "kafka:9092"}, "aggregates": {"order": {}}},
    }
    return loads(json.dumps({**document, **sections}), source="outbox.yaml", environ={})


# -- the plan ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("states", "unreachable", "code"),
    [
        ((State.PRESENT,), False, ExitCode.OK),
        ((State.PRESENT, State.MISSING), False, ExitCode.DIFFERENT),
        ((State.DIFFERENT,), False, ExitCode.DIFFERENT),
        ((State.BLOCKED,), False, ExitCode.DIFFERENT),
        ((State.BLOCKED,), True, ExitCode.UNREACHABLE),
    ],
)
def test_plan_exit_code_reflects_differences_and_unreachable_servers(
    states: tuple[State, ...], unreachable: bool, code: ExitCode
) -> None:
    objects = tuple(ObjectPlan("slot", "s", state, unreachable=unreachable) for state in states)
    assert Plan(objects).exit_code is code


def test_plan_json_includes_changes_reason_and_remedy() -> None:
    plan = Plan((blocked("slot", "s", "lost", "make it anew", changes=[FieldChange("a", "1", "2")]),))
    found = plan.document()
    assert found["differences"] == 1
    assert found["objects"][0]["changes"] == [{"field": "a", "have": "1", "want": "2"}]
    assert (found["objects"][0]["why"], found["objects"][0]["remedy"]) == ("lost", "make it anew")


def test_generated_sql_script_ends_each_statement_with_a_semicolon() -> None:
    statements = [sql.SQL("-- one\nSELECT {}").format(1), sql.SQL("-- two\nSELECT {}").format("it's")]
    assert text_of(statements) == "-- one\nSELECT 1;\n-- two\nSELECT 'it''s';"


# -- server ------------------------------------------------------------------------------------------


def live_server(**settings: str) -> LiveServer:
    sound = {
        "wal_level": "logical",
        "output_plugin_libraries": "pgoutput, test_decoding",
        "max_replication_slots": "10",
        "max_wal_senders": "10",
        "max_slot_wal_keep_size": "1024",
        "wal_sender_timeout": "60000",
        "idle_in_transaction_session_timeout": "600000",
    }
    values = {name: {"value": value, "unit": ""} for name, value in {**sound, **settings}.items()}
    return LiveServer(False, values, 1, major=18, slots=[replace(SLOT, name="standby", kind="physical")])


def test_a_correctly_configured_postgres_server_has_no_findings() -> None:
    live = live_server()
    assert server.plan(live, new_slots=1, new_senders=1).state is State.PRESENT
    assert list(server.findings(live)) == []


@pytest.mark.parametrize(
    ("live", "field"),
    [
        (live_server(wal_level="replica"), "wal_level"),
        (live_server(output_plugin_libraries="test_decoding"), "output_plugin_libraries"),
        (live_server(max_replication_slots="1"), "max_replication_slots"),
        (live_server(max_wal_senders="1"), "max_wal_senders"),
        (replace(live_server(), in_recovery=True), "role"),
    ],
)
def test_plan_is_blocked_if_the_server_cannot_do_logical_decoding(live: LiveServer, field: str) -> None:
    found = server.plan(live, new_slots=1, new_senders=1)
    assert found.state is State.BLOCKED
    assert [change.field for change in found.changes] == [field]
    assert found.remedy


def test_advice_for_exhausted_slots_lists_the_inactive_ones_first() -> None:
    slots = [
        replace(SLOT, name="left_over", sender=None),
        replace(SLOT, name="copy", sender=None, synced=True),
    ]
    live = replace(live_server(max_replication_slots="2"), slots=slots)
    (wrong,) = server.wrong_settings(live, plugin="pgoutput", new_slots=1, new_senders=0)
    assert str(wrong.problem.next_step.advice).startswith("these slots are inactive: left_over. ")
    assert "-c 'SELECT * FROM pg_replication_slots" in wrong.problem.next_step.command_line


def test_plan_requires_no_free_slot_or_wal_sender_for_an_existing_pipeline() -> None:
    live = live_server(max_replication_slots="1", max_wal_senders="1")
    assert server.plan(live, new_slots=0, new_senders=0).state is State.PRESENT


def test_plan_ignores_a_server_setting_that_the_role_cannot_read() -> None:
    live = live_server()
    hidden = {name: value for name, value in live.settings.items() if name != "output_plugin_libraries"}
    found = server.plan(replace(live, settings=hidden), new_slots=1, new_senders=1)
    assert found.state is State.PRESENT


@pytest.mark.parametrize(
    ("settings", "code", "severity"),
    [
        ({"wal_sender_timeout": "0"}, "wal_sender_timeout", Severity.WARNING),
        ({"wal_sender_timeout": "5000"}, "wal_sender_timeout", Severity.WARNING),
        ({"idle_in_transaction_session_timeout": "0"}, "idle_transactions", Severity.WARNING),
        ({"idle_replication_slot_timeout": "3600"}, "idle_slot_timeout", Severity.WARNING),
        ({"max_wal_senders": "2"}, "no_spare_senders", Severity.WARNING),
    ],
)
def test_risky_postgres_settings_produce_warnings(
    settings: dict[str, str], code: str, severity: Severity
) -> None:
    assert [(f.code, f.severity) for f in server.findings(live_server(**settings))] == [(code, severity)]


# -- slot and publication ----------------------------------------------------------------------------


def live_slot(**changed: Any) -> Slot:
    return replace(SLOT, **{"failover": True, **changed})


@pytest.mark.parametrize(
    ("changed", "state", "text"),
    [
        ({}, State.PRESENT, ""),
        ({"failover": False, "sender": None}, State.DIFFERENT, "replication connection"),
        ({"failover": False}, State.PRESENT, ""),
        ({"kind": "physical", "plugin": None, "database": None}, State.BLOCKED, "type is physical"),
        ({"plugin": "wal2json"}, State.BLOCKED, "plugin is wal2json"),
        ({"database": "other"}, State.BLOCKED, "database is other"),
        ({"temporary": True}, State.BLOCKED, "temporary"),
        ({"wal_status": "lost", "restart_lsn": None}, State.BLOCKED, "is lost (wal_removed)"),
        ({"invalidation_reason": "idle_timeout"}, State.BLOCKED, "is lost (idle_timeout)"),
        ({"sender": replace(SENDER, user="rival")}, State.BLOCKED, "in use by rival"),
        ({"sender": None}, State.PRESENT, ""),
    ],
)
def test_plan_classifies_an_existing_slot_as_present_different_or_blocked(
    changed: dict[str, Any], state: State, text: str
) -> None:
    found = slots.plan(live_slot(**changed), definition(), ADMIN)
    assert found.state is state
    assert text in found.why


def test_plan_does_not_require_a_failover_slot_before_postgres_17() -> None:
    live = live_slot(failover=False, sender=None)
    assert slots.plan(live, definition(), replace(ADMIN, server_major=16)).state is State.PRESENT


def planned_publication(live: Publication | None, major: int = 18, slot: Slot | None = None) -> ObjectPlan:
    rights = replace(ADMIN, server_major=major)
    return publications.plan(live, definition(), rights, owns_table=True, slot=slot, now=NOW)


@pytest.mark.parametrize(
    ("changed", "state", "fields"),
    [
        ({}, State.PRESENT, []),
        ({"tables": []}, State.DIFFERENT, ["tables"]),
        ({"tables": [], "schemas": ["public"]}, State.PRESENT, []),
        ({"tables": [], "all_tables": True}, State.PRESENT, []),
        ({"operations": ["update"]}, State.DIFFERENT, ["publish"]),
        ({"operations": [], "ours": False}, State.BLOCKED, ["publish"]),
    ],
)
def test_plan_detects_missing_tables_and_operations_in_a_publication(
    changed: dict[str, Any], state: State, fields: list[str]
) -> None:
    found = planned_publication(replace(PUBLICATION, **changed))
    assert found.state is state
    assert [change.field for change in found.changes] == fields


def test_plan_warns_of_data_loss_when_a_slot_exists_without_its_publication() -> None:
    [warning] = planned_publication(None, slot=live_slot()).warnings
    assert "ended at 2026-11-29 12:00:00 UTC" in warning
    assert "without any error" in warning
    [warning] = planned_publication(None, 17, live_slot()).warnings
    assert "PostgreSQL 17 cannot decode" in warning
    assert planned_publication(None).warnings == ()


# -- role --------------------------------------------------------------------------------------------

CUSTOMER = replace(ADMIN, superuser=False, replication=False)


def planned_role(rights: Rights, live: roles.LiveRole | None = None) -> ObjectPlan:
    login = {"host": "db", "database": "shop", "user": "cdc", "password": "${env:CDC}", "role_password": "x"}
    return roles.plan_role(live, None, definition(postgres={"connector": login}), rights)


def test_creating_a_replication_role_requires_sufficient_privileges() -> None:
    assert planned_role(CUSTOMER).state is State.BLOCKED
    assert planned_role(replace(CUSTOMER, replication=True)).state is State.MISSING
    assert planned_role(replace(CUSTOMER, replication=True, server_major=15)).state is State.BLOCKED


def test_replication_is_granted_through_the_rds_replication_role_on_rds() -> None:
    found = planned_role(replace(CUSTOMER, rds_replication=True))
    assert found.state is State.MISSING
    assert [text.as_string(None).split("\n")[1][:40] for text in found.sql] == [
        'CREATE ROLE "cdc" LOGIN NOCREATEDB NOCRE',
        'GRANT rds_replication TO "cdc"',
    ]
    member = roles.LiveRole(True, False, False, False, False, False, True, True, None)
    assert planned_role(replace(CUSTOMER, rds_replication=True), member).state is State.PRESENT
    assert slots.plan(None, definition(), replace(CUSTOMER, rds_replication=True)).state is State.MISSING


# -- topics ------------------------------------------------------------------------------------------

SPEC = TopicSpec("outbox.event.order", 6, 1, {"retention.ms": "1000", "cleanup.policy": "delete"})


def live_topic(partitions: int = 6, config: Mapping[str, str] | None = None) -> TopicState:
    sound = {"retention.ms": "1000", "cleanup.policy": "delete", "max.message.bytes": "1048588"}
    return TopicState(SPEC.name, partitions, 1, {**sound, **(config or {})}, 0)


@pytest.mark.parametrize(
    ("live", "state"),
    [
        (None, State.MISSING),
        (live_topic(), State.PRESENT),
        (live_topic(12), State.PRESENT),
        (live_topic(3), State.BLOCKED),
        (live_topic(config={"retention.ms": "500"}), State.DIFFERENT),
        (live_topic(config={"retention.ms": "2000"}), State.BLOCKED),
        (live_topic(config={"retention.ms": "-1"}), State.BLOCKED),
        (live_topic(config={"cleanup.policy": "compact"}), State.BLOCKED),
        (live_topic(config={"max.message.bytes": "1000"}), State.DIFFERENT),
    ],
)
def test_plan_compares_a_topics_partition_count_and_config_with_the_definition(
    live: TopicState | None, state: State
) -> None:
    assert event_topics.plan(live, SPEC).state is state


def test_plan_adds_topic_partitions_when_requested() -> None:
    found = event_topics.plan(live_topic(3), SPEC, add_partitions=True)
    assert (found.state, found.changes) == (
        State.DIFFERENT,
        (FieldChange("partitions", "3", "6", ChangeKind.PARTITION_COUNT),),
    )


def test_plan_warns_when_a_topic_has_fewer_replicas_than_configured() -> None:
    found = event_topics.plan(live_topic(), replace(SPEC, replication_factor=3))
    assert found.state is State.PRESENT
    assert "has 1 replicas" in found.warnings[0]


def test_debezium_heartbeat_topic_is_planned_only_when_watch_heartbeats_are_off() -> None:
    own = ["outbox.event.order", "shop.public.outbox_heartbeat"]
    assert [spec.name for spec in event_topics.specs(definition())] == own
    off = definition(watch={"heartbeat_interval": "off"})
    assert [spec.name for spec in event_topics.specs(off)] == [*own, "__debezium-heartbeat.shop"]


# -- connector ---------------------------------------------------------------------------------------

WANTED = {
    "connector.class": "Debezium",
    "database.dbname": "shop",
    "slot.name": "shop",
    "database.password": "${env:CDC}",
    "poll.interval.ms": "10",
}


def status(state: str, *tasks: str) -> ConnectorStatus:
    trace = "java.lang.IllegalStateException: no slot\n\tat x.Y.z(Y.java:1)"
    found = tuple(TaskStatus(n, t, "w", trace if t == "FAILED" else "") for n, t in enumerate(tasks))
    return ConnectorStatus("shop", state, "w", found)


@pytest.mark.parametrize(
    ("live", "seen", "state", "fields"),
    [
        (None, None, State.MISSING, []),
        ({**WANTED, "name": "shop"}, status("RUNNING", "RUNNING"), State.PRESENT, []),
        ({**WANTED, "poll.interval.ms": "500"}, status("RUNNING"), State.DIFFERENT, ["poll.interval.ms"]),
        ({**WANTED, "extra": "1"}, status("RUNNING"), State.DIFFERENT, ["extra"]),
        (WANTED, status("RUNNING", "FAILED"), State.DIFFERENT, ["state"]),
        (WANTED, status("PAUSED", "PAUSED"), State.BLOCKED, ["state"]),
        (WANTED, status("STOPPED"), State.BLOCKED, ["state"]),
        ({**WANTED, "slot.name": "other"}, status("RUNNING"), State.BLOCKED, ["slot.name"]),
    ],
)
def test_plan_detects_config_and_state_differences_of_a_connector(
    live: dict[str, str] | None, seen: ConnectorStatus | None, state: State, fields: list[str]
) -> None:
    found = debezium_connector.plan(live, seen, WANTED, "shop")
    assert found.state is state
    assert [change.field for change in found.changes] == fields


def test_plan_masks_the_database_password_in_a_connector_config() -> None:
    found = debezium_connector.plan({**WANTED, "database.password": "secret1"}, None, WANTED, "shop")
    assert found.changes == (FieldChange.of_property("database.password", "***", "${env:CDC}"),)
    plain = {**WANTED, "database.password": "secret2"}
    assert "secret2" not in debezium_connector.plan(None, None, plain, "shop").statement


# -- table -------------------------------------------------------------------------------------------


def test_plain_and_partitioned_outbox_tables_have_the_same_check_constraints() -> None:
    plain, daily = definition().outbox, definition(outbox={"partition": "daily"}).outbox
    assert tables.expected_checks(plain) == tables.expected_checks(daily)
    assert len(tables.expected_checks(plain)) == 8


def test_daily_outbox_partitions_are_named_by_date_and_planned_ahead() -> None:
    names = tables.expected_partitions(definition().outbox, date(2026, 12, 30))
    assert names[:3] == ("outbox_default", "outbox_20261230", "outbox_20261231")
    assert names[3] == "outbox_20270101"
    assert len(names) == tables.DAYS_AHEAD + 2


def test_plan_lists_missing_columns_and_partitions_by_name() -> None:
    outbox = definition(outbox={"partition": "daily"}).outbox
    today = date(2026, 12, 30)
    present, missing = (
        tables.expected_partitions(outbox, today)[:-1],
        tables.expected_partitions(outbox, today)[-1],
    )
    options = [f"{name}={value}" for name, value in tables.expected_options().items()]
    live = live_table.LiveTable(
        kind="p",
        owner="app",
        ours=True,
        options=(),
        partition_key="RANGE (occurred_at)",
        columns=[column for column in live_columns(outbox) if column["name"] != "traceparent"],
        primary_key=("id", "occurred_at"),
        checks=tables.expected_checks(outbox),
        row_triggers={tables.TRIGGER: True},
        keep_rows=ORIGINAL_TRIGGER,
        partitions={name: {"options": options} for name in present},
    )
    planned = tables.plan(live, outbox, ADMIN, today)
    found = [(change.kind, change.subject) for change in planned.changes]
    assert found == [
        (ChangeKind.MISSING_COLUMN, "traceparent"),
        (ChangeKind.MISSING_PARTITION, missing),
        (ChangeKind.PARTITION_PARAMETERS, missing),
    ]


def live_columns(outbox: Outbox) -> list[dict[str, Any]]:
    return [
        {
            "name": name,
            "type": sql_type,
            "not_null": not nullable,
            "default": default,
            "identity": name == "position",
        }
        for name, sql_type, nullable, default in tables._wanted_columns(outbox)
    ]


@pytest.mark.parametrize(("seconds", "state"), [(60.0, State.PRESENT), (0.0, State.MISSING)])
def test_apply_waits_for_a_topic_change_to_reach_the_brokers(seconds: float, state: State) -> None:
    answers = (ObjectPlan("topic", "t", seen) for seen in (State.MISSING, State.PRESENT, State.MISSING))
    step = ProvisioningStep("topic", "t", answers.__next__, lambda planned: None)
    assert plan_after_change(step, seconds).state is state


@pytest.mark.parametrize(
    ("name", "in_kafka", "same", "other"),
    [
        ("cleanup.policy", "compact,delete", "delete, compact", "compact"),
        ("min.cleanable.dirty.ratio", "1.0E-4", "0.00010", "0.001"),
        ("unclean.leader.election.enable", "false", "False", "true"),
    ],
)
def test_topic_properties_are_compared_by_their_values(
    name: str, in_kafka: str, same: str, other: str
) -> None:
    live = replace(live_topic(), config={name: in_kafka})
    states = [event_topics.plan(live, replace(SPEC, config={name: value})).state for value in (same, other)]
    assert [state is State.PRESENT for state in states] == [True, False]


def test_a_list_is_printed_in_brackets_for_kafkas_tool() -> None:
    live = replace(live_topic(), config={"cleanup.policy": "delete"})
    planned = event_topics.plan(live, replace(SPEC, config={"cleanup.policy": "compact,delete"}))
    assert "'cleanup.policy=[compact,delete]'" in planned.remedy
