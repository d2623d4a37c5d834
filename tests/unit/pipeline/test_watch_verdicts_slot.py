"""Verdicts on the slot, its offset and who consumes it: each fires on its evidence and not without."""

from __future__ import annotations

from dataclasses import replace

import pytest

from outbox_connectors.findings import Severity
from outbox_pipeline.servers.postgres.catalog import Publication
from outbox_pipeline.watch.sources.sample import ConnectSample, TaskSample
from support.watch_samples import (
    CONNECT_GONE,
    HEALTHY,
    MIB,
    PUBLICATION,
    WAL,
    down,
    later,
    outranked,
    verdict,
    with_connect,
    with_outbox,
    with_postgres,
    with_sender,
    with_server,
    with_slot,
)

PGOUTPUT = {"plugin.name": "pgoutput"}

# --- nothing wrong -----------------------------------------------------------------------------


def test_a_working_pipeline_is_reported_healthy_without_findings() -> None:
    answer = verdict(with_outbox(HEALTHY, inserted=4900), later(HEALTHY, 10))
    assert (answer.key, answer.severity, answer.findings, answer.unreachable) == (
        "healthy",
        Severity.OK,
        (),
        (),
    )


def test_status_can_report_healthy_from_a_single_measurement() -> None:
    assert verdict(HEALTHY).key == "healthy"


def test_a_pipeline_without_writes_for_five_minutes_is_reported_as_idle() -> None:
    answer = verdict(HEALTHY, later(HEALTHY, 301))
    assert (answer.key, answer.severity) == ("idle", Severity.OK)


def test_offsets_flushed_only_once_a_minute_do_not_cause_a_warning() -> None:
    # Connect flushes offsets every 60 s by default, so the position moves in steps of a minute.
    steps = [with_outbox(later(HEALTHY, s, wal=s * 10_000), inserted=5000 + s) for s in range(0, 60, 5)]
    assert verdict(*steps).key == "healthy"


# --- the slot ----------------------------------------------------------------------------------


@pytest.mark.parametrize("reason", ["wal_removed", "rows_removed", "wal_level_insufficient", "idle_timeout"])
def test_an_invalidated_slot_is_reported_as_lost_with_its_reason(reason: str) -> None:
    answer = verdict(with_slot(down(), wal_status="lost", invalidation_reason=reason))
    assert (answer.key, answer.severity) == ("slot_lost", Severity.CRITICAL)
    assert reason in answer.cause
    assert "connector_down" not in outranked(answer)  # that a lost slot has no consumer is no news


def test_slot_invalidation_reason_is_inferred_before_postgres_17() -> None:
    gone = with_slot(down(), wal_status="lost", restart_lsn=None, safe_wal_bytes=None, conflicting=True)
    assert "wal_removed" in verdict(gone).cause
    conflicting = with_slot(down(), wal_status="lost", conflicting=True)
    assert "rows_removed" in verdict(conflicting).cause


def test_a_slot_invalidated_by_idle_timeout_is_lost_and_has_no_forecast() -> None:
    answer = verdict(with_slot(down(), wal_status="lost", invalidation_reason="idle_timeout", restart_lsn=5))
    assert answer.key == "slot_lost"
    assert answer.seconds_left is None


def test_a_missing_slot_outranks_a_failed_task() -> None:
    sample = with_connect(with_postgres(HEALTHY, slots=()), tasks=(TaskSample(0, "FAILED", "M1"),))
    answer = verdict(HEALTHY, later(sample, 5))
    assert (answer.key, answer.severity) == ("slot_missing", Severity.CRITICAL)
    assert "a moment ago" in answer.cause
    assert "task_failed" in outranked(answer)


def test_a_slot_with_wal_status_unreserved_is_reported_as_critical() -> None:
    sample = with_slot(down(), wal_status="unreserved", safe_wal_bytes=-2 * MIB, restart_lsn=WAL - 300 * MIB)
    answer = verdict(sample)
    assert (answer.key, answer.severity) == ("slot_unreserved", Severity.CRITICAL)
    assert "600MB" in str(answer.next_step)
    assert "pg_reload_conf" in str(answer.next_step)
    assert "connector_down" in outranked(answer)


