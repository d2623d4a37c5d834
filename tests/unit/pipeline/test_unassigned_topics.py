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


def test_unread_records_stay_one_warning_that_names_both_explanations() -> None:
    answer = verdict(*ten_minutes(payments=50_000))
    assert (answer.key, answer.severity, outranked(answer)) == ("group_stopped", Severity.WARNING, set())
    assert "has stopped, or the group has unsubscribed" in answer.cause
    assert answer.next_step.command_line.endswith(f"--delete-offsets --group billing --topic {PAYMENTS[0]}")


def test_a_topic_without_unread_records_or_without_offsets_is_no_problem() -> None:
    assert verdict(*ten_minutes()).severity is Severity.OK
    assert verdict(*ten_minutes(payments=100, committed={PARTITION: 5000})).severity is Severity.OK


def test_the_warning_does_not_hide_a_member_that_is_stuck() -> None:
    answer = verdict(*ten_minutes(orders=5, payments=100))
    assert (answer.key, answer.severity) == ("group_stopped", Severity.CRITICAL)
    assert PARTITION[0] in answer.cause


def test_a_rebalance_neither_advises_deleting_offsets_nor_makes_the_warning_critical() -> None:
    *_, rebalancing = ten_minutes(payments=100, state="PREPARING_REBALANCE", assigned=frozenset())
    answer = verdict(*ten_minutes(payments=100), later(rebalancing, 5))
    assert answer.severity is Severity.OK


def test_a_group_that_reads_only_other_topics_has_no_offsets_to_delete() -> None:
    answer = verdict(*ten_minutes(committed={}, assigned=frozenset({"misspelt"})))
    assert (answer.key, answer.severity, answer.next_step.commands) == ("group_stopped", Severity.WARNING, ())
    assert "watch.groups" in answer.next_step.advice
