"""Where a consumer continues, given Kafka's offset and the position in its database."""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import product

import pytest
from confluent_kafka import OFFSET_INVALID, TopicPartition

from outbox_connectors.shared.kafka.committed_offsets import CommittedOffset, copy_of_position
from outbox_consumers.names.stored_groups import HandlerHistory, pack_history, unpack_history
from outbox_consumers.positions.position import Debt, Position, back_to_starts, choose_position

TOPIC_ID = "the id"
SAVED = Position(TOPIC_ID, 10)


def committed(offset: int, metadata: str = "") -> CommittedOffset:
    return CommittedOffset.of(TopicPartition("orders", 0, offset, metadata))


def copy(offset: int, topic_id: str = TOPIC_ID) -> CommittedOffset:
    return CommittedOffset.of(copy_of_position(("orders", 0), topic_id, offset, None))


@pytest.mark.parametrize(
    ("in_kafka", "saved", "expected"),
    [
        pytest.param(copy(5), SAVED, 10, id="the copy is behind"),
        pytest.param(copy(20), SAVED, 10, id="restored, or used by another environment"),
        pytest.param(committed(OFFSET_INVALID), SAVED, 10, id="Kafka has lost the offsets"),
        pytest.param(committed(5), SAVED, 5, id="set back"),
        pytest.param(committed(20), SAVED, 20, id="set forward"),
        pytest.param(committed(20, f"saved=10 topic_id={TOPIC_ID}"), SAVED, 20, id="set, with old metadata"),
        pytest.param(committed(20, f"topic_id={TOPIC_ID}"), SAVED, 20, id="from an earlier release"),
        pytest.param(committed(20, "topic_id=other"), SAVED, 10, id="from a deleted topic"),
        pytest.param(committed(20), None, 20, id="from an own loop"),
        pytest.param(copy(20), None, None, id="the partition is newer than the backup"),
        pytest.param(copy(10, "other"), Position("other", 10), None, id="the topic was recreated"),
    ],
)
def test_the_saved_position_wins_unless_somebody_else_has_set_the_offset(
    in_kafka: CommittedOffset, saved: Position | None, expected: int | None
) -> None:
    position = choose_position(in_kafka, saved, TOPIC_ID)
    assert (position and position.offset) == expected


def test_a_group_that_is_new_to_the_inbox_continues_at_the_copy_of_another_database() -> None:
    assert choose_position(copy(20), None, TOPIC_ID, is_new=True) == Position(TOPIC_ID, 20)


def test_moving_back_cancels_only_the_owed_events_that_will_be_read_again() -> None:
    position = Position(TOPIC_ID, 30, owed={"a": Debt(0, 5, 1), "b": Debt(5, 20, 2), "c": Debt(20, 30, 3)})
    assert position.moved_to(10).owed == {"a": Debt(0, 5, 1), "b": Debt(5, 10, 2)}
    assert position.moved_to(40).owed == position.owed


def test_going_back_to_the_starts_gives_each_handler_only_the_records_since_its_own_start() -> None:
    position = back_to_starts(TOPIC_ID, {"old": 0, "middle": 20, "new": 50}, range(10, 100), now=1)
    assert {name: position.first_unfinished(name) for name in ("old", "middle", "new")} == {
        "old": 10,
        "middle": 20,
        "new": 50,
    }


def test_the_stored_history_of_handlers_grows_only_with_the_events_that_occur() -> None:
    topics, types = [f"shop.event.topic{n}" for n in range(100)], [f"Créé {n}" for n in range(500)]
    started = HandlerHistory("x" * 22, dict.fromkeys(range(6), 1_000_000))
    history = dict.fromkeys(product(topics, types), started)
    history |= {(topics[n // 5], name): replace(started, has_events=True) for n, name in enumerate(types)}
    history[topics[0], types[7]] = HandlerHistory("y", {0: 3}, True, True, "former name")

    stored = json.dumps(pack_history(history))
    assert unpack_history(json.loads(stored)) == history
    assert len(stored) < 100_000
