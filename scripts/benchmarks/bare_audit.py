"""The least that an audit must do: `python -m benchmarks.bare_audit PIPELINE`. Its memory is unbounded."""

from __future__ import annotations

import json
import os
import sys
from contextlib import closing
from typing import Any

import psycopg
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition


def main(name: str) -> None:
    with psycopg.connect(dbname=name) as conn:
        written = {event for (event,) in conn.execute("SELECT id::text::bytea FROM outbox", binary=True)}
    settings: dict[str, Any] = {
        "bootstrap.servers": os.environ["OUTBOX_KAFKA_BOOTSTRAP"],
        "group.id": name,
        "enable.auto.commit": False,
        "fetch.queue.backoff.ms": 10,
        "fetch.wait.max.ms": 10,
    }
    seen, topic = set[bytes](), f"{name}.order"
    with closing(Consumer(settings)) as consumer:
        partitions = consumer.list_topics(topic).topics[topic].partitions
        consumer.assign([TopicPartition(topic, number, OFFSET_BEGINNING) for number in partitions])
        while len(seen) < len(written):
            messages: Any = consumer.consume(1000, 0.01)
            seen.update(message.headers()[0][1] for message in messages)
    print(json.dumps({"written": len(written), "delivered": len(written & seen)}))


if __name__ == "__main__":
    main(sys.argv[1])
