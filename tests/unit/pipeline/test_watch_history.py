"""What the watch remembers: bounded, and cut where the past is not comparable."""

from __future__ import annotations

import sys
from dataclasses import replace
from pathlib import Path

import pytest

from outbox_pipeline.servers.state.format_number import UnknownFormat
from outbox_pipeline.watch.estimates.facts import facts_of, rate
from outbox_pipeline.watch.past.history import (
    BUCKETS,
    POINTS,
    History,
    comparable,
    file_of,
    load,
    remember,
    save,
)
from outbox_pipeline.watch.past.points import point_of
from outbox_pipeline.watch.sources.sample import Sample
from outbox_pipeline.watch.thresholds import Thresholds
from outbox_pipeline.watch.verdict import UnreachableSource
from support.watch_samples import (
    HEALTHY,
    MIB,
    WAL,
    history_of,
    later,
    verdict,
    with_outbox,
    with_server,
    with_slot,
)


def notes(before: Sample, after: Sample) -> str:
    _, found = comparable([point_of(before)], point_of(after))
    return "; ".join(found)


@pytest.mark.slow
def test_watch_history_stays_bounded_and_covers_a_day() -> None:
    history = History()
    for number in range(10_000):
        history = remember(history, later(HEALTHY, number * 15, wal=number * MIB))
    assert len(history.points) <= POINTS
    assert len(history.buckets) <= BUCKETS + 1
    assert sys.getsizeof(history.points) < 10_000
    newest = history.points[-1].at
    assert newest - history.points[0].at >= 900  # enough to see a group or slot stand still for long
    assert sum(bucket.seconds for bucket in history.buckets) == pytest.approx(86_400, rel=0.01)


def test_wal_growth_is_distributed_over_five_minute_buckets() -> None:
    history = history_of([HEALTHY, later(HEALTHY, 600, wal=600)])
    assert sum(bucket.bytes for bucket in history.buckets) == pytest.approx(600)
    assert all(bucket.bytes == pytest.approx(bucket.seconds) for bucket in history.buckets)


def test_an_hourly_watch_keeps_the_previous_sample_for_comparison() -> None:
    history = history_of([HEALTHY, later(HEALTHY, 3600), later(HEALTHY, 7200)])
    assert len(history.points) == 2


def test_watch_history_round_trips_through_its_file(tmp_path: Path) -> None:
    file = tmp_path / "deep" / "shop.json"
    history = history_of(later(HEALTHY, n * 30, wal=n * MIB) for n in range(200))
    save(file, history)
    again = load(file)
    assert again.points == history.points
    assert [b.number for b in again.buckets] == [b.number for b in history.buckets]
    assert file.stat().st_size < 150_000
    assert [path.name for path in file.parent.iterdir()] == ["shop.json"]


@pytest.mark.parametrize(
    "content", ["", "{", "[]", '{"format": "x"}', '{"format": 1, "points": [{"x": 1}]}', "null"]
)
def test_a_corrupt_or_missing_history_file_loads_as_empty(tmp_path: Path, content: str) -> None:
    file = tmp_path / "shop.json"
    file.write_text(content)
    assert load(file) == History()
    assert load(tmp_path / "absent.json") == History()


def test_a_history_file_with_an_unknown_format_is_rejected_and_not_overwritten(tmp_path: Path) -> None:
    file = tmp_path / "shop.json"
    file.write_text('{"format": 99}')
    with pytest.raises(UnknownFormat, match=r"shop\.json: it has format 99, .*; use the release"):
        load(file)
    with pytest.raises(UnknownFormat):
        save(file, History())
    assert file.read_text() == '{"format": 99}'


def test_history_file_path_is_in_the_state_directory_and_differs_per_definition() -> None:
    environ = {"XDG_STATE_HOME": "/state"}
    one = file_of(environ, "shop", "a/outbox.yaml")
    assert one.parent == Path("/state/outboxctl")
    assert one != file_of(environ, "shop", "b/outbox.yaml")
    assert file_of({"HOME": "/home/me"}, "shop", "x").is_relative_to("/home/me/.local/state")


def test_watch_notes_a_postgres_failover_and_computes_no_negative_wal_rate() -> None:
    after = with_server(later(HEALTHY, 5), timeline=2, wal_position=WAL - MIB)
    assert "timeline" in notes(HEALTHY, after)
    facts = facts_of(history_of([HEALTHY, after]), after, Thresholds())
    assert (facts.wal_rate, len(facts.points)) == (None, 1)


def test_watch_notes_a_different_server_when_the_postgres_system_identifier_changes() -> None:
    assert "another server" in notes(HEALTHY, with_server(later(HEALTHY, 5), system_identifier="1"))


def test_watch_adds_a_note_when_the_wal_position_goes_backwards() -> None:
    assert "backwards" in notes(HEALTHY, with_server(later(HEALTHY, 5), wal_position=WAL - MIB))


def test_watch_notes_that_the_slot_was_recreated_when_its_position_goes_backwards() -> None:
    assert "recreated" in notes(HEALTHY, with_slot(later(HEALTHY, 5), confirmed_lsn=WAL - 9 * MIB))


def test_watch_notes_a_postgres_statistics_reset_and_computes_no_negative_insert_rate() -> None:
    after = with_outbox(later(HEALTHY, 5), inserted=3)
    assert "statistics were reset" in notes(HEALTHY, after)
    assert facts_of(history_of([HEALTHY, after]), after, Thresholds()).insert_rate is None


def test_a_postgres_restart_is_noted_and_keeps_the_watch_history() -> None:
    after = with_server(later(HEALTHY, 60), started_at=HEALTHY.at + 30)
    points, found = comparable([point_of(HEALTHY)], point_of(after))
    assert "restarted" in found[0]
    assert len(points) == 2


def test_watch_history_is_kept_across_a_postgres_outage() -> None:
    gone = replace(later(HEALTHY, 5), postgres=UnreachableSource("postgres", "refused"))
    back = later(HEALTHY, 10, wal=10)
    facts = facts_of(history_of([HEALTHY, gone, back]), back, Thresholds())
    assert len(facts.points) == 3
    assert facts.wal_rate == pytest.approx(1)


def test_watch_tolerates_the_clock_going_backwards() -> None:
    answer = verdict(later(HEALTHY, 100), HEALTHY)
    assert answer.key == "healthy"


def test_watch_computes_rates_over_the_last_30_seconds_from_at_least_two_measurements() -> None:
    points = [point_of(later(HEALTHY, s, wal=w)) for s, w in ((0, 0), (60, 600), (80, 620), (90, 630))]
    assert rate(points[:1], lambda p: p.wal) is None
    assert rate(points, lambda p: p.wal) == pytest.approx(1)
    assert rate(points[:2], lambda p: p.wal) == pytest.approx(10)
