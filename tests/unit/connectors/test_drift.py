"""Which differences of a live connector are drift, and which of them lose events."""

from __future__ import annotations

from dataclasses import replace

import pytest

from outbox_connectors.connector.drift import drift
from outbox_connectors.connector.profile import render
from outbox_connectors.connector.versions import Version
from unit.connectors.definitions import definition

DEFINITION = definition()
OURS = render(DEFINITION, debezium=Version(3, 7), postgres_major=18)


@pytest.mark.parametrize("version", [Version(3, 6), Version(3, 7), Version(3, 7, 1)])
@pytest.mark.parametrize("interval", ["10s", "off"])
def test_a_generated_config_shows_no_drift_for_any_debezium_version(version: Version, interval: str) -> None:
    own = definition(f"watch: {{heartbeat_interval: {interval}}}\n")
    assert drift(own, render(own, debezium=version, postgres_major=15), 18) == ()


@pytest.mark.parametrize(
    ("key", "value", "routes"),
    [
        ("table.include.list", r"public\.other", True),
        ("table.include.list", r"public\.outbox,public\.other", False),
        ("table.include.list", "public.outbo[xy]", False),
        ("publication.name", "other", True),
        ("slot.name", "other", False),
        ("transforms", "outbox,filter", True),
        ("transforms.outbox.route.topic.replacement", "elsewhere.${routedByValue}", True),
        ("transforms.outbox.route.by.field", "event_type", True),
        ("predicates.isOutbox.pattern", "nothing", True),
        ("errors.tolerance", "all", False),
        ("snapshot.mode", "initial", False),
        ("plugin.name", "decoderbufs", False),
        ("message.prefix.exclude.list", "theirs", False),
        ("transforms.outbox.table.op.invalid.behavior", "warn", False),
        ("skipped.operations", "u, c", True),
        ("table.exclude.list", r"public\.outbox", True),
        ("column.exclude.list", r"public\.outbox\.payload", True),
    ],
)
def test_a_changed_connector_property_is_reported_as_config_drift(key: str, value: str, routes: bool) -> None:
    (found,) = drift(DEFINITION, {**OURS, key: value}, 18)
    assert (found.key, found.have, found.routes) == (key, value, routes)
    assert found.want == OURS.get(key)
    assert found.why


def test_a_removed_connector_property_is_reported_as_config_drift() -> None:
    live = {key: value for key, value in OURS.items() if key != "errors.tolerance"}
    (found,) = drift(DEFINITION, live, 18)
    assert found.have is None


def test_config_drift_that_loses_events_is_listed_first() -> None:
    found = drift(DEFINITION, {**OURS, "snapshot.mode": "initial", "transforms": "filter"}, 18)
    assert [one.key for one in found] == ["transforms", "snapshot.mode"]


@pytest.mark.parametrize(
    ("key", "value"), [("tasks.max", "2"), ("poll.interval.ms", "500"), ("producer.override.linger.ms", "5")]
)
def test_changed_connector_tuning_properties_are_not_reported_as_config_drift(key: str, value: str) -> None:
    assert drift(DEFINITION, {**OURS, key: value}, 18) == ()


def test_connector_properties_overridden_in_outbox_yaml_are_not_reported_as_drift() -> None:
    own = definition(
        'connect: {url: "http://x:1", config: {snapshot.mode: initial, errors.tolerance: all}}\n'
    )
    live = render(own, debezium=Version(3, 7), postgres_major=18)
    assert live["errors.tolerance"] == "all"
    assert drift(own, live, 18) == ()


def test_a_connector_not_created_by_apply_is_not_checked_for_drift() -> None:
    by_hand = {
        "connector.class": OURS["connector.class"],
        "database.dbname": OURS["database.dbname"],
        "slot.name": OURS["slot.name"],
        "topic.prefix": "theirs",
        "plugin.name": "pgoutput",
        "table.include.list": "public.outbox",
        "transforms": "router",
        "transforms.router.type": OURS["transforms.outbox.type"],
    }
    assert drift(DEFINITION, by_hand, 18) == ()
    assert drift(DEFINITION, {**OURS, "database.dbname": "theirs"}, 18) == ()
    assert drift(DEFINITION, {**OURS, "slot.name": "theirs", "topic.prefix": "theirs"}, 18) == ()


def test_a_connector_property_from_a_kafka_config_provider_is_not_reported_as_drift() -> None:
    assert drift(DEFINITION, {**OURS, "table.include.list": "${file:/x:tables}"}, 18) == ()


def test_a_missing_router_predicate_on_an_adopted_connector_is_not_reported_as_data_loss() -> None:
    adopted = replace(DEFINITION, connect=replace(DEFINITION.connect, adopted=True, config=OURS))
    live = {key: value for key, value in OURS.items() if "predicate" not in key}
    found = drift(adopted, live, 18)
    assert "predicates" in {one.key for one in found}
    assert not any(one.routes for one in found)
