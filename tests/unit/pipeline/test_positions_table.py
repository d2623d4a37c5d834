"""Every state of slot and stored offset, through everything that judges it: one code and one next step."""

from __future__ import annotations

from dataclasses import replace
from itertools import product
from pathlib import Path

import pytest

from outbox_connectors.definition_file import loading
from outbox_connectors.errors import Refused
from outbox_connectors.findings import Finding, Severity
from outbox_pipeline.connect import canary, offsets
from outbox_pipeline.connect.client import ConnectorStatus, SourceOffset, TaskStatus
from outbox_pipeline.connect.offsets import Positions, plan_reset, refuse_unsafe_start
from outbox_pipeline.diagnostics import doctor
from outbox_pipeline.servers.plan import APPLY, ObjectPlan, State
from outbox_pipeline.servers.postgres import slots
from outbox_pipeline.servers.postgres.catalog import Rights, Slot
from outbox_pipeline.servers.postgres.positions import RECOVER, RECOVERABLE, PositionCode
from outbox_pipeline.servers.state.gap_table import Gap
from outbox_pipeline.watch.estimates.facts import facts_of
from outbox_pipeline.watch.rules import Setup, declared, rules_in
from outbox_pipeline.watch.sources.sample import Sample
from outbox_pipeline.watch.thresholds import Thresholds
from support.watch_samples import (
    HEALTHY,
    MIB,
    SENDER,
    SLOT,
    WAL,
    history_of,
    later,
    with_connect,
    with_postgres,
)

DEFINITION = loading.load(Path(__file__).parents[3] / "connectors" / "outbox.yaml", {})
NAME = DEFINITION.postgres.slot
ADMIN = Rights("admin", True, True, True, True, True, True, True, True, server_major=16)
RESTART, CONFIRMED = WAL - 90_000, WAL - 50_000
REASONS = ("wal_removed", "rows_removed", "wal_level_insufficient", "idle_timeout")

ACTIVE = replace(SLOT, restart_lsn=RESTART, confirmed_lsn=CONFIRMED)
FREE = replace(ACTIVE, sender=None)
SLOTS: dict[str, Slot | None] = {
    "missing": None,
    **{f"lost by {why}": replace(FREE, wal_status="lost", invalidation_reason=why) for why in REASONS},
    "lost before 17": replace(FREE, wal_status="lost", restart_lsn=None),
    "foreign plug-in": replace(FREE, plugin="wal2json"),
    "foreign database": replace(FREE, database="billing"),
    "physical": replace(FREE, kind="physical", plugin=None, database=None),
    "held by another": replace(ACTIVE, sender=replace(SENDER, user="rival", application="pg_recvlogical")),
    "held by another Debezium": replace(ACTIVE, sender=replace(SENDER, user="rival")),
    "idle": FREE,
    "active": ACTIVE,
}
OFFSETS = {
    "none": None,
    "unreadable": (None,),
    "older than restart": (RESTART - 1,),
    "before confirmed": (CONFIRMED - 1,),
    "at confirmed": (CONFIRMED,),
    "beyond the end": (WAL + 64 * MIB,),
    "of another history": (CONFIRMED + 8,),
}
MODES = ("no_data", "initial")
CELLS = list(product(SLOTS, OFFSETS, MODES))


def positions(slot: str, offset: str, mode: str) -> Positions:
    config = {
        "slot.name": NAME,
        "database.dbname": "shop",
        "database.user": "shop_cdc",
        "plugin.name": "pgoutput",
        "snapshot.mode": mode,
    }
    diverged = offset == "of another history"
    return Positions(NAME, config, stored(offset), SLOTS[slot], WAL, diverged)


def stored(offset: str) -> SourceOffset | None:
    found = OFFSETS[offset]
    return None if found is None else SourceOffset("shop", found[0], found[0], found[0], "INSERT", False, {})


def expected(slot: str, offset: str, mode: str) -> tuple[str, Severity, object]:
    """The whole table; an empty step stands for one that depends on the process or the name."""
    if slot == "missing":
        return "slot_missing", Severity.CRITICAL, APPLY if offset == "none" else RECOVER
    if slot.startswith("lost"):
        return "slot_lost", Severity.CRITICAL, RECOVER
    if slot in ("foreign plug-in", "foreign database", "physical"):
        return "slot_foreign", Severity.CRITICAL, ""
    if slot.startswith("held"):
        return "slot_taken", Severity.CRITICAL, ""
    if offset == "none":
        if mode == "initial":
            return "snapshot_ahead", Severity.WARNING, ""
        return "resumes", Severity.OK, ""
    return {
        "unreadable": ("offset_unreadable", Severity.CRITICAL, RECOVER),
        "older than restart": ("offset_behind_slot", Severity.CRITICAL, RECOVER),
        "before confirmed": ("resumes", Severity.OK, ""),
        "at confirmed": ("resumes", Severity.OK, ""),
        "beyond the end": ("history_diverged", Severity.CRITICAL, RECOVER),
        "of another history": ("history_diverged", Severity.CRITICAL, RECOVER),
    }[offset]


def worst(slot: str, offset: str, mode: str) -> Finding:
    return offsets.verdicts(positions(slot, offset, mode))[0]


