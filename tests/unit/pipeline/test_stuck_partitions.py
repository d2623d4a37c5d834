"""A partition in which a group does not get past a record, and one that is only slow."""

from __future__ import annotations

from dataclasses import replace

import pytest

from outbox_connectors.findings import Severity
from outbox_pipeline.watch.sources.sample import GroupSample, KafkaSample, Sample
from outbox_pipeline.watch.sources.unread_records import Unread
from outbox_pipeline.watch.thresholds import Thresholds
from outbox_pipeline.watch.verdict import Verdict
from support.watch_samples import HEALTHY, later, verdict, with_connect

TOPIC = "shop.event.order"


def with_group(seconds: float, committed: tuple[int, int], ends: tuple[int, int]) -> Sample:
    group = GroupSample(
        name="billing",
        state="STABLE",
        members=2,
        committed={(TOPIC, number): offset for number, offset in enumerate(committed)},
        assigned=frozenset({TOPIC}),
    )
    kafka = KafkaSample(
        ends={(TOPIC, number): end for number, end in enumerate(ends)},
        starts={(TOPIC, 0): 0, (TOPIC, 1): 0},
        groups=(group,),
    )
    return replace(later(HEALTHY, seconds), kafka=kafka)


def lagging(answer: Verdict) -> list[str]:
    told = [(answer.key, answer.cause, str(answer.next_step))]
    told += [(one.code, one.cause, str(one.next_step)) for one in answer.findings]
    return [f"{cause} | {step}" for code, cause, step in told if code == "group_lagging"]


def test_a_consumer_stuck_on_one_partition_is_reported_within_a_minute() -> None:
    steps = [with_group(s, (17, 100 + s), (20 + s, 100 + s)) for s in range(0, 50, 5)]
    [said] = lagging(verdict(*steps))
    assert f"billing has been stuck at offset 17 (topic {TOPIC}, partition 0) for 45 s" in said
    assert "Its other partitions are advancing" in said
    assert "more consumers will not help" in said
    assert f"--topic {TOPIC} --partition 0 --offset 17 --max-messages 1" in said


def test_a_consumer_stuck_on_its_only_active_partition_is_reported() -> None:
    steps = [with_group(s, (17, 0), (20 + s, 0)) for s in range(0, 50, 5)]
    [said] = lagging(verdict(*steps))
    assert f"offset 17 (topic {TOPIC}, partition 0)" in said
    assert "other partitions" not in said


def test_a_stuck_quiet_partition_is_reported_while_another_one_is_busy() -> None:
    steps = [with_group(s, (17, 100 + s), (18, 100 + s)) for s in range(0, 50, 5)]
    [said] = lagging(verdict(*steps))
    assert f"stuck at offset 17 (topic {TOPIC}, partition 0) for 45 s" in said


def with_unread(sample: Sample, unread: Unread) -> Sample:
    assert isinstance(sample.kafka, KafkaSample)
    group = replace(sample.kafka.groups[0], unread={(TOPIC, 0): unread})
    return replace(sample, kafka=replace(sample.kafka, groups=(group,)))


@pytest.mark.parametrize(
    ("earlier", "records", "waited"),
    [((), 3, "10 min"), ((-300,), 3, "5 min"), ((-20,), 3, None), ((), 5000, None)],
    ids=["first run", "moved since the last run", "moved a moment ago", "working down a backlog"],
)
def test_status_run_from_cron_detects_a_stuck_consumer_by_record_age(
    earlier: tuple[int, ...], records: int, waited: str | None
) -> None:
    unread = Unread(17, records, HEALTHY.at - 600)
    now = [with_unread(with_group(s, (17, 0), (17 + records, 0)), unread) for s in (0, 2)]
    said = "".join(lagging(verdict(*(with_group(s, (9, 0), (9, 0)) for s in earlier), *now)))
    assert f"record at that offset is {waited}" in said if waited else "offset 17" not in said


def test_advice_for_a_stuck_consumer_suggests_trace_when_the_event_id_is_known() -> None:
    unread = Unread(17, 3, HEALTHY.at - 600, event_id="42")
    [said] = lagging(verdict(*(with_unread(with_group(s, (17, 0), (20, 0)), unread) for s in (0, 2))))
    assert "outboxctl trace 42" in said


def test_a_kafka_transaction_marker_is_not_counted_as_consumer_lag() -> None:
    steps = [with_unread(with_group(s, (17, 0), (18, 0)), Unread(18, 0)) for s in range(0, 400, 20)]
    assert verdict(*steps).severity is Severity.OK


@pytest.mark.parametrize(
    "steps",
    [
        [with_group(s, (17 + s // 20, 0), (20 + s, 0)) for s in range(0, 50, 5)],  # slow, but it moves
        [with_group(s, (17, 0), (20 + s, 0)) for s in range(0, 30, 5)],  # not for long
    ],
)
def test_a_slow_or_briefly_paused_consumer_is_not_reported_as_stuck(steps: list[Sample]) -> None:
    assert not lagging(verdict(*steps))


def test_a_deleted_topic_is_reported_immediately() -> None:
    names = replace(HEALTHY.names, topics=(TOPIC,))
    there = replace(with_group(0, (0, 0), (1, 1)), names=names)
    kafka = KafkaSample(ends={}, starts={}, groups=(), missing_topics=(TOPIC,))
    gone = replace(later(there, 2), kafka=kafka)
    answer = verdict(there, gone)
    assert answer.key == "kafka_not_acking"
    assert f"topic {TOPIC} does not exist" in answer.cause
    assert str(answer.next_step).startswith("outboxctl apply && outboxctl recover")


def test_a_missing_topic_is_not_reported_if_connect_will_create_it() -> None:
    names = replace(HEALTHY.names, topics=(TOPIC,))
    kafka = KafkaSample(ends={}, starts={}, groups=(), missing_topics=(TOPIC,))
    creating = with_connect(
        HEALTHY, config={"plugin.name": "pgoutput", "topic.creation.default.partitions": "3"}
    )
    steps = [replace(later(creating, seconds), names=names, kafka=kafka) for seconds in (0, 2)]
    assert verdict(*steps).key == "healthy"


def test_consumer_lag_age_comes_from_the_record_timestamp() -> None:
    caught_up, behind = with_group(0, (17, 0), (17, 0)), with_group(900, (17, 0), (5017, 0))
    behind = with_unread(behind, Unread(17, 5000, written_at=behind.at - 10))
    assert not lagging(verdict(caught_up, behind))

    [said] = lagging(verdict(caught_up, behind, thresholds=Thresholds(group_lag_seconds=5)))
    assert "The oldest unread record is 10 s old" in said