def test_a_slot_with_wal_status_extended_is_healthy() -> None:
    assert verdict(with_slot(HEALTHY, wal_status="extended")).key == "healthy"


@pytest.mark.parametrize(("version", "words"), [(180006, "reports no error"), (170011, "retries forever")])
def test_a_missing_publication_is_critical_at_once(version: int, words: str) -> None:
    answer = verdict(with_server(with_postgres(HEALTHY, publication=None), version=version))
    assert (answer.key, answer.severity) == ("publication_missing", Severity.CRITICAL)
    assert words in answer.cause


@pytest.mark.parametrize(
    ("publication", "words"),
    [
        (replace(PUBLICATION, covers_table=False), "is not in publication"),
        (replace(PUBLICATION, operations=["update"]), "does not publish inserts"),
        (replace(PUBLICATION, row_filter=True), "only some rows"),
    ],
)
def test_a_table_that_is_not_published_is_critical_at_once(publication: Publication, words: str) -> None:
    answer = verdict(with_postgres(HEALTHY, publication=publication))
    assert (answer.key, answer.severity) == ("table_not_published", Severity.CRITICAL)
    assert words in answer.cause
    assert "ALTER PUBLICATION" in str(answer.next_step)


def test_a_missing_outbox_table_is_reported() -> None:
    answer = verdict(
        with_postgres(HEALTHY, outbox=None, publication=replace(PUBLICATION, covers_table=False))
    )
    assert answer.key == "table_missing"


# --- slot and offset ---------------------------------------------------------------------------


def test_a_stored_offset_beyond_the_wal_end_is_reported_as_a_database_restore() -> None:
    restored = with_connect(HEALTHY, offset_lsn=WAL + 100 * MIB)
    answer = verdict(restored)
    assert (answer.key, answer.severity) == ("history_diverged", Severity.CRITICAL)


def test_a_database_restore_is_detected_from_the_offset_in_the_previous_sample() -> None:
    before = with_connect(HEALTHY, offset_lsn=WAL - 10)
    after = with_server(later(before, 5), wal_position=WAL - 20, timeline=2)
    assert verdict(before, with_slot(after, confirmed_lsn=WAL - 2000)).key == "history_diverged"


def test_a_connector_offset_stored_just_after_watch_read_postgres_causes_no_false_alarm() -> None:
    assert verdict(HEALTHY, with_connect(later(HEALTHY, 3), offset_lsn=WAL + 5000)).key == "healthy"


def test_a_slot_recreated_past_the_stored_offset_is_critical() -> None:
    sample = with_slot(with_connect(HEALTHY, offset_lsn=WAL - 50_000), restart_lsn=WAL - 2000)
    answer = verdict(sample)
    assert (answer.key, answer.severity) == ("offset_behind_slot", Severity.CRITICAL)


def test_status_is_healthy_if_the_connector_offset_is_a_little_behind_the_slot_position() -> None:
    """The last of several overlapping transactions has its rows before the commits of the others."""
    before = with_slot(with_connect(HEALTHY, offset_lsn=WAL - 50_000), restart_lsn=WAL - 90_000)
    assert verdict(before, later(before, 3)).key == "healthy"


def test_a_slot_that_advances_just_after_watch_read_the_offset_causes_no_false_alarm() -> None:
    now = with_slot(with_connect(later(HEALTHY, 3), offset_lsn=WAL - 1000), confirmed_lsn=WAL - 500)
    assert verdict(HEALTHY, now).key == "healthy"


# --- who consumes ------------------------------------------------------------------------------


def test_another_process_using_the_slot_is_identified_and_critical() -> None:
    sample = with_sender(HEALTHY, application="pg_recvlogical", user="postgres")
    failed = with_connect(sample, tasks=(TaskSample(0, "FAILED", "slot is active for PID 100"),))
    answer = verdict(failed)
    assert (answer.key, answer.severity) == ("slot_taken", Severity.CRITICAL)
    assert "pg_recvlogical" in answer.cause
    assert "pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid = 100 AND" in str(answer.next_step)
    assert "pg_terminate_backend" not in str(verdict(with_sender(failed, started_at=None)).next_step)
    assert "task_failed" in outranked(answer)


