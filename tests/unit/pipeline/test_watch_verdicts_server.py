"""Verdicts on servers, holders, failover and groups; and which of two speaks first."""

from __future__ import annotations

import shlex
from dataclasses import replace
from typing import Any

import pytest

from outbox_connectors.findings import Severity
from outbox_pipeline.watch.rules import Setup, declared, rules_in
from outbox_pipeline.watch.sources.sample import Sample
from support.watch_samples import (
    CONNECT_GONE,
    GROUP,
    HEALTHY,
    KAFKA,
    KAFKA_GONE,
    MIB,
    PARTITION,
    POSTGRES_GONE,
    SENDER,
    SLOT,
    WAL,
    WRITER,
    down,
    later,
    outranked,
    postgres_of,
    verdict,
    with_connect,
    with_group,
    with_outbox,
    with_postgres,
    with_sender,
    with_server,
    with_settings,
    with_slot,
)

# --- pinned ------------------------------------------------------------------------------------


def pinned(**holder: Any) -> Sample:
    sample = with_slot(HEALTHY, restart_lsn=WAL - 200 * MIB)
    return with_postgres(sample, transactions=(replace(WRITER, **holder),))


def test_status_warns_of_a_long_transaction_in_another_database_holding_back_the_slot() -> None:
    answer = verdict(pinned())
    assert (answer.key, answer.severity) == ("pinned_by_transaction", Severity.WARNING)
    for word in ("555", "billing", "billing_app", "report", "20 min"):
        assert word in answer.cause
    command, _, advice = str(answer.next_step).partition("  # ")
    assert command.endswith("-c 'SELECT * FROM pg_stat_activity WHERE pid = 555'")
    assert "pg_terminate_backend rolls it back" in advice


def test_status_reports_a_prepared_transaction_that_holds_back_the_slot() -> None:
    answer = verdict(pinned(gid="order-17", pid=None, application=None, state=None))
    assert answer.key == "pinned_by_transaction"
    command, _, advice = str(answer.next_step).partition("  # ")
    assert "pg_prepared_xacts" in command
    assert "order-17" in command
    assert "ROLLBACK" not in str(answer.next_step)
    assert "transaction manager" in advice


@pytest.mark.parametrize("holder", [{"xid": None, "xmin_age": 500}, {"seconds": 20.0}])
def test_read_only_or_recent_transactions_are_not_reported_as_holding_back_the_slot(
    holder: dict[str, object],
) -> None:
    assert verdict(pinned(**holder)).key == "healthy"


def test_an_open_transaction_is_not_blamed_when_the_connector_itself_is_behind() -> None:
    behind = with_sender(with_slot(pinned(), confirmed_lsn=WAL - 190 * MIB), sent_lsn=WAL - 180 * MIB)
    assert verdict(with_connect(behind, offset_lsn=WAL - 190 * MIB)).key == "catching_up"


# --- the servers -------------------------------------------------------------------------------


def test_unreachable_postgres_is_a_warning_that_later_becomes_critical() -> None:
    answer = verdict(replace(HEALTHY, postgres=POSTGRES_GONE))
    assert (answer.key, answer.severity) == ("postgres_unreachable", Severity.WARNING)
    gone = [replace(later(HEALTHY, s), postgres=POSTGRES_GONE) for s in range(0, 120, 30)]
    assert verdict(HEALTHY, *gone[1:]).severity is Severity.WARNING
    assert verdict(HEALTHY, *(later(s, 30) for s in gone)).severity is Severity.CRITICAL


def test_unlimited_slot_wal_retention_is_a_warning() -> None:
    answer = verdict(with_slot(with_settings(HEALTHY, slot_cap_bytes=None), safe_wal_bytes=None))
    assert (answer.key, answer.severity) == ("wal_unbounded", Severity.WARNING)


@pytest.mark.parametrize("failing", [True, False])
def test_wal_growth_not_caused_by_any_slot_is_a_warning(failing: bool) -> None:
    answer = verdict(with_server(HEALTHY, wal_dir_bytes=4096 * MIB, archive_failing=failing))
    assert (answer.key, answer.severity) == ("unexplained_wal", Severity.WARNING)
    assert ("archive_command" in answer.cause) is failing


def test_wal_retained_by_a_slot_is_not_reported_as_unexplained() -> None:
    other = replace(SLOT, name="other", restart_lsn=WAL - 4000 * MIB)
    sample = with_postgres(HEALTHY, slots=(SLOT, other))
    assert verdict(with_server(sample, wal_dir_bytes=4096 * MIB)).key == "healthy"


