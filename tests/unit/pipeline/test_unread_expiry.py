"""Which deleted records are a new loss of a consumer group."""

from __future__ import annotations

from dataclasses import replace

from outbox_pipeline.watch.run.unread_expiry import UnreadExpiry
from outbox_pipeline.watch.sources.sample import KafkaSample, Sample
from support.watch_samples import GROUP, HEALTHY, PARTITION
from unit.connectors.definitions import definition

PARTITIONS = [(PARTITION[0], number) for number in range(2)]


def sample(starts: tuple[int, int], committed: tuple[int, int]) -> Sample:
    group = replace(GROUP, committed=dict(zip(PARTITIONS, committed, strict=True)))
    ends = dict.fromkeys(PARTITIONS, 100)
    return replace(HEALTHY, kafka=KafkaSample(ends, dict(zip(PARTITIONS, starts, strict=True)), (group,)))


def test_a_group_that_skips_one_partition_after_the_other_has_one_loss() -> None:
    expiry = UnreadExpiry(definition())
    (loss,) = expiry.new_gaps(sample((20, 30), committed=(10, 10)), (), ())
    assert "up to 30 records" in loss.cause
    half_way = sample((20, 30), committed=(25, 10))
    assert expiry.new_gaps(half_way, still_open=[loss], closed=()) == []
    assert expiry.new_gaps(half_way, still_open=(), closed=[loss]) == []
    assert len(expiry.new_gaps(sample((20, 31), committed=(25, 10)), (), closed=[loss])) == 1
