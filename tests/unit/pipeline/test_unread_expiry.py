"""Which deleted records are a new loss of a consumer group."""

from __future__ import annotations

from dataclasses import replace

from outbox_pipeline.watch.run.unread_expiry import UnreadExpiry
from outbox_pipeline.watch.sources.sample import KafkaSample, Sample
from outbox_pipeline.watch.sources.unread_records import Unread
from support.watch_samples import GROUP, HEALTHY, PARTITION, relayed
from unit.connectors.definitions import definition

PARTITIONS = [(PARTITION[0], number) for number in range(2)]


def sample(starts: tuple[int, int], committed: tuple[int, int]) -> Sample:
    group = replace(GROUP, committed=dict(zip(PARTITIONS, committed, strict=True)))
    ends = dict.fromkeys(PARTITIONS, 100)
    return replace(HEALTHY, kafka=KafkaSample(ends, dict(zip(PARTITIONS, starts, strict=True)), (group,)))


def test_records_that_expired_unread_in_several_partitions_are_reported_as_one_loss() -> None:
    expiry = UnreadExpiry(definition())
    (loss,) = expiry.new_gaps(sample((20, 30), committed=(10, 10)), (), ())
    assert "up to 30 records" in loss.cause
    half_way = sample((20, 30), committed=(25, 10))
    assert expiry.new_gaps(half_way, still_open=[loss], closed=()) == []
    assert expiry.new_gaps(half_way, still_open=(), closed=[loss]) == []
    assert len(expiry.new_gaps(sample((20, 31), committed=(25, 10)), (), closed=[loss])) == 1


def test_an_expired_unread_offset_is_reported_as_lost_unless_it_was_a_transaction_marker() -> None:
    def count_losses(unread: Unread) -> int:
        expiry, before = UnreadExpiry(definition()), sample((0, 0), committed=(10, 10))
        assert isinstance(before.kafka, KafkaSample)
        group = replace(before.kafka.groups[0], unread={PARTITIONS[0]: unread})
        expiry.new_gaps(relayed(replace(before, kafka=replace(before.kafka, groups=(group,)))), (), ())
        return len(expiry.new_gaps(relayed(sample((11, 0), committed=(10, 10))), (), ()))

    assert count_losses(Unread(10, 90, written_at=1.0)) == 1
    assert count_losses(Unread(11, 89, written_at=1.0)) == 0  # offset 10 was a transaction's marker
