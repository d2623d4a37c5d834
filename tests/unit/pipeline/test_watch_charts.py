"""What page and terminal show of the past and the future, and how they rate each stage."""

from __future__ import annotations

import io
import re
from dataclasses import replace
from pathlib import Path

import pytest
from rich.cells import cell_len
from rich.console import Console

from outbox_connectors.findings import Severity
from outbox_pipeline.cli import output, status
from outbox_pipeline.watch.assessment import Assessment, Assessor
from outbox_pipeline.watch.output import chart_svg, stages, view
from outbox_pipeline.watch.output.charts import Chart, ChartSeries, charts_of
from outbox_pipeline.watch.past import history, trend
from outbox_pipeline.watch.past.trend import TrendPoint
from outbox_pipeline.watch.sources.sample import DiskSample, Sample
from outbox_pipeline.watch.thresholds import Thresholds
from outbox_pipeline.watch.verdict import End, SecondsLeft
from support.status_page import fragment_of
from support.watch_samples import (
    CONNECT_GONE,
    HEALTHY,
    MIB,
    POSTGRES_GONE,
    later,
    relayed,
    with_outbox,
    with_settings,
    with_slot,
)
from support.watched_states import answer_after, crowded, stopped_for, watched

STOPPED = answer_after(stopped_for(9000, 300))


def on_terminal(answer: Assessment, width: int = 100) -> str:
    screen = io.StringIO()
    Console(file=screen, width=width, color_system=None).print(view.screen(answer, (), width))
    return screen.getvalue()


def with_forecast(earliest: float, expected: float) -> Assessment:
    left = SecondsLeft(End.INVALIDATION, earliest, expected, 9000)
    return replace(STOPPED, facts=replace(STOPPED.facts, left=left))


