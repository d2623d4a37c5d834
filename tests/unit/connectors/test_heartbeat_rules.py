"""Which connectors fail on Debezium's heartbeats. Real tasks do so in test_database_checks.py."""

from __future__ import annotations

import re

import pytest

from outbox_connectors import checks
from outbox_connectors.connector.record_format import DEBEZIUM_POSTGRES, DELEGATING_CONVERTERS, ROUTER
from outbox_connectors.connector.table_topics import OF_KAFKA, heartbeat_bypass
from outbox_connectors.findings import Finding, Severity

BEATING = {"connector.class": DEBEZIUM_POSTGRES, "topic.prefix": "shop", "heartbeat.interval.ms": "10000"}
BYTES = {"value.converter": "org.apache.kafka.connect.converters.ByteArrayConverter"}
NUMBER_KEY = {"key.converter": "org.apache.kafka.connect.converters.LongConverter"}
EXTRACT = {"transforms": "t", "transforms.t.type": f"{OF_KAFKA}ExtractField$Key", "transforms.t.field": "id"}


def rejections(config: dict[str, str]) -> list[Finding]:
    return [finding for finding in checks.check(config) if finding.code == "heartbeat_rejected"]


@pytest.mark.parametrize(
    "properties",
    [
        BYTES | {"transforms": "t", "transforms.t.type": ROUTER},
        {"value.converter": DELEGATING_CONVERTERS[0]},
        NUMBER_KEY,
        EXTRACT,
    ],
)
def test_a_config_that_would_fail_on_heartbeats_is_critical_and_gets_a_working_fix(
    properties: dict[str, str],
) -> None:
    (finding,) = rejections(BEATING | properties)
    assert finding.severity is Severity.CRITICAL

    advised = dict(re.findall(r'([\w.]+)="(.*?)"', str(finding.next_step.advice)))
    assert not rejections(BEATING | properties | advised)


@pytest.mark.parametrize(
    "properties",
    [
        {},
        BYTES | {"heartbeat.interval.ms": "0"},
        BYTES | {"snapshot.mode": "initial_only"},
        BYTES | {"transforms": "t", "transforms.t.type": f"{OF_KAFKA}Filter"},
        BYTES | {"transforms": "t", "transforms.t.type": "com.example.ToBytes"},
        EXTRACT
        | {"transforms.t.predicate": "p", "predicates": "p", "predicates.p.type": "com.example.IsRow"},
    ],
)
def test_a_connector_config_compatible_with_heartbeats_is_not_flagged(properties: dict[str, str]) -> None:
    assert not rejections(BEATING | properties)


@pytest.mark.parametrize("converter", [BYTES, NUMBER_KEY])
def test_heartbeats_are_not_recommended_if_the_converter_cannot_serialize_them(
    converter: dict[str, str],
) -> None:
    assert heartbeat_bypass(BEATING | converter, "public.beat") is None