def bloated(**holder: Any) -> Sample:
    here = replace(WRITER, **{"database": "shop", **holder})
    return with_postgres(with_outbox(HEALTHY, dead=200_000, live=10), transactions=(here,))


def test_a_transaction_that_blocks_vacuum_of_the_outbox_is_reported() -> None:
    answer = verdict(bloated())
    assert answer.key == "outbox_not_vacuumable"
    assert "555" in answer.cause
    assert "terminate" not in str(answer.next_step).partition("#")[0]


def test_advice_for_a_prepared_transaction_blocking_vacuum_does_not_suggest_rollback() -> None:
    answer = verdict(bloated(gid="order's 17", pid=None, application=None, state=None))
    assert answer.key == "outbox_not_vacuumable"
    assert shlex.split(answer.next_step.command_line, comments=True)[-1].endswith("gid = 'order''s 17'")
    assert "ROLLBACK" not in str(answer.next_step)


def bloated_beside_a_standby(**slot: Any) -> Sample:
    standby = replace(SLOT, name="standby", kind="physical", xmin_age=9000, catalog_xmin_age=None, **slot)
    return with_postgres(with_outbox(HEALTHY, dead=200_000, live=10), slots=(SLOT, standby))


def test_a_standby_that_keeps_up_is_not_reported_as_blocking_vacuum() -> None:
    before, after = bloated_beside_a_standby(xmin=700), bloated_beside_a_standby(xmin=50_000)
    assert verdict(before, later(after, 60)).severity is Severity.OK


@pytest.mark.parametrize("first_xmin", [600, 2**32 - 100])
def test_a_delayed_standby_is_reported_as_blocking_vacuum_although_its_xmin_advances(first_xmin: int) -> None:
    before, after = bloated_beside_a_standby(xmin=first_xmin), bloated_beside_a_standby(xmin=700)
    assert verdict(before, later(after, 60)).key == "outbox_not_vacuumable"


def test_a_disconnected_standby_is_immediately_reported_as_blocking_vacuum() -> None:
    assert verdict(bloated_beside_a_standby(xmin=700, sender=None)).key == "outbox_not_vacuumable"


def test_a_long_query_on_a_standby_is_reported_as_blocking_vacuum() -> None:
    sample = bloated_beside_a_standby(xmin=700)
    answer = verdict(sample, later(sample, 60))
    assert answer.key == "outbox_not_vacuumable"
    assert "standby" in answer.cause


def test_a_session_in_another_database_is_not_reported_as_blocking_vacuum() -> None:
    assert verdict(bloated(database="billing")).key == "healthy"
    assert verdict(with_outbox(HEALTHY, dead=200_000, live=10)).key == "healthy"  # vacuum will come


@pytest.mark.parametrize(
    ("age", "severity"), [(60_000_000, Severity.WARNING), (250_000_000, Severity.CRITICAL)]
)
def test_an_old_catalog_xmin_is_a_warning_or_critical_depending_on_its_age(
    age: int, severity: Severity
) -> None:
    answer = verdict(with_slot(HEALTHY, catalog_xmin_age=age))
    assert (answer.key, answer.severity) == ("catalog_xmin_old", severity)
    lost = with_slot(down(), catalog_xmin_age=age, wal_status="lost", invalidation_reason="wal_removed")
    assert "catalog_xmin_old" not in outranked(verdict(lost))  # a lost slot holds nothing


def test_warning_about_nearly_exhausted_slots_lists_the_unused_ones() -> None:
    others = tuple(replace(SLOT, name=f"old_{n}", sender=None) for n in range(8))
    answer = verdict(with_postgres(HEALTHY, slots=(SLOT, *others)))
    assert answer.key == "slots_nearly_full"
    assert "old_0" in answer.cause
    assert verdict(with_postgres(HEALTHY, slots=(SLOT, *others[:6]))).key == "healthy"


# --- failover ----------------------------------------------------------------------------------


def standby(**slot: object) -> Sample:
    return with_slot(down(with_server(HEALTHY, in_recovery=True)), **slot)


def test_status_on_a_standby_with_a_synced_slot_reports_delivery_as_unverified() -> None:
    assert verdict(standby(failover=True, synced=True, sender=None)).key == "unverified"
    # While it is copied, a worker of the server's own holds it.
    worker = replace(SENDER, pid=77, backend_type="slotsync worker", application="", reply_at=None)
    copied = standby(failover=True, synced=True, sender=worker)
    assert verdict(copied).key == "unverified"