def test_charts_show_retained_wal_event_rates_and_lag_over_hours() -> None:
    wal, rates, lag = charts_of(STOPPED)
    assert wal.now - wal.start == 9000
    assert (wal.series[0].peak // MIB, wal.peak // MIB) == (9000, 10_240)
    assert {one.name: one.peak for one in rates.series} == {"into the outbox": 50, "out to Kafka": 0}
    assert [one.name for one in lag.series] == ["billing"]
    assert charts_of(STOPPED, trend.MINUTES)[0].start == wal.now - 900
    for text in (fragment_of(STOPPED), on_terminal(STOPPED)):
        for words in (
            "The connector is paused or stopped",
            "outboxctl runbook connector_stopped",
            "limit 10 GB",
            "will be lost in",
            "STOPPED, no task",
            "50/s",
        ):
            assert words in text


def test_wal_chart_draws_the_forecast_from_the_current_value_to_the_limit() -> None:
    svg = chart_svg.drawn(charts_of(with_forecast(3000, 6000))[0])
    [limit] = re.findall(r'class="limit"><line x2="100%" y1="([\d.]+)%', svg)
    [present] = re.findall(r'L60.0 ([\d.]+)h0"', svg)
    assert f'class="forecast critical" d="M80.0 {limit}L60 {present}L100 {limit}"' in svg


def test_status_shows_one_time_left_value_if_both_ends_of_the_forecast_round_to_it() -> None:
    answer = with_forecast(7.1 * 86_400, 7.4 * 86_400)
    for text in (fragment_of(answer), on_terminal(answer)):
        assert "will be lost in about 7 days" in text
        assert "7 days to" not in text


def test_wal_chart_uses_the_disk_size_when_there_is_no_slot_limit() -> None:
    unlimited = with_settings(HEALTHY, slot_cap_bytes=None)
    assert "sets no limit" in on_terminal(answer_after(stopped_for(120, start=unlimited)))
    text = on_terminal(
        answer_after(stopped_for(120, start=replace(unlimited, disk=DiskSample(50_000 * MIB))))
    )
    assert "disk full at 49 GB" in text
    assert "The disk will be full in" in text


def test_status_page_has_no_wal_chart_for_a_relay() -> None:
    assert "WAL kept" not in fragment_of(answer_after([relayed(HEALTHY)]))


@pytest.mark.parametrize(
    "sample",
    [
        with_settings(HEALTHY, slot_cap_bytes=0),
        with_slot(HEALTHY, wal_status="lost", restart_lsn=None),
        with_slot(HEALTHY, wal_status="unreserved", safe_wal_bytes=-MIB, restart_lsn=0, sender=None),
        replace(HEALTHY, kafka=None, connect=None, disk=DiskSample(0)),
    ],
)
def test_status_page_charts_never_draw_a_line_outside_their_bounds(sample: Sample) -> None:
    answer = answer_after([later(sample, s, wal=s * 50 * MIB) for s in (0, 10, 20)])
    paths = re.findall(r' d="([^"]+)', "".join(map(chart_svg.drawn, charts_of(answer))))
    assert all(0 <= float(number) <= 100 for number in re.findall(r"-?[\d.]+", " ".join(paths)))
    assert on_terminal(answer)


def test_chart_lines_have_gaps_where_samples_are_missing() -> None:
    samples = [later(HEALTHY, seconds) for seconds in (0, 5, 10, 15, 20, 300, 305)]
    samples[2] = replace(samples[2], postgres=POSTGRES_GONE)
    assert list(map(len, charts_of(answer_after(samples))[0].series[0].segments)) == [2, 2, 2]


def test_a_postgres_statistics_reset_does_not_distort_the_event_rate_chart() -> None:
    samples = [with_outbox(later(HEALTHY, 5 * n), inserted=rows) for n, rows in enumerate((900, 950, 0, 50))]
    [rates] = charts_of(answer_after(samples))[1].series[0].segments
    assert [rate for _, rate in rates] == [10, 10]


def test_watch_terminal_chart_is_scaled_by_time_and_leaves_gaps_for_missing_data() -> None:
    series = ChartSeries("kept", "", [[(0, 0), (1, 1), (3, 2)], [(6, 4)]])
    assert view.sparkline(Chart("", 0, 6, [series]), series, 7) == "▁▃▅▅  █"
    flat = ChartSeries("kept", "", [[(0, 0), (6, 0)]])
    assert view.sparkline(Chart("", 0, 6, [flat]), flat, 2) == "▁▁"


def test_chart_history_is_bounded_and_keeps_peaks() -> None:
    day = [TrendPoint(at, retained=99 if at == 80_002 else 1) for at in range(60_000, 86_400, 2)]
    kept = trend.extended(day, TrendPoint(86_400, lags={str(lag): lag for lag in range(100)}))
    assert len(kept) <= 360
    assert kept[-1].at - kept[0].at == pytest.approx(6 * 3600, abs=120)
    assert [point.retained for point in kept].count(99) == 1
    assert set(kept[-1].lags.values()) == set(range(92, 100))
    assert trend.extended(kept, TrendPoint(100)) == (TrendPoint(100),)  # the clock was set back


def test_chart_history_survives_a_watch_restart(tmp_path: Path) -> None:
    assessor = Assessor(Thresholds(), extends_trend=True)
    for sample in stopped_for(120):
        assessor.step(sample)
    file, past = tmp_path / "history.json", assessor.history
    history.save(file, history.remember(past, later(HEALTHY, 130)))
    assert history.load(file).trend == past.trend != ()


def test_watch_rates_the_health_of_table_slot_connector_topic_and_consumers_separately() -> None:
    assert [(stage.kind, stage.severity) for stage in stages.judged(STOPPED)] == [
        ("table", Severity.OK),
        ("slot", Severity.CRITICAL),
        ("connector", Severity.CRITICAL),
        ("topic", Severity.OK),
        ("group", Severity.OK),
    ]
    assert "✗ └ slot" in on_terminal(STOPPED)
    unreachable = answer_after([HEALTHY, replace(later(HEALTHY, 2), connect=CONNECT_GONE)])
    assert stages.judged(unreachable)[2].severity is None


def test_status_page_lists_groups_under_their_topics_and_marks_only_the_failing_one() -> None:
    answer = answer_after([crowded()])
    assert [stage.name[:2] for stage in stages.judged(answer) if stage.severity is not Severity.OK] == [
        "請求"
    ]
    pairs = re.findall(
        r'topic <b>(\d+)(?:(?!<li).)*"Read by">.*?group <b>(?:reader-)?(..)', fragment_of(answer)
    )
    assert pairs == [("00", "請求"), *((f"0{number}",) * 2 for number in range(1, 6))]


def test_watch_summarizes_topics_that_do_not_fit_in_one_line_with_their_count() -> None:
    answer = answer_after([crowded()])
    assert not any("more" in stage.name for stage in stages.judged(answer))
    for text in (fragment_of(answer), on_terminal(answer), stages.lines(answer.facts)[-1]):
        assert "and 25 more topics" in text


def test_status_aligns_and_truncates_text_by_display_width_not_by_character_count() -> None:
    facts = answer_after([crowded()]).facts
    assert max(map(cell_len, stages.lines(facts, 40))) == 40
    table, slot, *_ = stages.lines(facts)
    assert cell_len(table.partition("rate unknown")[0]) == cell_len(slot.partition("active")[0])


def test_status_page_history_lists_a_problem_again_when_its_severity_changes() -> None:
    state = watched(stopped_for(600))
    assert [change.verdict.severity for change in state.changes] == [Severity.WARNING, Severity.CRITICAL]
    assert fragment_of(state.answer, state.changes).count("<p>The connector is paused or stopped</p>") == 2


def test_status_breaks_its_lines_between_words(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    output.show(output.CommandResult(None, status._lines(STOPPED, evidence=False)), as_json=False)
    printed = capsys.readouterr().out
    assert max(map(len, printed.splitlines())) <= 80
    for label, text in (*STOPPED.verdict.details, *STOPPED.verdict.next_step.labelled()):
        assert f"{label}: {text}" in " ".join(printed.split())


def test_watch_reports_a_stopped_connector_without_additional_warnings() -> None:
    verdict = answer_after(stopped_for(600)).verdict
    assert (verdict.key, verdict.severity) == ("connector_stopped", Severity.CRITICAL)
    assert not verdict.findings
