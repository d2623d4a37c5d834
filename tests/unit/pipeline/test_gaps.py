"""Which gaps a watch notes, how they are worded, and what proves that an offset is of another history."""

from __future__ import annotations

from dataclasses import replace

import pytest

from outbox_connectors.findings import Severity
from outbox_pipeline.ids.gaps import Gap, GapCode, described
from outbox_pipeline.servers.positions import LogMark, contradicts
from outbox_pipeline.watch.facts import Facts, facts_of
from outbox_pipeline.watch.gap_detection import GapChanges, changes
from outbox_pipeline.watch.gap_memory import GapMemory
from outbox_pipeline.watch.rules.gaps import events_missing
from outbox_pipeline.watch.rules.slot import history_diverged
from outbox_pipeline.watch.sources.sample import ArrivalProof, GapTable, KafkaSample, Publication, Sample
from outbox_pipeline.watch.thresholds import Thresholds
from support.watch_samples import (
    HEALTHY,
    MIB,
    PARTITION,
    WAL,
    history_of,
    later,
    postgres_of,
    with_connect,
    with_outbox,
    with_postgres,
    with_server,
    with_slot,
)

PUBLISHED = with_postgres(HEALTHY, publication=Publication(True, True, False, oid=7))
TABLE = GapTable("public.outbox_gap", there=True, writable=True, role="watch")


class Memory:
    """A table of gaps, without a server."""

    def __init__(self) -> None:
        self.written: list[GapChanges] = []
        self.fails = False

    def write(self, found: GapChanges, seen_at: float, *, look_back: bool) -> tuple[Gap, ...]:
        if self.fails:
            raise AssertionError("not expected")
        self.written.append(found)
        return (*found.begun, *found.added)


def facts(*samples: Sample) -> Facts:
    return facts_of(history_of(samples), samples[-1], Thresholds())


def inserted(sample: Sample, rows: int, seconds: float) -> Sample:
    outbox = postgres_of(sample).outbox
    assert outbox is not None
    return with_outbox(later(sample, seconds), inserted=outbox.inserted + rows)


def dropped(sample: Sample) -> Sample:
    return with_postgres(sample, publication=None)


def test_a_gap_begins_with_the_last_look_that_did_not_see_it() -> None:
    before = PUBLISHED
    found = changes(facts(before, dropped(inserted(before, 10, 2))), ())
    (gap,) = found.begun
    assert (gap.code, gap.began_after, gap.ended_at) == ("publication_missing", before.at, None)
    assert gap.inserted_before == 5000


def test_a_gap_ends_with_the_number_of_rows_written_in_it() -> None:
    gap = Gap(GapCode.PUBLICATION_MISSING, "publication x was missing", HEALTHY.at, None, 5000)
    again = inserted(PUBLISHED, 60, 30)
    found = changes(facts(PUBLISHED, dropped(inserted(PUBLISHED, 9, 2)), again), (gap,))
    assert not found.begun
    (ended,) = found.ended
    assert (ended.ended_at, ended.events) == (postgres_of(again).server.clock, 60)
    assert "up to 60 rows written in that time may not be in any topic" in str(ended)


def test_a_gap_goes_on_while_nothing_can_be_seen() -> None:
    gap = Gap(GapCode.PUBLICATION_MISSING, "publication x was missing", HEALTHY.at, None, 5000)
    standby = with_server(later(PUBLISHED, 2), in_recovery=True)
    assert not changes(facts(PUBLISHED, standby), (gap,))


def test_a_gap_in_which_nothing_was_written_is_settled_and_not_shown() -> None:
    at = postgres_of(HEALTHY).server.clock
    gap = Gap(GapCode.PUBLICATION_MISSING, "publication x was missing", at - 60, at - 30, 5000, 0, 1)
    found = changes(facts(PUBLISHED, later(PUBLISHED, 2)), (gap,))
    assert [settled.events for settled in found.settled] == [0]
    assert events_missing(with_gaps(gap)) is None


def test_a_publication_that_was_made_anew_between_two_looks() -> None:
    other = with_postgres(inserted(PUBLISHED, 5, 2), publication=Publication(True, True, False, oid=8))
    (gap,) = changes(facts(PUBLISHED, other), ()).added
    assert (gap.code, gap.events, gap.severity) == ("publication_remade", 5, Severity.WARNING)
    unwritten = with_postgres(later(PUBLISHED, 2), publication=Publication(True, True, False, oid=8))
    assert not changes(facts(PUBLISHED, unwritten), ())


def test_an_offset_that_was_moved_forward_by_hand() -> None:
    stopped = with_connect(
        with_slot(with_postgres(PUBLISHED, senders=()), active_pid=None), state="STOPPED", tasks=()
    )
    past = [later(stopped, seconds) for seconds in (0, 4, 8, 12)]
    moved = with_connect(later(stopped, 14), offset_lsn=WAL - 100)
    (gap,) = changes(facts(*past, moved), ()).added
    assert (gap.code, gap.events) == ("offset_moved", None)
    assert not changes(facts(*past, later(stopped, 14)), ())
    assert not changes(facts(past[-1], moved), ()), "its connector may have stored it at its end"


