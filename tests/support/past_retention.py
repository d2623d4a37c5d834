"""Give a new pipeline the past that every pipeline has once it is older than its retention.

Its oldest records have expired, the first partition of each topic has run empty, and the rows of all these
events were pruned. Tests of the watch, audit, recover, prune, adopt and trace begin like this, unless they
are marked `new_pipeline`.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Any, Final
from uuid import uuid4

import psycopg
import pytest
from confluent_kafka import OFFSET_END, Message, Producer, TopicPartition

from outbox_connectors.definition import Definition
from support.kafka_admin import administrator
from support.waiting import PATIENCE_SECONDS

PAST_EVENTS: Final = 1000  # the positions that the pruned rows had
EXPIRED: Final = 5  # records of each partition
KEPT: Final = 3
_EVENT_TYPE: Final = b"OfThePast"


def is_marked(request: pytest.FixtureRequest) -> bool:
    """Return whether a test or its module is marked `past_retention`, and the test is not `new_pipeline`."""
    marker = request.node.get_closest_marker
    return bool(marker("past_retention")) and not marker("new_pipeline")


def is_of_the_past(message: Message) -> bool:
    """Return whether `age` wrote this record."""
    return ("event_type", _EVENT_TYPE) in (message.headers() or [])


def age(definition: Definition, conninfo: str) -> None:
    """Age a pipeline that is provisioned and has no events yet."""
    with psycopg.connect(conninfo, autocommit=True) as conn:
        restart = "SELECT setval(pg_get_serial_sequence(%s, 'position'), %s)"
        conn.execute(restart, (str(definition.outbox.table), PAST_EVENTS))
    specs = definition.kafka.aggregates.values()
    expiring = (spec.name for spec in specs if "delete" in spec.config.get("cleanup.policy", "delete"))
    age_topics(dict(definition.kafka.client), expiring)


def age_topics(client: dict[str, Any], topics: Iterable[str], *, kept: int = KEPT) -> None:
    """Write old records to empty topics, and let all but the last `kept` of each later partition expire."""
    admin, producer, now = administrator(client), Producer(client), datetime.now(UTC)
    occurred_at = f"{now - timedelta(days=10):%Y-%m-%dT%H:%M:%S.%fZ}".encode()
    timestamp = int((now - timedelta(days=6)).timestamp() * 1000)  # the broker's own retention leaves them
    starts = []
    for topic in topics:
        for partition in admin.list_topics(topic, timeout=PATIENCE_SECONDS).topics[topic].partitions:
            for number in range(EXPIRED + kept):
                event_id = str(uuid4()).encode()
                headers: Any = [("id", event_id), ("event_type", _EVENT_TYPE), ("occurred_at", occurred_at)]
                key = f"past {partition} {number}"
                producer.produce(topic, b"{}", key, partition=partition, timestamp=timestamp, headers=headers)
            starts.append(TopicPartition(topic, partition, EXPIRED if partition else OFFSET_END))
    assert producer.flush(PATIENCE_SECONDS) == 0
    for deletion in admin.delete_records(starts).values():
        deletion.result(PATIENCE_SECONDS)