@pytest.mark.parametrize(
    "slot",
    [
        {"failover": True, "synced": False},
        {"failover": True, "synced": True, "wal_status": "lost", "invalidation_reason": "wal_removed"},
    ],
)
def test_a_standby_with_an_unsynced_or_lost_slot_is_not_failover_ready(slot: dict[str, object]) -> None:
    answer = verdict(replace(standby(**slot), connect=None))
    assert (answer.key, answer.severity) == ("failover_not_ready", Severity.WARNING)


def test_a_standby_without_the_slot_is_not_failover_ready() -> None:
    sample = with_postgres(with_server(HEALTHY, in_recovery=True), slots=())
    assert verdict(sample).key == "failover_not_ready"


def test_a_slot_lacking_the_requested_failover_flag_is_reported() -> None:
    asked = replace(HEALTHY, names=replace(HEALTHY.names, failover=True))
    assert verdict(asked).key == "failover_not_ready"
    assert verdict(with_slot(asked, failover=True)).key == "healthy"
    assert verdict(with_server(asked, version=160015)).key == "healthy"


def test_a_slot_waiting_for_a_missing_standby_is_reported_as_not_failover_ready() -> None:
    sample = with_settings(with_slot(HEALTHY, failover=True), synchronized_standby_slots=("standby_1",))
    answer = verdict(sample)
    assert answer.key == "failover_not_ready"
    assert "standby_1" in answer.cause


# --- the far side ------------------------------------------------------------------------------


def test_status_does_not_claim_delivery_continues_while_postgres_is_unreachable() -> None:
    cut_off = [replace(later(HEALTHY, s), postgres=POSTGRES_GONE, kafka=KAFKA_GONE) for s in range(5, 60, 5)]
    causes = {finding.code: finding.cause for finding in verdict(HEALTHY, *cut_off).findings}
    assert "is still delivering" not in causes["kafka_unreachable"]


def test_a_consumer_group_with_lag_and_no_members_is_reported_as_stopped() -> None:
    answer = verdict(with_group(HEALTHY, end=5100, state="EMPTY", members=0))
    assert (answer.key, answer.severity) == ("group_stopped", Severity.WARNING)
    assert "100 unread records" in answer.cause


def test_a_consumer_group_that_stops_committing_is_reported_as_lagging_then_stopped() -> None:
    steps = [with_group(later(HEALTHY, s), end=5000 + s) for s in range(0, 140, 10)]
    assert verdict(*steps).key == "group_stopped"
    assert verdict(*steps[:4]).key == "healthy"
    assert verdict(*steps[:6]).key == "group_lagging"


def test_severity_for_a_nonexistent_consumer_group_depends_on_how_long_records_wait() -> None:
    quiet = [with_group(later(HEALTHY, s), state="DEAD", members=0) for s in range(0, 600, 30)]
    first = with_group(later(HEALTHY, 600), end=5001, state="DEAD", members=0)
    answer = verdict(*quiet, first)
    assert (answer.key, answer.severity) == ("group_stopped", Severity.WARNING)
    waiting = [with_group(later(HEALTHY, s), end=5001, state="DEAD", members=0) for s in range(600, 930, 30)]
    assert verdict(*quiet, *waiting).severity is Severity.CRITICAL
    never = [with_group(later(HEALTHY, s), state="DEAD", members=0, committed={}) for s in range(0, 600, 30)]
    answer = verdict(*never)
    assert (answer.key, answer.severity) == ("group_stopped", Severity.WARNING)
    assert "never" in answer.cause


def test_an_undeployed_consumer_group_does_not_hide_a_crashed_one() -> None:
    died = replace(GROUP, state="EMPTY", members=0)
    not_deployed = replace(GROUP, name="shipping", state="DEAD", members=0, committed={})
    kafka = replace(KAFKA, ends={PARTITION: 5100}, groups=(not_deployed, died))

    answer = verdict(*(replace(later(HEALTHY, s), kafka=kafka) for s in range(0, 600, 30)))
    assert (answer.key, answer.severity) == ("group_stopped", Severity.CRITICAL)
    assert f"group {died.name} has no running consumer" in answer.cause


def test_consumer_lag_ignores_topics_that_the_group_does_not_read() -> None:
    other = replace(
        with_group(HEALTHY), kafka=replace(KAFKA, ends={**KAFKA.ends, ("outbox.event.x", 0): 900})
    )
    assert verdict(other).key == "healthy"


def test_a_consumer_group_without_members_or_lag_is_not_reported() -> None:
    assert verdict(with_group(HEALTHY, state="EMPTY", members=0)).key == "healthy"


