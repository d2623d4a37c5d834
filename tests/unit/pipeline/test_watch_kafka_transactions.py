"""When an overdue Kafka transaction is reported, and what its step does."""

from __future__ import annotations

from dataclasses import replace

from support.verdict_samples import lasting
from support.watch_samples import HEALTHY, OVERDUE, verdict, with_overdue_transactions


def test_an_overdue_kafka_transaction_is_reported_only_after_a_grace_period() -> None:
    overdue = with_overdue_transactions(HEALTHY, OVERDUE)
    assert verdict(*lasting(overdue, seconds=10)).key == "healthy"
    assert verdict(*lasting(overdue, seconds=20)).key == "transaction_hanging"


def test_an_advancing_last_stable_offset_is_not_reported_as_a_hanging_transaction() -> None:
    samples = [
        with_overdue_transactions(sample, replace(OVERDUE, offset=offset))
        for offset, sample in enumerate(lasting(HEALTHY))
    ]
    assert verdict(*samples).key == "healthy"


def test_fix_for_a_hanging_transaction_saves_irreplaceable_records_before_aborting() -> None:
    def programs(*, is_only_copy: bool) -> list[str]:
        sample = with_overdue_transactions(HEALTHY, replace(OVERDUE, is_only_copy=is_only_copy))
        return [command.split()[0] for command in verdict(*lasting(sample)).next_step.command_lines]

    assert programs(is_only_copy=False) == ["kafka-transactions.sh", "outboxctl"]
    assert programs(is_only_copy=True) == ["kafka-console-consumer.sh", "kafka-transactions.sh", "outboxctl"]