def test_a_slot_that_was_moved_without_its_connector() -> None:
    free = with_slot(with_postgres(PUBLISHED, senders=()), active_pid=None)
    moved = with_slot(free, confirmed_lsn=WAL - 10)
    (gap,) = changes(facts(free, later(moved, 2), later(moved, 4)), ()).added
    assert gap.code == "slot_moved"
    caught_up = with_connect(moved, offset_lsn=WAL - 10)
    assert not changes(facts(free, later(caught_up, 2), later(caught_up, 4)), ())


def with_end(sample: Sample, end: int | None) -> Sample:
    """The sample with a topic that ends there; None: there is none."""
    ends = {} if end is None else {PARTITION: end}
    return replace(sample, kafka=KafkaSample(ends=ends, starts=dict.fromkeys(ends, 0), groups=()))


def test_a_topic_that_was_deleted_and_made_anew() -> None:
    before = with_end(HEALTHY, 500)
    gone, anew = with_end(later(HEALTHY, 2), None), with_end(later(HEALTHY, 4), 30)
    assert changes(facts(before, gone), ()).added == ()
    (gap,) = changes(facts(before, gone, anew), ()).added
    assert (gap.code, gap.began_after, gap.empty) == (GapCode.TOPIC_REMADE, None, False)
    (gap,) = changes(facts(before, anew), ()).added
    assert gap.code == GapCode.TOPIC_REMADE
    assert changes(facts(before, gone, anew, with_end(later(HEALTHY, 6), 60)), ()).added == ()
    assert changes(facts(before, with_end(later(HEALTHY, 2), 500)), ()).added == ()


def test_rows_that_are_proven_missing_are_stored_as_one_gap() -> None:
    proof = ArrivalProof(readable=True, missing=3, missing_until=HEALTHY.at - 9)
    seen = facts(replace(with_postgres(HEALTHY, gap_table=TABLE), proof=proof))
    (gap,) = GapMemory(Memory()).noted(seen).sample.gaps or ()
    assert (gap.code, gap.severity, gap.ended_at) == ("not_arrived", Severity.CRITICAL, HEALTHY.at - 9)
    assert not changes(seen, [gap])
    assert not GapMemory(None).noted(seen).sample.gaps  # no audit could close it there


def with_gaps(*gaps: Gap, sample: Sample = HEALTHY) -> Facts:
    return facts(replace(sample, gaps=gaps))


def test_the_finding_names_the_interval_the_number_and_the_step() -> None:
    gap = Gap(GapCode.PUBLICATION_MISSING, "publication x was missing", 1e9, 1e9 + 60, 0, 60)
    found = events_missing(with_gaps(gap))
    assert found is not None
    assert (found.code, found.severity) == ("events_missing", Severity.CRITICAL)
    assert found.cause.startswith("publication x was missing (from 2001-09-09 01:46:40 UTC to ")
    assert str(found.next_step).startswith("outboxctl recover")
    assert not str(found.next_step).startswith("outboxctl apply")
    under_way = events_missing(with_gaps(replace(gap, ended_at=None, inserted_before=4990)))
    assert under_way is not None
    assert "up to 10 rows" in under_way.cause
    known = with_gaps(gap)
    assert known.postgres is not None
    unpublished = replace(known.sample, postgres=replace(known.postgres, publication=None))
    still_missing = events_missing(replace(known, sample=unpublished))
    assert still_missing is not None
    assert still_missing.next_step.commands == ("outboxctl apply", "outboxctl recover")


def test_several_gaps_are_one_sentence() -> None:
    small = Gap(GapCode.SLOT_MOVED, "slot x was moved", None, 1e9, None, 2)
    large = Gap(GapCode.PUBLICATION_MISSING, "publication x was missing", None, 1e9, None, 60)
    text = described([small, large])
    assert text.startswith("publication x was missing (until 2001-09-09")
    assert text.endswith("and 1 more such gap with up to 2 rows")


@pytest.mark.parametrize(
    ("table", "word"),
    [
        (replace(TABLE, there=False), "outboxctl apply creates it"),
        (replace(TABLE, writable=False), "GRANT SELECT, INSERT, UPDATE ON public.outbox_gap TO watch"),
    ],
)
def test_without_the_table_a_gap_is_kept_and_a_note_says_so(table: GapTable, word: str) -> None:
    store = Memory()
    memory = GapMemory(store)
    before = with_postgres(PUBLISHED, gap_table=table)
    first = memory.noted(facts(before, dropped(inserted(before, 3, 2))))
    assert word in first.sample.gap_note
    assert [gap.code for gap in first.sample.gaps or ()] == ["publication_missing"]
    assert not store.written
    second = memory.noted(facts(before, inserted(before, 5, 4)))
    assert [gap.events for gap in second.sample.gaps or ()] == [5]
    stored = memory.noted(facts(before, with_postgres(later(before, 6), gap_table=TABLE)))
    assert [gap.code for found in store.written for gap in found.added] == ["publication_missing"]
    assert stored.sample.gap_note == ""


def test_an_observer_writes_nothing() -> None:
    before = with_postgres(PUBLISHED, gap_table=TABLE)
    found = GapMemory(None).noted(facts(before, dropped(later(before, 2))))
    assert [gap.code for gap in found.sample.gaps or ()] == ["publication_missing"]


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
    seen = with_slot(with_postgres(HEALTHY, senders=()), active_pid=None, confirmed_lsn=WAL - 9000)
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