@pytest.mark.parametrize(("slot", "offset", "mode"), CELLS)
def test_each_combination_of_slot_and_connector_offset_gets_the_right_diagnosis_and_fix(
    slot: str, offset: str, mode: str
) -> None:
    code, severity, step = expected(slot, offset, mode)
    found = worst(slot, offset, mode)
    assert (found.code, found.severity) == (code, severity)
    assert found.next_step.commands == (step,) if step else bool(found.next_step) is (code != "resumes")


@pytest.mark.parametrize(("slot", "offset", "mode"), CELLS)
def test_watch_reports_the_standard_diagnosis_for_every_slot_and_connector_offset_state(
    slot: str, offset: str, mode: str
) -> None:
    found, seen = worst(slot, offset, mode), watched(slot, offset, mode)
    if found.code in (PositionCode.RESUMES, PositionCode.SNAPSHOT_AHEAD):  # both are about the next start
        assert seen is None
    else:
        assert seen is not None
        assert (seen.code, seen.severity, seen.next_step) == (found.code, found.severity, found.next_step)


def watched(slot: str, offset: str, mode: str) -> Finding | None:
    """The first finding of the watch about slot and offset, in its own order."""
    live, at = SLOTS[slot], OFFSETS[offset]
    there = () if live is None else (live,)
    sample: Sample = with_connect(
        with_postgres(HEALTHY, slots=there),
        offset_lsn=at[0] if at else None,
        offset_type="INSERT" if at else None,
        offset_unreadable=at == (None,),
        config=positions(slot, offset, mode).config,
    )
    if offset == "of another history":
        sample = replace(sample, gaps=(Gap("history_diverged", "", position=at[0] if at else None),))
    present = later(sample, 3)
    facts = facts_of(history_of([sample, present]), present, Thresholds())
    found = [finding for _, rule in rules_in(Setup.OUTBOX) if (finding := rule(facts)) is not None]
    found.sort(key=lambda finding: -finding.severity.rank)
    keys = {code.value for code in PositionCode} & set(declared())
    return next((finding for finding in found if finding.code in keys), None)


@pytest.mark.parametrize(("slot", "offset", "mode"), CELLS)
def test_resuming_a_connector_with_an_unsafe_slot_or_offset_is_refused_with_a_fix(
    slot: str, offset: str, mode: str
) -> None:
    found, seen = worst(slot, offset, mode), positions(slot, offset, mode)
    if found.severity is not Severity.CRITICAL:
        refuse_unsafe_start("resume", seen)
        return
    with pytest.raises(Refused) as refused:
        refuse_unsafe_start("resume", seen)
    assert refused.value.remedy == f"{found.next_step}; --force skips this check"


@pytest.mark.parametrize(("slot", "offset", "mode"), CELLS)
def test_an_undelivered_test_event_is_blamed_on_the_slot_or_offset_only_if_it_is_broken(
    slot: str, offset: str, mode: str
) -> None:
    found, seen = worst(slot, offset, mode), positions(slot, offset, mode)
    running = ConnectorStatus("shop", "RUNNING", "w", (TaskStatus(0, "RUNNING", "w"),))
    state = canary.PathState(seen.slot, "", running, True, WAL, seen.config, seen.offset, seen.diverged)
    said = canary.explain_failure(state, DEFINITION, WAL - 8)
    critical = found.severity is Severity.CRITICAL
    assert (said == found) is critical


@pytest.mark.parametrize(("slot", "offset", "mode"), CELLS)
def test_plan_and_doctor_suggest_the_standard_fix_for_an_unusable_replication_slot(
    slot: str, offset: str, mode: str
) -> None:
    found, planned = worst(slot, offset, mode), plan(slot)
    assert (planned.state is State.BLOCKED) is (found.code in ("slot_foreign", "slot_lost", "slot_taken"))
    assert (planned.state is State.MISSING) is (found.code == "slot_missing")
    if found.code in ("slot_foreign", "slot_lost"):
        assert planned.remedy == str(found.next_step)
    if planned.state is not State.PRESENT:
        of_plan = doctor.Report(tuple(doctor._plan_findings(planned)), ())
        assert [finding.next_step for finding in doctor.with_status(of_plan, [found]).findings] == (
            [] if found.severity is Severity.OK else [found.next_step]
        )


def plan(slot: str) -> ObjectPlan:
    return slots.plan(SLOTS[slot], DEFINITION, ADMIN)


@pytest.mark.parametrize(("slot", "offset", "mode"), CELLS)
def test_recover_is_suggested_only_for_problems_that_it_can_repair(slot: str, offset: str, mode: str) -> None:
    found = worst(slot, offset, mode)
    if found.severity is Severity.CRITICAL:
        repaired = found.next_step.commands == (RECOVER,) or found.code == PositionCode.SLOT_MISSING
        assert (found.code in RECOVERABLE) is repaired


@pytest.mark.parametrize("slot", [name for name in SLOTS if name == "missing" or name.startswith("lost")])
def test_connector_offset_reset_is_refused_with_a_fix_if_the_slot_is_missing_or_lost(slot: str) -> None:
    seen = positions(slot, "at confirmed", "no_data")
    with pytest.raises(Refused) as refused:
        plan_reset(ConnectorStatus("shop", "STOPPED", "w", ()), seen, False)
    assert (refused.value.remedy or "").startswith(str(offsets.verdicts(seen)[0].next_step))
