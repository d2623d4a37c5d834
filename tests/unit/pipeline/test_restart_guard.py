"""Which stored offsets and open transactions hold up a restart."""

from __future__ import annotations

import pytest

from outbox_connectors.connector.versions import Version
from outbox_pipeline.connect.client import SourceOffset
from outbox_pipeline.connect.restart_guard import reason_to_wait, risky_types, step_back
from outbox_pipeline.servers.postgres.catalog import OpenTransaction

V36, V370, V371 = (Version.parse(text) for text in ("3.6.3.Final", "3.7.0.Final", "3.7.1.Final"))
WRITER = OpenTransaction(4711, None, "shop_app", "import", 12.3)
PREPARED = OpenTransaction(None, "two-phase-1", "shop_app", "", 3600)


def offset(kind: str) -> SourceOffset:
    return SourceOffset("shop", 0x110, 0x108, 0x108, kind, False, {})


@pytest.mark.parametrize(
    ("kind", "debezium", "transactions", "held_up"),
    [
        ("INSERT", V36, (WRITER,), False),
        ("MESSAGE", V36, (WRITER,), False),
        ("COMMIT", V36, (WRITER,), True),
        ("COMMIT", V36, (), False),
        ("COMMIT", V370, (WRITER,), False),
        ("COMMIT", V371, (WRITER,), False),
        ("COMMIT", None, (WRITER,), True),
        ("BEGIN", V36, (), True),
        ("BEGIN", V370, (), True),
        ("BEGIN", V371, (WRITER,), True),
        ("", V370, (WRITER,), False),
    ],
)
def test_connector_restart_waits_for_open_transactions_only_if_rows_could_be_lost(
    kind: str, debezium: Version | None, transactions: tuple[OpenTransaction, ...], held_up: bool
) -> None:
    assert bool(reason_to_wait(offset(kind), debezium, transactions)) is held_up


def test_connector_restart_does_not_wait_when_no_offset_is_stored() -> None:
    assert reason_to_wait(None, V36, (WRITER,)) == ""


def test_a_debezium_prerelease_is_treated_as_unsafe_to_restart_after_a_commit() -> None:
    assert "COMMIT" in risky_types(Version.parse("3.7.0.Alpha1"))


def test_restart_wait_message_identifies_the_oldest_open_transaction() -> None:
    reason = reason_to_wait(offset("COMMIT"), V36, (PREPARED, WRITER))
    assert "prepared transaction 'two-phase-1' (user shop_app, open for 3600 s) and 1 more" in reason
    reason = reason_to_wait(offset("COMMIT"), V36, (WRITER,))
    assert reason.endswith("pid 4711 (user shop_app, application import, open for 12 s)")


def test_rewinding_a_connector_offset_by_one_byte_gives_a_position_between_wal_records() -> None:
    position = step_back(offset("BEGIN"))
    assert position == 0x107
    assert position % 8 != 0
