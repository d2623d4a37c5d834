"""Connector files, the difference of two configurations, and what a state means."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from pathlib import Path

import pytest

from outbox_connectors import checks
from outbox_connectors.connector.record_format import DEBEZIUM_POSTGRES, JSON_CONVERTER, ROUTER
from outbox_connectors.connector.table_topics import heartbeat_bypass
from outbox_connectors.errors import Failed, UsageError
from outbox_pipeline.connect.client import ConnectorStatus, TaskStatus
from outbox_pipeline.connect.connector_files import read_file
from outbox_pipeline.connect.registration import (
    CheckedConfig,
    Difference,
    contend_for_publication,
    differences,
    explain,
    objections,
)
from outbox_pipeline.registration.saved_configurations import save_copy


def test_config_diff_lists_changed_properties_with_secrets_masked() -> None:
    same = {"connector.class": "PostgresConnector"}
    have = {**same, "name": "shop", "b": "2", "database.password": "old", "slot.name": "x"}
    want = {**same, "b": "3", "database.password": "${env:PW}", "topic.prefix": "y"}
    assert differences(have, want) == (
        Difference("b", "***", "***"),
        Difference("database.password", "***", "${env:PW}"),
        Difference("slot.name", "x", None),
        Difference("topic.prefix", None, "y"),
    )
    assert differences(have, have) == ()


@pytest.mark.parametrize(
    ("change", "contend"),
    [
        ({}, False),
        ({"table.include.list": "public.b, public.a"}, False),
        ({"table.include.list": "public.a"}, True),
        ({"table.include.list": "public.a", "publication.autocreate.mode": "disabled"}, False),
        ({"table.include.list": "public.*", "publication.autocreate.mode": "disabled"}, True),
        ({"table.include.list": "public.c", "publication.name": "other"}, False),
        ({"table.include.list": "public.c", "database.dbname": "other"}, False),
        ({"table.include.list": "public.c", "database.hostname": "other"}, False),
    ],
)
def test_connectors_with_different_tables_conflict_over_a_filtered_publication(
    change: dict[str, str], contend: bool
) -> None:
    config = {
        "plugin.name": "pgoutput",
        "publication.autocreate.mode": "filtered",
        "table.include.list": "public.a,public.b",
    }
    assert contend_for_publication(config, config | change) is contend
    assert contend_for_publication(config | change, config) is contend


def test_connector_file_values_are_converted_to_strings(tmp_path: Path) -> None:
    file = tmp_path / "c.json"
    document = {"name": "shop", "config": {"connector.class": "c", "n": 1, "f": True, "name": "shop"}}
    file.write_text(json.dumps(document))
    assert read_file(file, None) == ("shop", {"connector.class": "c", "n": "1", "f": "true"})
    assert read_file(file, "other")[0] == "other"


def test_error_for_an_invalid_json_connector_file_includes_the_line_number(tmp_path: Path) -> None:
    file = tmp_path / "c.json"
    file.write_text('{\n"name": "x"\n"config": {}}')
    with pytest.raises(UsageError) as caught:
        read_file(file, None)
    assert caught.value.where == f"{file}:3"


def status(state: str, *tasks: str, trace: str = "") -> ConnectorStatus:
    found = tuple(TaskStatus(number, task, "w", trace) for number, task in enumerate(tasks))
    return ConnectorStatus("shop", state, "w", found)


@pytest.mark.parametrize(
    ("seen", "text"),
    [
        (status("RUNNING", "RUNNING"), ""),
        (status("RUNNING"), "creating its slot"),
        (status("STOPPED"), "keeps WAL"),
        (status("PAUSED", "PAUSED"), "delivers nothing"),
        (status("RUNNING", "UNASSIGNED"), "task 0 is UNASSIGNED"),
        (status("RUNNING", "FAILED", trace="a.B: why"), "B: why"),
        (status("FAILED"), "failed with no stack trace"),
    ],
)
def test_abnormal_connector_states_get_a_readable_explanation(seen: ConnectorStatus, text: str) -> None:
    assert (text in explain(seen)) if text else explain(seen) == ""


SOURCE = {"slot.name": "s", "topic.prefix": "p", "poll.interval.ms": "10"}
LIVE = {
    **SOURCE,
    "connector.class": DEBEZIUM_POSTGRES,
    "plugin.name": "pgoutput",
    "database.password": "old",
    "errors.tolerance": "all",  # it can lose events, but is nothing that an update adds
    "table.include.list": "public.orders",
    "transforms": "route,key",
    "transforms.route.type": "org.apache.kafka.connect.transforms.RegexRouter",
    "transforms.route.regex": "p.public.(orders)",
    "transforms.route.replacement": "$1",
    "transforms.key.type": "org.apache.kafka.connect.transforms.ExtractField$Key",
    "transforms.key.field": "id",
}
WITH_ITEMS = {"table.include.list": "public.orders,public.items"}


def checked(config: dict[str, str], table: checks.CapturedTable | None = None) -> CheckedConfig:
    return CheckedConfig(config, tuple(checks.check(config, table=table, own_format=True)))


@pytest.mark.parametrize(
    "change",
    [
        {"max.batch.size": "1000", "producer.override.compression.type": "zstd"},
        {"database.password": "new", "value.converter.basic.auth.user.info": "ann:new"},
        {"decimal.handling.mode": "precise", "publication.name": "dbz_publication"},
        {"connector.class": "PostgresConnector"},
        WITH_ITEMS,
        WITH_ITEMS | {"column.exclude.list": "public.items.cost", "message.key.columns": "public.items:sku"},
        WITH_ITEMS | {"transforms.route.regex": "p.public.(orders|items)"},
        heartbeat_bypass(LIVE, "public.debezium_heartbeat_s"),
    ],
)
def test_routine_connector_updates_and_their_reversal_need_no_confirmation(change: dict[str, str]) -> None:
    assert objections(checked(LIVE), checked(LIVE | change)) == ()
    assert objections(checked(LIVE | change), checked(LIVE)) == ()


@pytest.mark.parametrize(
    ("key", "value", "reason"),
    [
        ("slot.name", "t", "another source"),
        ("database.dbname", "staging", "another source"),
        ("topic.prefix", "q", "another source"),
        ("publication.name", "other", "WAL from before"),
        ("value.converter", JSON_CONVERTER, "format"),
        ("key.converter.schemas.enable", "false", "format"),
        ("decimal.handling.mode", "string", "format"),
        ("column.exclude.list", "public.orders.total", "format"),
        ("transforms", "route", "format"),
        ("transforms.key.field", "number", "format"),
        ("transforms.route.replacement", "new.$1", "format"),
        ("slot.drop.on.stop", "true", "introduce a problem"),
        ("producer.override.acks", "1", "introduce a problem"),
    ],
)
def test_warning_for_a_risky_connector_update_includes_the_risk_and_property(
    key: str, value: str, reason: str
) -> None:
    first, *_ = objections(checked(LIVE), checked(LIVE | {key: value}))
    assert reason in first
    assert key in first


def test_pointing_a_connector_at_another_server_needs_confirmation_only_if_it_has_run() -> None:
    live, moved = checked(LIVE), checked(LIVE | {"database.hostname": "staging"})
    assert "staging:5432" in objections(live, moved, is_other_server=True)[0]
    assert objections(live, moved, is_other_server=True, has_run=False) == ()


def test_a_connector_update_that_fixes_a_wrong_event_key_column_needs_no_confirmation() -> None:
    names = ("id", "aggregatetype", "aggregate_id", "payload")
    table = checks.CapturedTable(tuple(checks.TableColumn(name, "text", False) for name in names))
    broken = LIVE | {"transforms": "o", "transforms.o.type": ROUTER}
    mended = broken | {"transforms.o.table.field.event.key": "aggregate_id"}

    assert objections(checked(broken, table), checked(mended, table)) == ()
    assert len(objections(checked(mended, table), checked(broken, table))) == 2


def test_a_connector_update_that_might_lose_events_needs_confirmation() -> None:
    strict = LIVE | {"errors.tolerance": "none"}
    assert "errors.tolerance=all" in objections(checked(strict), checked(LIVE))[0]

    routed = LIVE | {"transforms": "o", "transforms.o.type": ROUTER}
    assert "has no predicate" in objections(checked(routed), checked(routed | WITH_ITEMS))[0]


def test_connector_config_backup_is_private_and_never_overwritten(tmp_path: Path) -> None:
    moment = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
    kept = save_copy(tmp_path, "a/../b", {**SOURCE, "name": "a/../b"}, moment)
    assert kept.parent == tmp_path
    assert kept.stat().st_mode & 0o777 == 0o600
    assert json.loads(kept.read_text()) == {"name": "a/../b", "config": SOURCE}
    with pytest.raises(Failed, match="nothing was changed"):
        save_copy(tmp_path, "a/../b", SOURCE, moment)


def test_connector_config_diff_reports_a_changed_hash_salt_without_printing_it() -> None:
    old, new = (
        {"connector.class": DEBEZIUM_POSTGRES, f"column.mask.hash.SHA-256.with.salt.{salt}": "public.a.b"}
        for salt in ("pepper1", "pepper2")
    )
    assert len(differences(old, new)) == 2
    assert "pepper" not in f"{differences(old, new)} {objections(CheckedConfig(old), CheckedConfig(new))}"
