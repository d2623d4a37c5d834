"""What counts as evidence that a server is the one that a connector reads."""

from __future__ import annotations

from dataclasses import replace

import pytest

from outbox_pipeline.connect.client import SourceOffset
from outbox_pipeline.connect.offsets import Positions
from outbox_pipeline.connect.source_server import Address, address_doubt, on_same_slot, rival_of, slot_doubt
from outbox_pipeline.servers.postgres.catalog import Slot
from support.watch_samples import SENDER, SLOT, WAL


@pytest.mark.parametrize(
    ("named", "may_be_it"),
    [
        (Address(frozenset(), 5432), True),  # a name of a container's network
        (Address(frozenset(), None), True),  # references that only Connect resolves
        (Address(frozenset(), 5433), False),
        (Address(frozenset({"10.0.0.2"}), 5432), False),
    ],
)
def test_an_unresolvable_connector_hostname_is_not_treated_as_a_different_server(
    named: Address, may_be_it: bool
) -> None:
    assert (address_doubt(named, 5432) is None) == may_be_it


def test_a_connector_with_the_same_slot_and_database_on_another_server_is_detected() -> None:
    ours = {"database.hostname": "a", "database.dbname": "app"}
    others = {
        "same server": {**ours, "database.port": "5432"},
        "other database": {"database.hostname": "b", "database.dbname": "billing"},
        "other slot": {"database.hostname": "b", "database.dbname": "app", "slot.name": "b"},
    }
    assert rival_of("ours", {"ours": ours, **others}) is None
    rival = {"database.hostname": "b", "database.dbname": "app", "slot.name": "debezium"}
    assert rival_of("ours", {"ours": ours, **others, "rival": rival}) == "rival"


@pytest.mark.parametrize(
    ("slot", "stored", "fits"),
    [
        (SLOT, WAL - 1000, True),
        (replace(SLOT, sender=None), WAL - 1000, True),
        (replace(SLOT, restart_lsn=None, wal_status="lost"), WAL - 1000, True),
        (SLOT, None, True),
        (SLOT, WAL - 5000, False),
        (SLOT, WAL + 1, False),
        (None, WAL - 1000, False),
        (replace(SLOT, database="other"), WAL - 1000, False),
        (replace(SLOT, sender=None), None, False),
        (replace(SLOT, sender=replace(SENDER, application="pg_recvlogical")), None, False),
    ],
)
def test_a_connectors_database_server_is_recognized_by_its_slot_and_stored_offset(
    slot: Slot | None, stored: int | None, fits: bool
) -> None:
    offset = None if stored is None else SourceOffset("shop", stored, stored, None, "INSERT", False, {})
    positions = Positions(SLOT.name, {"database.dbname": "shop"}, offset, slot, WAL)
    assert (slot_doubt(positions) is None) == fits


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        ("localhost:", "LOCALHOST:5432", True),
        ("localhost:", "127.0.0.1:", True),
        ("[::1]:", "localhost:", True),
        ("db.invalid.:", " DB.invalid:", True),
        ("[2001:db8::1]:", "2001:DB8:0::1:", True),
        ("${env:HOST}:", "${env:HOST}:", True),
        ("${env:HOST}:", "${env:host}:", False),
        ("localhost:", "localhost:5433", False),
        ("127.0.0.1:", "127.0.0.2:", False),
        ("a.invalid:", "b.invalid:", False),
    ],
)
def test_connectors_that_spell_one_host_differently_are_detected_as_sharing_a_slot(
    first: str, second: str, is_same: bool
) -> None:
    configs = {}
    for name, server in (("a", first), ("b", second)):
        host, _, port = server.rpartition(":")
        configs[name] = {"database.hostname": host, "database.port": port, "database.dbname": "shop"}

    assert on_same_slot("a", configs) == (["b"] if is_same else [])
    assert rival_of("a", configs) == (None if is_same else "b")
