"""Losses that no comparison can find: rows that cannot be compared, and an offset from before a restore."""

from __future__ import annotations

from pathlib import Path

import pytest

from outbox_connectors.definition_file import loading
from outbox_pipeline.servers.positions import LogMark, contradicts
from outbox_pipeline.watch.assessment import verdict_of
from outbox_pipeline.watch.estimates.facts import Facts, facts_of
from outbox_pipeline.watch.rules.slot import history_diverged
from outbox_pipeline.watch.run.gap_memory import GapMemory, present_gaps
from outbox_pipeline.watch.sources.sample import Sample
from outbox_pipeline.watch.thresholds import Thresholds
from support.watch_samples import (
    HEALTHY,
    MIB,
    WAL,
    history_of,
    later,
    relayed,
    with_connect,
    with_postgres,
    with_server,
    with_slot,
    with_standing,
)

DEFINITION = loading.load(Path(__file__).parents[3] / "connectors" / "outbox.yaml", {})
NOT_COMPARED = with_standing(HEALTHY, unavailable="rows are deleted as they are written")


def facts(*samples: Sample) -> Facts:
    return facts_of(history_of(samples), samples[-1], Thresholds())


@pytest.mark.parametrize(
    ("sample", "code"),
    [
        (with_slot(HEALTHY, wal_status="lost"), "slot_lost"),
        (with_postgres(HEALTHY, slots=()), "slot_missing"),
        (with_postgres(HEALTHY, publication=None), "publication_missing"),
        (with_postgres(HEALTHY, outbox=None), "table_missing"),
    ],
)
def test_a_fault_is_a_gap_only_where_rows_are_not_compared(sample: Sample, code: str) -> None:
    assert [gap.code for gap in present_gaps(facts(sample), compared=False)] == [code]
    assert present_gaps(facts(sample), compared=True) == []


def test_no_gap_before_the_first_apply_or_under_the_relay() -> None:
    new = with_connect(with_postgres(HEALTHY, slots=(), publication=None), state=None, offset_lsn=None)
    assert present_gaps(facts(new), compared=False) == []
    assert present_gaps(facts(HEALTHY, later(relayed(HEALTHY), 5)), compared=False) == []


def test_an_offset_beyond_the_wal_is_a_gap_although_rows_are_compared() -> None:
    (gap,) = present_gaps(facts(with_connect(HEALTHY, offset_lsn=WAL + 64 * MIB)), compared=True)
    assert (gap.code, gap.position) == ("history_diverged", WAL + 64 * MIB)


def test_an_observer_remembers_a_gap_until_rows_can_be_compared() -> None:
    memory = GapMemory(DEFINITION, store=False)
    memory.noted(facts(with_postgres(NOT_COMPARED, publication=None)))
    repaired = verdict_of(memory.noted(facts(NOT_COMPARED)))
    assert (repaired.key, repaired.severity) == ("events_missing", "critical")
    assert "publication shop_outbox was missing" in repaired.cause
    assert "forgets" in repaired.notes[0]
    assert verdict_of(memory.noted(facts(HEALTHY))).key == "healthy"


@pytest.mark.parametrize(
    ("reached_at", "at", "position", "expected"),
    [
        (100.0, 103.0, 999, True),
        (100.0, 101.0, 999, False),  # the clocks may differ by as much
        (100.0, 103.0, 1000, False),  # the log had reached it
        (100.0, 90.0, 1, False),  # before it was reached
    ],
)
def test_a_position_that_the_log_had_not_reached_is_of_another_history(
    reached_at: float, at: float, position: int, expected: bool
) -> None:
    assert contradicts(1000, reached_at, [LogMark(at, position)], 2.0) is expected


def test_a_restored_log_that_has_passed_the_offset() -> None:
    """Seen once before it had passed, or only to have gone backwards: 13 kB of WAL wait then."""
    offset = WAL - 1000
    seen = with_slot(HEALTHY, sender=None, confirmed_lsn=WAL - 9000)
    behind = with_server(later(seen, 20), wal_position=WAL - 5000)
    passed = with_server(later(seen, 40), wal_position=WAL + 4000)
    assert history_diverged(facts(seen, behind, passed)) is not None
    ahead = with_server(seen, wal_position=WAL + 20_000)
    backwards = facts(ahead, passed)
    found = history_diverged(backwards)
    assert found is not None
    assert str(found.next_step).startswith("outboxctl recover")
    confirmed = with_slot(passed, confirmed_lsn=offset)
    assert history_diverged(facts(ahead, confirmed)) is None
    assert history_diverged(facts(seen, later(seen, 20), later(seen, 40, wal=64 * MIB))) is None
