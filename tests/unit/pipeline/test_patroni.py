"""Whether a slot survives a failover under Patroni. tests/acceptance/soak_patroni.py has the real thing."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from outbox_pipeline.database_checks import server
from outbox_pipeline.database_checks.server import LiveServer
from outbox_pipeline.diagnostics import patroni
from outbox_pipeline.servers.postgres import providers
from support.watch_samples import SLOT

STANDBY = replace(SLOT, name="node2", kind="physical", plugin=None, catalog_xmin_age=3)
LIVE = LiveServer(False, {"wal_level": {"value": "replica"}}, 1, providers.PATRONI, 16, [SLOT, STANDBY])
ENTRY = {"type": "logical", "database": SLOT.database, "plugin": SLOT.plugin}
LISTED = {"slots": {SLOT.name: ENTRY}}


def codes(live: LiveServer, configuration: dict[str, Any] | None, *, failover: bool = False) -> list[str]:
    return [finding.code for finding in patroni.judge(live, replace(SLOT, failover=failover), configuration)]


def test_a_permanent_patroni_slot_copied_to_a_standby_survives_failover() -> None:
    assert codes(LIVE, LISTED) == []


@pytest.mark.parametrize(
    "configuration",
    [
        {},
        {"slots": None},
        {"slots": {"another": ENTRY}},
        {"slots": {SLOT.name: ENTRY | {"database": "another"}}},
        {"ignore_slots": [{"name": SLOT.name}]},
        LISTED | {"postgresql": {"use_slots": False}},
    ],
)
def test_a_slot_that_patroni_does_not_copy_is_reported_as_lost_on_failover(
    configuration: dict[str, Any],
) -> None:
    assert codes(LIVE, configuration) == ["failover_loses_slot"]


@pytest.mark.parametrize("configuration", [LISTED, None])
def test_patroni_check_warns_when_no_standby_retains_the_slot(configuration: dict[str, Any] | None) -> None:
    live = replace(LIVE, slots=[SLOT, replace(STANDBY, catalog_xmin_age=None)])
    assert codes(live, configuration) == ["failover_loses_slot"]


def test_failover_is_reported_as_unchecked_without_the_patroni_configuration() -> None:
    assert codes(LIVE, None) == ["failover_not_checked"]


def test_patroni_check_warns_of_a_failover_slot_unless_sync_replication_slots_is_on() -> None:
    assert codes(LIVE, LISTED, failover=True) == ["failover_loses_slot"]
    synchronizing = replace(LIVE, settings={"sync_replication_slots": {"value": "on"}})
    assert codes(synchronizing, {}, failover=True) == ["failover_not_checked"]


def test_plan_suggests_patronictl_instead_of_alter_system_on_a_patroni_server() -> None:
    remedy = server.plan(LIVE, new_slots=0, new_senders=0).remedy
    assert "patronictl edit-config" in remedy
    assert "ALTER SYSTEM" not in remedy