def test_a_connector_with_its_own_database_user_is_recognized_as_the_slot_owner() -> None:
    theirs = with_connect(
        with_sender(HEALTHY, user="their_app"),
        config={**PGOUTPUT, "database.user": "their_app"},
    )
    assert verdict(theirs).key == "healthy"


def test_terminating_the_slot_holder_is_not_suggested_if_its_identity_is_uncertain() -> None:
    hidden = with_connect(
        with_sender(HEALTHY, user="x"), config={**PGOUTPUT, "database.user": "${file:/s:user}"}
    )
    answer = verdict(hidden)
    assert answer.key == "healthy"
    assert "Could not verify that this process" in "".join(answer.notes)
    failed = verdict(with_connect(hidden, tasks=(TaskSample(0, "FAILED", "slot is active for PID 100"),)))
    taken = next(found for found in failed.findings if found.code == "slot_taken")
    assert taken.severity is Severity.WARNING
    assert "terminate" not in f"{taken.next_step} {failed.next_step}"


def test_a_sql_session_reading_the_slot_is_reported_as_slot_taken() -> None:
    assert verdict(with_sender(HEALTHY, application="", backend_type="client backend")).key == "slot_taken"


@pytest.mark.parametrize("application", ["Debezium Streaming", "Debezium General", "", None])
def test_a_debezium_or_unnamed_session_on_the_slot_is_not_reported_as_slot_taken(
    application: str | None,
) -> None:
    assert verdict(with_sender(HEALTHY, application=application)).key == "healthy"


def test_a_failed_task_is_reported_even_if_the_connector_state_is_running() -> None:
    answer = verdict(with_connect(down(), tasks=(TaskSample(0, "FAILED", "FATAL: password authentication"),)))
    assert (answer.key, answer.severity) == ("task_failed", Severity.CRITICAL)
    assert "password authentication" in dict(answer.details)["error"]
    assert "connector_down" in outranked(answer)


def test_a_failed_connector_is_reported_even_if_it_has_no_tasks() -> None:
    assert verdict(with_connect(down(), state="FAILED", tasks=(), trace_line="boom")).key == "task_failed"


@pytest.mark.parametrize("state", ["STOPPED", "PAUSED"])
def test_a_paused_or_stopped_connector_is_a_warning_with_advice_to_resume(state: str) -> None:
    sample = with_connect(HEALTHY if state == "PAUSED" else down(), state=state, tasks=())
    answer = verdict(sample)
    assert f"is {state.lower()}" in answer.cause
    assert (answer.key, answer.severity, answer.next_step.command_line) == (
        "connector_stopped",
        Severity.WARNING,
        "outboxctl connectors resume",
    )


def test_a_connect_outage_takes_priority_over_the_inactive_slot_it_causes() -> None:
    answer = verdict(replace(down(), connect=CONNECT_GONE))
    assert (answer.key, answer.severity) == ("connect_unreachable", Severity.WARNING)
    assert "connector_down" in outranked(answer)
    assert answer.unreachable == (CONNECT_GONE,)


def test_a_connect_outage_becomes_critical_after_five_minutes() -> None:
    gone = replace(down(), connect=CONNECT_GONE)
    assert verdict(*(later(gone, s) for s in range(0, 330, 30))).severity is Severity.CRITICAL


def test_connect_outage_message_mentions_that_the_slot_is_still_in_use() -> None:
    answer = verdict(replace(HEALTHY, connect=CONNECT_GONE))
    assert answer.key == "connect_unreachable"
    assert "still in use" in answer.cause


@pytest.mark.parametrize(
    ("connect", "words"),
    [
        (ConnectSample(state=None), "there is no connector"),
        (ConnectSample(state="RUNNING"), "no task"),
        (None, "status could not be read"),
    ],
)
def test_the_connector_is_reported_as_down_if_nothing_else_explains_an_inactive_slot(
    connect: ConnectSample | None, words: str
) -> None:
    answer = verdict(replace(down(), connect=connect))
    assert (answer.key, answer.severity) == ("connector_down", Severity.WARNING)
    assert words in answer.cause


def test_a_slot_inactive_for_five_minutes_is_critical() -> None:
    assert verdict(with_slot(down(), inactive_seconds=301.0)).severity is Severity.CRITICAL
