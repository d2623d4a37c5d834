"""A consumer that is stopped in the middle of a rebalance leaves its group."""

from __future__ import annotations

import time
from functools import partial

import pytest
from confluent_kafka import ConsumerGroupState, Message

from fixtures.consumer import Bench, running
from outbox_consumers.loop.group_member import GroupMember
from support.kafka_admin import administrator
from support.waiting import PATIENCE_SECONDS, until

MEMBERS = 20


def fetch_nothing(member: GroupMember, limit: int, poll_seconds: float) -> list[Message]:
    """Do not poll, so that the assignment arrives after the member's last poll."""
    time.sleep(0.02)
    return []


def test_stopping_a_consumer_during_a_rebalance_does_not_hang(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Closing such a client can freeze the process, and with these settings it does so most often."""
    admin = administrator({"bootstrap.servers": bench.server.kafka})
    static = {"group.instance.id": "only", "partition.assignment.strategy": "range"}

    def has_assigned(group: str) -> bool:
        description = admin.describe_consumer_groups([group])[group].result(PATIENCE_SECONDS)
        return bool(description.state == ConsumerGroupState.STABLE)

    monkeypatch.setattr(GroupMember, "fetch", fetch_nothing)
    for number in range(MEMBERS):
        group = f"{bench.topic}.{number}"
        with running(bench.applying(kafka={"group.id": group, **static})):
            until(partial(has_assigned, group), "the assignment")
            time.sleep(0.3)  # time for the client to receive it
        assert "Kafka is not responding" not in caplog.text
