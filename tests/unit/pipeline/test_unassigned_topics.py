"""A group's topic that no member reads: its worker may have died, or it may have been dropped on purpose."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from outbox_connectors.findings import Severity
from outbox_pipeline.watch.sources.sample import KafkaSample, Sample
from support.watch_samples import GROUP, HEALTHY, PARTITION, later, outranked, verdict

PAYMENTS = ("outbox.event.payment", 0)
READS_ORDERS = replace(GROUP, committed={PARTITION: 5000, PAYMENTS: 10}, assigned=frozenset({PARTITION[0]}))


def ten_minutes(*, orders: int = 0, payments: int = 0, **changes: Any) -> list[Sample]:
    """Return samples in which the group commits nothing, and has this many unread records."""
    ends = {PARTITION: 5000 + orders, PAYMENTS: 10 + payments}
    kafka = KafkaSample(ends, dict.fromkeys(ends, 0), (replace(READS_ORDERS, **changes),))
    return [later(replace(HEALTHY, kafka=kafka), second, wal=100 * second) for second in range(0, 601, 60)]


def test_unread_records_on_a_topic_assigned_to_no_consumer_give_one_warning() -> None:
    answer = verdict(*ten_minutes(payments=50_000))
    assert (answer.key, answer.severity, outranked(answer)) == ("group_stopped", Severity.WARNING, set())
    assert "has stopped, or the group has unsubscribed" in answer.cause
    assert answer.next_step.command_line.endswith(f"--delete-offsets --group billing --topic {PAYMENTS[0]}")


def test_an_unassigned_topic_without_lag_or_committed_offsets_is_not_reported() -> None:
    assert verdict(*ten_minutes()).severity is Severity.OK
    assert verdict(*ten_minutes(payments=100, committed={PARTITION: 5000})).severity is Severity.OK


def test_an_unassigned_topic_warning_does_not_hide_a_stuck_consumer() -> None:
    answer = verdict(*ten_minutes(orders=5, payments=100))
    assert (answer.key, answer.severity) == ("group_stopped", Severity.CRITICAL)
    assert PARTITION[0] in answer.cause


def test_topics_unassigned_during_a_rebalance_are_not_reported() -> None:
    *_, rebalancing = ten_minutes(payments=100, state="PREPARING_REBALANCE", assigned=frozenset())
    answer = verdict(*ten_minutes(payments=100), later(rebalancing, 5))
    assert answer.severity is Severity.OK


def test_a_group_subscribed_only_to_other_topics_gets_no_advice_to_delete_offsets() -> None:
    answer = verdict(*ten_minutes(committed={}, assigned=frozenset({"misspelt"})))
    assert (answer.key, answer.severity, answer.next_step.command_lines) == (
        "group_stopped",
        Severity.WARNING,
        (),
    )
    assert "watch.groups" in str(answer.next_step.advice)
