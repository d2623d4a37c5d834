"""The floors, the known losses, and advice that fits a version."""

from __future__ import annotations

import pytest

from outbox_connectors.checks import check, releases
from outbox_connectors.connector.versions import (
    NEWEST_CONNECT,
    NEWEST_DEBEZIUM,
    NEWEST_POSTGRES,
    OLDEST_POSTGRES,
    PROPERTY_SINCE,
    PROVISIONING,
    WATCHING,
    Version,
    kafka_version,
    newer_than_tested,
)
from outbox_connectors.findings import Finding, Severity
from support import pages
from support.version_matrix import MATRIX

ROUTED = {
    "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
    "plugin.name": "pgoutput",
    "transforms": "outbox",
    "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
}
OF_1_9 = ROUTED | {
    "database.server.name": "shop",
    "table.whitelist": "public.outbox",
    "snapshot.mode": "never",
    "value.converter": "io.debezium.converters.ByteBufferConverter",
    "transforms.outbox.debezium.op.invalid.behavior": "fatal",
}


def about(debezium: str, connect: str, *, has_outbox: bool = True) -> list[Finding]:
    return releases(debezium=Version.parse(debezium), connect=kafka_version(connect), has_outbox=has_outbox)


def advice(config: dict[str, str], debezium: str) -> str:
    findings = check(config, debezium=Version.parse(debezium))
    return "\n".join(f"{finding.code} {finding.cause} {finding.next_step}" for finding in findings)


@pytest.mark.parametrize(
    ("reported", "kafka"),
    [
        ("3.7.2", "3.7"),
        ("3.6.0.redhat-00005", "3.6"),
        ("3.6.0-SNAPSHOT", "3.6"),
        ("7.4.1-ccs", "3.4"),
        ("7.6.0-ce", "3.6"),
        ("8.0.0-ccs", "4.0"),
        ("6.2.15-ccs", "2.8"),
    ],
)
def test_kafka_version_is_derived_from_vendor_specific_connect_versions(reported: str, kafka: str) -> None:
    version = kafka_version(reported)
    assert version is not None
    assert version.release == kafka
    assert version >= Version.parse(kafka)


def test_an_unknown_server_version_does_not_block_provisioning() -> None:
    assert PROVISIONING.shortfall(None, kafka_version("unknown")) is None


@pytest.mark.parametrize(
    ("debezium", "connect", "cause"),
    [
        ("2.5.4.Final", "3.7.2", "Debezium 2.5.4.Final is too old for provisioning and recovery"),
        ("3.7.1.Final", "7.5.0-ccs", "Kafka Connect 3.5 is too old for provisioning and recovery"),
        ("1.8.1.Final", "3.3.2", "Debezium 1.8.1.Final and Kafka Connect 3.3 are too old for watching"),
    ],
)
def test_an_unsupported_debezium_or_connect_version_gives_one_warning(
    debezium: str, connect: str, cause: str
) -> None:
    (finding,) = about(debezium, connect)
    assert (finding.cause, finding.severity) == (cause, Severity.WARNING)


@pytest.mark.parametrize(("debezium", "new_slot"), [("2.7.4", True), ("3.0.8", True), ("3.6.3", False)])
def test_known_debezium_data_loss_bugs_are_combined_into_one_warning(debezium: str, new_slot: bool) -> None:
    (finding,) = about(debezium, "3.6.2")
    assert finding.severity is Severity.WARNING
    assert "dbz#76" in finding.cause
    assert "outboxctl recover" in finding.cause
    assert ("creates a new one" in finding.cause) == new_slot
    assert about("3.7.0", "3.6.2") == []


def test_old_debezium_warning_does_not_suggest_recover_without_an_outbox() -> None:
    (finding,) = about("1.9.7", "3.4.1", has_outbox=False)
    assert finding.code == "old_debezium"
    assert "recover" not in f"{finding.cause} {finding.next_step}"


def test_old_connector_options_are_not_flagged_on_debezium_versions_that_still_use_them() -> None:
    assert "renamed_option" not in advice(OF_1_9, "1.9.7")
    assert "database.server.name is ignored" in advice(OF_1_9, "2.5.4")
    assert "snapshot.mode=never was removed" not in advice(OF_1_9, "3.2.7")
    assert "snapshot.mode=never was removed" in advice(OF_1_9, "3.6.3")


@pytest.mark.parametrize("debezium", sorted({versions.debezium for versions in MATRIX}))
def test_advice_never_suggests_a_property_that_the_debezium_version_lacks(debezium: str) -> None:
    version = Version.parse(debezium)
    text = advice(ROUTED | {"database.server.name": "shop", "topic.prefix": "shop"}, debezium)
    for key, since in PROPERTY_SINCE.items():
        assert version >= since or f"{key}=" not in text
    assert ("snapshot.mode=never" in text) == (version < Version(2, 6))
    assert ("snapshot.mode=no_data" in text) == (version >= Version(2, 6))


def test_version_test_matrix_covers_the_minimum_and_newest_supported_versions() -> None:
    pairs = [(Version.parse(versions.debezium), Version.parse(versions.kafka)) for versions in MATRIX]
    for versions, pair in zip(MATRIX, pairs, strict=True):
        assert WATCHING.shortfall(*pair) is None
        assert versions.provisions == (PROVISIONING.shortfall(*pair) is None)
    for floor in (WATCHING, PROVISIONING):
        assert (floor.debezium, floor.connect) in pairs
    assert max(pairs) == (NEWEST_DEBEZIUM, NEWEST_CONNECT)


def test_an_untested_newer_version_gets_a_note_unless_it_is_a_patch_release() -> None:
    patched = Version(NEWEST_DEBEZIUM.major, NEWEST_DEBEZIUM.minor, 9)
    assert newer_than_tested(NEWEST_POSTGRES, patched, None) is None

    note = newer_than_tested(30, Version.parse("9.0.0.Alpha1"), Version(8, 1)) or ""
    assert all(server in note for server in ("PostgreSQL 30", "Debezium 9.0", "Kafka Connect 8.1"))


@pytest.mark.parametrize("page", ["README.md", "docs/reference/versions.md"])
def test_readme_and_docs_state_the_minimum_supported_server_versions(page: str) -> None:
    text = " ".join((pages.ROOT / page).read_text("utf-8").split())
    assert f"PostgreSQL {OLDEST_POSTGRES} to {NEWEST_POSTGRES}" in text
    for floor in (WATCHING, PROVISIONING):
        assert f"from Debezium {floor.debezium.release} on Kafka Connect {floor.connect.release}" in text
