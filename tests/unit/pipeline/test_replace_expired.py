"""Only the events of a loss's own partition and time fill its offsets."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from outbox_pipeline.operations.replace_expired import Removed, unfilled
from outbox_pipeline.servers.expired_records import ExpiryCount

UNTIL = datetime(2026, 1, 1, tzinfo=UTC)
BEFORE = UNTIL - timedelta(hours=1)
KNOWN = {(group, "t", partition): ExpiryCount(0, 4, 4, UNTIL) for group in "ab" for partition in (0, 1)}


def test_events_of_another_partition_topic_or_time_fill_nothing() -> None:
    events = [Removed("t", 0, BEFORE, None), Removed("u", 1, BEFORE, None), Removed("t", 1, UNTIL, None)]
    assert list(unfilled(KNOWN, events * 9).values()) == [0, 4, 0, 4]


def test_a_batch_of_the_relay_has_one_marker() -> None:
    assert list(unfilled(KNOWN, [Removed("t", 0, BEFORE, BEFORE)] * 2).values()) == [1, 4, 1, 4]


def test_an_event_of_an_unknown_partition_counts_once_for_each_group() -> None:
    assert list(unfilled(KNOWN, [Removed("t", None, None, None)] * 5).values()) == [0, 3, 0, 3]
