"""What the four positions mean, and what a change of the stored one would skip."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import pytest

from outbox_connectors.errors import Refused
from outbox_connectors.findings import Severity
from outbox_pipeline.connect.client import ConnectorStatus, SourceOffset
from outbox_pipeline.connect.offsets import (
    HeldTransaction,
    Positions,
    ResumeEffect,
    effect,
    plan_reset,
    refuse_unsafe_start,
    verdicts,
)
from outbox_pipeline.servers.postgres.catalog import Slot
from support import watch_samples
from support.watch_samples import SENDER

CONFIG = {
    "database.dbname": "shop",
    "plugin.name": "pgoutput",
    "snapshot.mode": "no_data",
    "slot.name": "shop_outbox",
}
SNAPSHOT = {**CONFIG, "snapshot.mode": "initial"}
SLOT = replace(watch_samples.SLOT, restart_lsn=0x100, confirmed_lsn=0x200)


def stored(position: int | None, commit: int | None = None) -> SourceOffset:
    return SourceOffset("shop", position, position, commit or position, "INSERT", False, {})


def positions(
    offset: SourceOffset | None = None, slot: Slot | None = SLOT, config: Mapping[str, str] = CONFIG
) -> Positions:
    return Positions("shop_outbox", config, offset, slot, 0x1000)


LOST = replace(SLOT, wal_status="lost", restart_lsn=None, sender=None)
IDLE = replace(SLOT, invalidation_reason="idle_timeout")
OTHER = replace(SLOT, sender=replace(SENDER, application="pg_recvlogical"))
DECODERBUFS = replace(SLOT, plugin="decoderbufs")
ELSEWHERE = replace(SLOT, database="billing")


@pytest.mark.parametrize(
    ("seen", "code", "severity"),
    [
        (positions(stored(0x300)), "resumes", Severity.OK),
        (positions(), "resumes", Severity.OK),
        (positions(stored(0x300), None), "slot_missing", Severity.CRITICAL),
        (positions(None, None), "slot_missing", Severity.CRITICAL),
        (positions(stored(0x300), LOST), "slot_lost", Severity.CRITICAL),
        (positions(stored(0x300), IDLE), "slot_lost", Severity.CRITICAL),
        (positions(stored(0x300), OTHER), "slot_taken", Severity.CRITICAL),
        (positions(stored(0x300), DECODERBUFS), "slot_foreign", Severity.CRITICAL),
        (positions(stored(0x300), ELSEWHERE), "slot_foreign", Severity.CRITICAL),
        (positions(stored(0xFF)), "offset_behind_slot", Severity.CRITICAL),
        (positions(stored(0x1001)), "history_diverged", Severity.CRITICAL),
        (positions(stored(0x150)), "resumes", Severity.OK),
        (positions(stored(None)), "offset_unreadable", Severity.CRITICAL),
        (positions(config=SNAPSHOT), "snapshot_ahead", Severity.WARNING),
        (
            positions(stored(1), config={**CONFIG, "snapshot.mode": "initial"}),
            "offset_behind_slot",
            Severity.CRITICAL,
        ),
    ],
)
def test_each_state_of_slot_and_connector_offset_gets_the_right_diagnosis_and_severity(
    seen: Positions, code: str, severity: Severity
) -> None:
    first = verdicts(seen)[0]
    assert (first.code, first.severity) == (code, severity)
    assert first.cause
    assert bool(first.next_step) is (code != "resumes")


def test_offset_findings_are_sorted_by_severity() -> None:
    seen = positions(None, replace(SLOT, sender=replace(SENDER, application="other")), SNAPSHOT)
    assert [v.code for v in verdicts(seen)] == ["slot_taken", "snapshot_ahead"]


def test_a_missing_slot_is_reported_as_data_loss_if_the_connector_skips_its_offset_check() -> None:
    unchecked = positions(stored(0x300), None, {**CONFIG, "offset.mismatch.strategy": "trust_slot"})
    assert "never sent" in verdicts(unchecked)[0].cause
    assert "fails" in verdicts(positions(stored(0x300), None))[0].cause


def test_only_a_critical_offset_finding_blocks_resuming_a_connector() -> None:
    refuse_unsafe_start("resume", positions(stored(0x300)))
    refuse_unsafe_start("resume", positions(stored(0x150)))
    with pytest.raises(Refused, match="resume refused: the stored offset lies"):
        refuse_unsafe_start("resume", positions(stored(0x1001)))


def held(commit: int, rows: int, up_to: int = 0, meets: bool = False, known: int = 0) -> HeldTransaction:
    return HeldTransaction(commit, rows, up_to, meets, known)


@pytest.mark.parametrize(
    ("transactions", "position", "offset", "expected"),
    [
        ([], 0x500, None, ResumeEffect(0, 0)),
        ([held(0x400, 2), held(0x600, 3)], 0x500, None, ResumeEffect(2, 0)),
        ([held(0x400, 2), held(0x600, 3)], 0x400, None, ResumeEffect(0, 0)),
        ([held(0x400, 2), held(0x600, 3)], 0x601, None, ResumeEffect(5, 0)),
        # what the stored offset knows to be delivered is not lost, but comes again
        ([held(0x400, 2), held(0x600, 3)], 0x500, stored(0x600, 0x550), ResumeEffect(0, 0)),
        ([held(0x400, 2), held(0x600, 3)], 0x200, stored(0x600, 0x550), ResumeEffect(0, 2)),
        # in the middle of a transaction: its first rows were delivered
        ([held(0x600, 3, known=2)], 0x700, stored(0x580, 0x550), ResumeEffect(1, 0)),
        ([held(0x600, 3, known=2)], 0x300, stored(0x580, 0x550), ResumeEffect(0, 2)),
        # a row that lies exactly there takes those before it along
        ([held(0x600, 5, up_to=3, meets=True)], 0x500, None, ResumeEffect(3, 0)),
        ([held(0x600, 5, up_to=3)], 0x500, None, ResumeEffect(0, 0)),
    ],
)
def test_rows_that_changing_a_connector_offset_would_skip_or_resend_are_counted(
    transactions: list[HeldTransaction], position: int, offset: SourceOffset | None, expected: ResumeEffect
) -> None:
    assert effect(transactions, position, 0x200, offset) == expected


STOPPED = ConnectorStatus("shop", "STOPPED", "w", ())


def test_offset_reset_plan_shows_where_the_connector_will_start() -> None:
    change = plan_reset(STOPPED, positions(stored(0x300)), False)
    assert (change.have, change.want) == ("0/300", None)
    assert "then starts at 0/200" in change.text
    initial = positions(stored(0x300), config=SNAPSHOT)
    assert "sends every row of the table again" in plan_reset(STOPPED, initial, False).text
    never = positions(stored(0x300), config={**SNAPSHOT, "snapshot.mode": "never"})
    assert plan_reset(STOPPED, never, False).text == change.text


def test_offset_reset_without_a_usable_slot_requires_an_override() -> None:
    for slot in (None, LOST):
        with pytest.raises(Refused, match="never sent"):
            plan_reset(STOPPED, positions(stored(0x300), slot), False)
        assert plan_reset(STOPPED, positions(stored(0x300), slot), True).action == "reset"


def test_offsets_of_a_running_connector_cannot_be_reset() -> None:
    running = ConnectorStatus("shop", "RUNNING", "w", ())
    with pytest.raises(Refused, match="it is RUNNING"):
        plan_reset(running, positions(stored(0x300)), True)
