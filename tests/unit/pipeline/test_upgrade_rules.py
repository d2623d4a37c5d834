"""The next step of a major upgrade in each state. tests/upgrades follows these steps on real servers."""

from __future__ import annotations

from dataclasses import replace

import pytest

from outbox_pipeline.operations.upgrade_check import (
    UpgradeConnector,
    UpgradeServer,
    connector_after,
    connector_before,
    server_before,
)
from outbox_pipeline.servers.postgres.positions import RECOVER, SlotAndOffset, StoredOffset
from support import watch_samples

SERVER = UpgradeServer(16, "shop", 0x300, [], 0, [], False, [], [])
SLOT = replace(watch_samples.SLOT, sender=None, restart_lsn=0x100, confirmed_lsn=0x200)
STORED = SlotAndOffset("shop_outbox", "shop", SLOT, StoredOffset(0x200), 0x400)
RESET = replace(STORED, offset=None)


def stopped(state: SlotAndOffset, undelivered: int | None = 0) -> UpgradeConnector:
    return UpgradeConnector("shop", state, working=False, failed=False, undelivered=undelivered)


@pytest.mark.parametrize(
    ("major", "connector", "code"),
    [
        (16, stopped(STORED, None), "connector_not_stopped"),
        (16, stopped(STORED, 1), "events_in_slot"),
        (16, stopped(STORED), None),
        (17, stopped(RESET, 1), "events_in_slot"),
        (17, stopped(STORED), "offset_stored"),
        (17, stopped(RESET), "slot_not_at_end"),
        (17, stopped(replace(RESET, slot=replace(SLOT, confirmed_lsn=0x300))), None),
        (17, stopped(replace(STORED, snapshot_mode="initial")), "snapshot_mode"),
        (17, stopped(replace(STORED, offset=StoredOffset(1))), "offset_behind_slot"),
    ],
)
def test_connector_before(major: int, connector: UpgradeConnector, code: str | None) -> None:
    found = connector_before(connector, replace(SERVER, major=major))
    assert (found.code if found else None) == code


def test_the_slot_is_advanced_only_as_far_as_events_were_counted() -> None:
    found = connector_before(stopped(RESET), replace(SERVER, major=17))
    assert found is not None
    assert "0/300" in str(found.next_step)


def test_a_slot_that_should_have_been_kept_is_recovered() -> None:
    found = connector_after(stopped(replace(RESET, slot=None)))
    assert found is not None
    assert found.next_step.command_line == RECOVER


@pytest.mark.parametrize(
    ("server", "target", "codes"),
    [
        (SERVER, 18, []),
        (replace(SERVER, messages_revoked=True), 17, ["message_rights"]),
        (replace(SERVER, message_grantees=["app"]), 18, ["message_rights"]),
        (replace(SERVER, major=15, messages_revoked=True), 16, []),
        (replace(SERVER, major=17, messages_revoked=True), 18, []),
        (replace(SERVER, other_databases_with_grants=["crm"]), 18, ["message_rights_elsewhere"]),
        (replace(SERVER, prepared=1, other_slots=["crm"]), 18, ["prepared_transactions", "other_slots"]),
    ],
)
def test_server_before(server: UpgradeServer, target: int, codes: list[str]) -> None:
    assert [found.code for found in server_before(server, target)] == codes