def test_status_reports_a_consumer_group_that_falls_behind_as_lagging() -> None:
    steps = [
        with_group(later(HEALTHY, s), end=7000 + 100 * s, committed={("outbox.event.order", 0): 5000 + s})
        for s in range(0, 60, 10)
    ]
    assert verdict(*steps).key == "group_lagging"


@pytest.mark.parametrize("state", ["PREPARING_REBALANCING", "COMPLETING_REBALANCING", "ASSIGNING", "EMPTY"])
def test_a_consumer_rebalance_or_restart_is_not_critical(state: str) -> None:
    members = 0 if state == "EMPTY" else 2
    steps = [
        with_group(later(HEALTHY, s), end=5000 + s, state=state, members=members) for s in range(0, 60, 5)
    ]
    assert verdict(*steps).severity is not Severity.CRITICAL


def test_status_reports_a_consumer_group_that_is_catching_up_as_healthy() -> None:
    steps = [
        with_group(later(HEALTHY, s), end=9000, committed={("outbox.event.order", 0): 5000 + 50 * s})
        for s in range(0, 60, 10)
    ]
    assert verdict(*steps).key == "healthy"


# --- catching up -------------------------------------------------------------------------------


def test_a_shrinking_backlog_is_reported_as_catching_up_with_an_estimate() -> None:
    steps = []
    for second in range(0, 30, 5):
        position = WAL - 500 * MIB + second * 10 * MIB
        step = with_slot(
            later(HEALTHY, second, wal=second * MIB), confirmed_lsn=position, restart_lsn=position
        )
        steps.append(with_connect(step, offset_lsn=position))
    answer = verdict(*steps)
    assert (answer.key, answer.severity) == ("catching_up", Severity.OK)
    assert answer.catch_up_seconds == pytest.approx(275 / 9, rel=0.05)
    assert answer.seconds_left is None


def test_a_backlog_close_to_the_wal_limit_is_critical_with_a_suggested_fix() -> None:
    steps = []
    for second in range(0, 300, 10):
        step = later(HEALTHY, second, wal=second * 10 * MIB)
        steps.append(
            with_slot(step, confirmed_lsn=WAL + second * MIB, safe_wal_bytes=(3500 - 10 * second) * MIB)
        )
    answer = verdict(*steps)
    assert answer.severity is Severity.CRITICAL
    assert answer.next_step
    assert [f.severity for f in answer.findings if f.code == "catching_up"] == [Severity.WARNING]


# --- the table ---------------------------------------------------------------------------------


def test_status_reports_the_most_severe_finding_first() -> None:
    tired = with_slot(with_connect(down(), state="STOPPED", tasks=()), catalog_xmin_age=250_000_000)
    answer = verdict(tired)
    assert answer.key == "catalog_xmin_old"  # critical
    assert [finding.code for finding in answer.findings] == ["connector_stopped"]


def test_every_problem_verdict_has_a_detection_rule() -> None:
    by_rule = {key for setup in Setup for key, _ in rules_in(setup)}
    assert set(declared()) - by_rule == {"healthy", "idle", "unverified", "verifying"}


@pytest.mark.parametrize("setup", Setup)
def test_no_two_status_verdicts_have_the_same_priority(setup: Setup) -> None:
    places = [kind.precedence_in.get(setup, kind.precedence) for kind in declared().values()]
    assert len(set(places)) == len(places)


def test_status_diagnoses_that_explain_or_hide_others_refer_only_to_existing_ones() -> None:
    assert {key for kind in declared().values() for key in kind.explains | kind.hides} <= set(declared())


def test_a_verdict_cannot_be_declared_twice() -> None:
    with pytest.raises(ValueError, match="declared twice"):
        replace(declared()["slot_lost"], headline="Another")


def test_servers_that_were_not_queried_are_not_reported_unreachable() -> None:
    answer = verdict(replace(HEALTHY, connect=None, kafka=None))
    assert (answer.key, answer.unreachable) == ("healthy", ())


def test_missing_pg_monitor_role_adds_a_note_but_keeps_the_pipeline_healthy() -> None:
    answer = verdict(with_server(HEALTHY, monitor=False, wal_dir_bytes=None))
    assert answer.key == "healthy"
    assert "GRANT pg_monitor" in answer.notes[0]


def test_postgres_is_reported_first_when_all_servers_are_unreachable() -> None:
    answer = verdict(replace(HEALTHY, postgres=POSTGRES_GONE, connect=CONNECT_GONE, kafka=KAFKA_GONE))
    assert answer.key == "postgres_unreachable"
    assert len(answer.unreachable) == 3
    assert KAFKA.groups
    assert postgres_of(HEALTHY).slots
