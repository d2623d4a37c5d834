"""How far a group goes back after lost commits, judged by a plain list of all commits."""

from __future__ import annotations

import random

import pytest

from outbox_consumers.loop.recent_commits import REWIND_MARGIN, CommitSpan, find_loss, thinned

DAY = 86_400.0
EPOCH = 1_800_000_000  # seconds; the records' timestamps begin here


def commit(number: int, at: float, delay: float = 0.0) -> CommitSpan:
    return CommitSpan(at, at, number.to_bytes(16), round((EPOCH + at - delay) * 1000))


def ids_of(spans: list[CommitSpan]) -> set[bytes]:
    return {span.event_id for span in spans if span.event_id is not None}


@pytest.mark.parametrize("seed", range(10))
def test_rewind_after_lost_database_commits_covers_every_lost_record(seed: int) -> None:
    chance = random.Random(seed)
    every: list[CommitSpan] = []
    spans: list[CommitSpan] = []
    now = 0.0
    for number in range(2000):
        now += chance.choice((0.001, 0.1, 30.0))
        every.append(commit(number, now, delay=chance.choice((0, 0, 1, 7200))))
        spans.append(every[-1])
        if chance.random() < 0.05:
            spans = thinned(spans, now)
    assert len(spans) < 200
    assert find_loss(spans, set()) is None
    for first_lost in (0, 1, 500, 1900, 1999):
        lost = find_loss(spans, ids_of(every[first_lost:]))
        assert lost is not None
        oldest = min(span.oldest_record for span in every[first_lost:])
        assert (lost + REWIND_MARGIN).timestamp() * 1000 <= oldest


def test_consumer_rewinds_only_briefly_after_a_short_loss_of_database_commits() -> None:
    every = [commit(number, at=number * 5.0) for number in range(17_000)]
    spans: list[CommitSpan] = []
    for start in range(0, len(every), 100):
        spans = thinned(spans + every[start : start + 100], every[start + 99].last)
    lost = find_loss(spans, ids_of(every[-12:]))
    assert lost is not None
    assert EPOCH + every[-1].last - (lost + REWIND_MARGIN).timestamp() < 120


def test_commits_after_a_failover_do_not_hide_earlier_lost_commits() -> None:
    spans = [commit(number, at=number) for number in range(5)]
    assert find_loss(spans, ids_of(spans[2:3])) is not None


def test_commits_older_than_a_day_are_no_longer_tracked_for_loss_detection() -> None:
    assert thinned([commit(1, at=0.0), commit(2, at=DAY)], DAY + 1) == [commit(2, at=DAY)]
