"""A verdict says one true thing first: its layout, its place among the findings, and its figures."""

from __future__ import annotations

import re
from dataclasses import replace
from html import unescape
from itertools import dropwhile
from typing import Any

import pytest

from outbox_connectors.findings import Detail, Finding, NextStep, Problem, Severity
from outbox_pipeline.cli import output, status
from outbox_pipeline.watch.assessment import VerdictChange
from outbox_pipeline.watch.output import document, layout, stages, view
from outbox_pipeline.watch.rules import declared
from outbox_pipeline.watch.sources.sample import DiskSample, Sample
from support.status_page import fragment_of
from support.verdict_layout import COLUMNS, check_layout, labels_of
from support.verdict_samples import DEAD_STANDBY, SAMPLES, UNLIMITED, lasting
from support.watch_samples import (
    HEALTHY,
    KAFKA_GONE,
    MIB,
    NOW,
    SENDER,
    SLOT,
    WAL,
    down,
    growing,
    later,
    outranked,
    relayed,
    verdict,
    with_postgres,
    with_server,
    with_settings,
    with_slot,
)
from support.watched_states import answer_after


@pytest.mark.parametrize("key", declared())
def test_status_prints_the_cause_then_the_details_then_the_fix(
    key: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    answer = answer_after(SAMPLES[key])
    assert answer.verdict.key == key
    monkeypatch.setenv("COLUMNS", str(COLUMNS))
    output.show(output.CommandResult(None, status._lines(answer, evidence=False)), as_json=False)
    lines = capsys.readouterr().out.partition("\n\n")[0].splitlines()
    details = {detail.label for detail in answer.verdict.details}
    if answer.verdict.is_precaution:
        assert lines[0].startswith("ok: healthy: ")
        lines = list(dropwhile(lambda line: not line.startswith("warning: "), lines))
        details.remove("right now")

    check_layout(lines, answer.verdict)
    labels = labels_of(lines)
    above_step = lines[: labels.get("do", len(lines) + 1) - 1]
    assert not any(";" in line or len(line) > COLUMNS for line in above_step)
    assert details <= labels.keys()
    assert details & labels_of(above_step).keys() == ({"error"} if key == "task_failed" else details)
    assert "do" in labels or answer.verdict.severity is Severity.OK
    if command := answer.verdict.next_step.command_line:
        assert lines[labels["run"] - 1].strip() == f"run: {command}"


@pytest.mark.parametrize("key", declared())
def test_all_watch_output_formats_include_every_detail_of_a_problem(key: str) -> None:
    answer = answer_after(SAMPLES[key])
    finding = answer.verdict
    log = "\n".join(view.log_lines(VerdictChange(NOW, answer.verdict)))
    cause = document.status(answer.facts, answer.verdict)["cause"]
    for shown in (log, unescape(fragment_of(answer)), cause):
        assert finding.headline in shown
        assert all(text in shown for _, text in finding.labelled())


def test_a_reason_joins_the_headline_only_if_there_is_room_for_it() -> None:
    short, long = Problem("it has failed", reason="a; b"), Problem("it has failed", reason="a" * 140)
    assert (short.headline, short.labelled()) == ("it has failed: a; b", [])
    assert (long.headline, long.labelled()) == ("it has failed", [("detail", long.reason)])
    assert long.cause == f"it has failed: {long.reason}"


def test_a_name_with_punctuation_stays_whole_in_the_summary() -> None:
    problem = Problem("slot a; b. C is gone", explanation=("nothing arrives", "", "So it waits"))
    assert problem.summary == "slot a; b. C is gone"
    assert problem.cause == "slot a; b. C is gone; nothing arrives. So it waits"
    assert problem.labelled() == [("detail", "nothing arrives"), ("", "So it waits")]


@pytest.mark.parametrize("key", declared())
def test_periodic_log_line_includes_the_cause_of_a_problem(key: str) -> None:
    answer = answer_after(SAMPLES[key])
    if answer.verdict.severity is not Severity.OK:
        assert f"{key}: {answer.verdict.headline}" in view.status_line(answer)


def test_status_prints_a_fix_shared_by_several_pipelines_only_once() -> None:
    samples = [replace(UNLIMITED, names=replace(UNLIMITED.names, pipeline=name)) for name in ("a", "b")]
    lines = list(status._steps([answer_after(lasting(sample)) for sample in samples]))
    assert lines[0] == "a, b:"
    assert str(lines).count("ALTER SYSTEM") == 1


def test_advice_for_a_consumer_group_without_members_does_not_call_it_stuck() -> None:
    assert "stuck" not in str(verdict(*SAMPLES["group_stopped"]).next_step.advice)


def test_a_long_error_is_printed_in_full_after_the_suggested_fix() -> None:
    error = Detail("error", "word " * 200 + "\x1b[2J")
    failed = Finding(
        "it has failed", NextStep("look"), code="task_failed", severity=Severity.CRITICAL, details=(error,)
    )
    lines = layout.finding_lines(failed, COLUMNS)
    assert labels_of(lines)["do"] <= 10
    assert "".join(lines).count("word") == 200
    assert "".join(lines).isprintable()


def test_status_hides_notes_on_missing_privileges_while_it_reports_a_problem() -> None:
    answer = verdict(with_server(down(), monitor=False))
    assert "pg_monitor" in answer.notes[0]
    assert "pg_monitor" not in "".join(layout.remark_lines(answer, None))


# --- what is happening comes first ---------------------------------------------------------------


@pytest.mark.parametrize(
    "key",
    [
        "events_unknown",
        "reconciliation_stale",
        "maintenance_overdue",
        "wal_kept_by_other_slot",
        "unexplained_wal",
        "heartbeat_missing",
        "group_stopped",
    ],
)
def test_a_current_problem_is_reported_ahead_of_precautionary_warnings(key: str) -> None:
    def careless(sample: Sample) -> Sample:
        return replace(with_settings(sample, slot_cap_bytes=None), names=replace(sample.names, failover=True))

    answer = verdict(*map(careless, SAMPLES[key]))
    assert answer.key == key
    assert outranked(answer) >= {"wal_unbounded", "failover_not_ready"}


def test_a_precautionary_warning_also_shows_the_current_pipeline_state() -> None:
    assert verdict(UNLIMITED).details[0] == ("right now", verdict(HEALTHY).cause)


@pytest.mark.parametrize(
    ("other", "seconds", "key"),
    [
        ({}, 0, "wal_kept_by_other_slot"),
        ({"restart_lsn": WAL - 20 * MIB}, 0, "wal_unbounded"),
        ({"sender": SENDER}, 60, "wal_unbounded"),
        ({"sender": SENDER}, 300, "wal_kept_by_other_slot"),
    ],
)
def test_another_slot_is_blamed_for_wal_growth_only_if_far_behind_and_not_advancing(
    other: dict[str, Any], seconds: int, key: str
) -> None:
    sample = with_postgres(UNLIMITED, slots=(SLOT, replace(DEAD_STANDBY, **other)))
    assert verdict(*lasting(sample, seconds, 100)).key == key


def test_an_abandoned_standby_slot_is_reported_for_a_relay_pipeline_too() -> None:
    answer = verdict(with_postgres(relayed(UNLIMITED), slots=(DEAD_STANDBY,)))
    assert answer.key == "wal_kept_by_other_slot"
    assert "standby" in str(answer.next_step.advice)
    assert verdict(with_postgres(relayed(HEALTHY), slots=(DEAD_STANDBY,))).severity is Severity.OK


def test_an_unused_slot_is_reported_even_if_the_pipeline_slot_retains_as_much_wal() -> None:
    ours = replace(SLOT, restart_lsn=DEAD_STANDBY.restart_lsn)
    assert verdict(with_postgres(UNLIMITED, slots=(ours, DEAD_STANDBY))).key == "wal_kept_by_other_slot"


@pytest.mark.parametrize(
    ("server", "is_named"),
    [
        ({"archive_failing": True, "unarchived_since": NOW - 180}, True),
        ({"unarchived_since": NOW - 180}, True),
        ({"archive_failing": True, "archived_at": NOW - 180, "wal_dir_bytes": None}, True),
        ({"archive_failing": True, "archived_at": NOW - 9000, "unarchived_since": NOW - 5}, False),
        ({"archived_at": NOW - 5, "unarchived_since": NOW - 900}, False),
        ({"archived_at": NOW - 9000, "wal_dir_bytes": None}, False),
    ],
    ids=["fails", "hangs", "without pg_monitor", "one failure", "catching up", "idle"],
)
def test_a_wal_archiver_is_reported_only_after_stalling_for_minutes(
    server: dict[str, Any], is_named: bool
) -> None:
    assert ("archive_command" in verdict(with_server(UNLIMITED, **server)).cause) is is_named


def test_suggested_wal_limit_command_has_a_safety_check_if_a_slot_is_near_the_limit() -> None:
    plain = verdict(*lasting(UNLIMITED)).next_step.command_line
    assert "ALTER SYSTEM" in plain
    assert "DO " not in plain

    small_disk = lasting(replace(UNLIMITED, disk=DiskSample(500 * MIB)))
    for samples in (small_disk, lasting(UNLIMITED, 10, 5 * MIB), lasting(down(UNLIMITED)), [UNLIMITED]):
        steps = {finding.code: finding.next_step for finding in verdict(*samples).all_findings}
        assert "DO " in steps["wal_unbounded"].command_line


# --- no figure without its basis -----------------------------------------------------------------


@pytest.mark.parametrize("start", [down(), down(UNLIMITED)], ids=["limit", "no limit"])
@pytest.mark.parametrize("written", [0, 2000, 5 * MIB])
def test_status_does_not_forecast_hours_or_days_from_two_seconds_of_wal_growth(
    start: Sample, written: int
) -> None:
    answer = answer_after([start, later(start, 2, wal=written)])
    assert dict(answer.verdict.details)["growth"].endswith("/s (measured over only 2 s)")
    shown = [answer.verdict.one_line, *stages.lines(answer.facts), fragment_of(answer)]
    assert not re.search(r"\bdays?\b|an hour|in sight", " ".join(shown))


def test_status_shows_total_wal_growth_when_history_is_long() -> None:
    hours = [later(down(UNLIMITED), hour * 3600, wal=hour * 1024 * MIB) for hour in range(7)]
    assert dict(verdict(*hours).details)["growth"].endswith("6.0 GB in 6 h of history")


def test_status_does_not_mistake_two_short_connector_outages_for_a_long_one() -> None:
    again = later(down(), 420, wal=MIB)
    assert verdict(down(), again).severity is Severity.CRITICAL
    assert verdict(down(), with_slot(again, confirmed_lsn=WAL + MIB)).severity is Severity.WARNING


def test_status_forecasts_the_idle_timeout_of_a_slot_from_a_single_measurement() -> None:
    sample = with_settings(with_slot(down(UNLIMITED), inactive_seconds=0.0), idle_slot_timeout=3 * 86_400)
    assert "3 days" in dict(verdict(sample).details)["time left"]


def test_status_shows_an_unreadable_relay_backlog_as_unknown_instead_of_idle() -> None:
    answer = answer_after(lasting(relayed(HEALTHY, backlog_known=False), 400))
    assert answer.verdict.key != "idle"
    assert document.status(answer.facts, answer.verdict)["outbox"]["oldest_event_seconds"] is None
    assert "backlog unknown" in "".join(stages.lines(answer.facts))

    blind = [replace(relayed(sample, backlog_known=False), kafka=KAFKA_GONE) for sample in growing(30)]
    assert "is still publishing" not in verdict(*blind).cause
