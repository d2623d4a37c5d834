"""Held records: in order, by partition, until due."""

from __future__ import annotations

from confluent_kafka import Message

from outbox_consumers.failures.dead_letter import FailureHistory
from outbox_consumers.loop.undecoded import UndecodedRecords


def record(partition: int, offset: int) -> Message:
    return Message(topic="t", partition=partition, offset=offset)


def offsets(messages: list[Message]) -> list[tuple[int | None, int | None]]:
    return [(m.partition(), m.offset()) for m in messages]


def test_consumer_holds_back_a_partition_after_a_decode_failure_until_the_retry_is_due() -> None:
    undecoded = UndecodedRecords()
    undecoded.hold(record(0, 5), due=10, history=FailureHistory(1))
    assert offsets(undecoded.hold_or_return([record(0, 6), record(1, 1), record(0, 7)])) == [(1, 1)]
    assert (undecoded.sizes(), undecoded.take_due(9)) == ({("t", 0): 3}, [])
    assert [undecoded.seconds_until_due(now, longest=1) for now in (5, 9.5, 11)] == [1, 0.5, 0]
    (held,) = undecoded.take_due(10)
    assert (offsets(held.messages), held.history.attempts) == ([(0, 5), (0, 6), (0, 7)], 1)
    assert undecoded.sizes() == {}


def test_consumer_discards_records_awaiting_a_decode_retry_if_their_partition_is_revoked() -> None:
    undecoded = UndecodedRecords()
    undecoded.hold(record(0, 5), due=0, history=FailureHistory(1))
    undecoded.drop([("t", 0), ("t", 7)])
    assert undecoded.take_due(100) == []
