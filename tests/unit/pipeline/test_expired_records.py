"""Each offset that expires unread is counted once."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from outbox_pipeline.servers.expired_records import CLOCK_SKEW, ExpiryCount, GroupOffset, advance
from outbox_pipeline.servers.unread_records import Unread

NOW = datetime(2026, 1, 31, tzinfo=UTC)


@pytest.mark.parametrize(
    ("looks", "records"),
    [
        ([(10, 10, 10)], 0),
        ([(10, 30, 30), (10, 30, 30)], 20),
        ([(10, 30, 30), (10, 35, 35)], 25),
        ([(10, 30, 30), (40, 30, 40)], 20),  # the consumer has skipped them
        ([(10, 30, 30), (40, 45, 45)], 25),
        ([(10, 0, 11), (10, 11, 11)], 0),  # a marker
        ([(10, 0, 11), (10, 15, 15)], 4),
        ([(10, 0, 500), (3, 5, 5)], 2),  # the topic was created again
    ],
)
def test_the_count(looks: list[tuple[int, int, int]], records: int) -> None:
    entry = None
    for committed, start, first_record in looks:
        entry = advance(entry, GroupOffset(committed, start, Unread(first_record, 0)), NOW) or entry
    assert (entry or ExpiryCount(0, 0)).records == records


@pytest.mark.parametrize(("written_at", "before"), [(NOW.timestamp() - 900, 900), (None, 0), (1e18, 0)])
def test_the_replay_ends_after_the_oldest_record_that_is_left(written_at: float | None, before: int) -> None:
    entry = advance(None, GroupOffset(1, 5, Unread(5, 1, written_at)), NOW)
    assert entry is not None
    assert entry.until is not None
    assert (NOW + CLOCK_SKEW - entry.until).total_seconds() == before
