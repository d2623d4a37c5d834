"""The guide for MSK Connect and its like: from `init` through a lost slot to `healthy`, without the API."""

from __future__ import annotations

import json
import threading
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

from fixtures.stack import Database, Stack
from support import pages
from support.connector_service import connector_service
from support.harness import PROGRAM
from support.lost_slot import lose_slot
from support.reader_terminal import ReaderTerminal
from support.waiting import until

pytestmark = pytest.mark.slow

PARTITIONS = 6  # as `init` writes it
INSERT = """
    INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, event_version, payload, occurred_at)
    VALUES (gen_random_uuid(), 'order', %s, 'OrderPlaced', 1, '{}', now()) RETURNING id::text"""

Ledger = dict[str, list[str]]  # the ids of each aggregate, in order


@contextmanager
def writing(database: Database) -> Iterator[Ledger]:
    """Commit about twenty events a second while the block runs."""
    committed: Ledger = defaultdict(list)
    stop = threading.Event()

    def write() -> None:
        with database.connect() as conn:
            while not stop.wait(0.05):
                aggregate = f"order-{sum(map(len, committed.values())) % 7}"
                ((event_id,),) = conn.execute(INSERT, (aggregate,)).fetchall()
                committed[aggregate].append(event_id)

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield committed
        finally:
            stop.set()
        writer.result()


def read_topic(stack: Stack, topic: str) -> Ledger:
    """Return what the topic holds now, with every repetition."""
    arrived: Ledger = defaultdict(list)
    settings = {"bootstrap.servers": stack.kafka, "group.id": "ledger", "enable.partition.eof": True}
    with closing(Consumer({**settings, "enable.auto.commit": False})) as consumer:
        consumer.assign([TopicPartition(topic, number, OFFSET_BEGINNING) for number in range(PARTITIONS)])
        ended: set[int | None] = set()
        while len(ended) < PARTITIONS:
            message = until(lambda: [one] if (one := consumer.poll(0.5)) is not None else [], "a record")[0]
            if message.error():
                ended.add(message.partition())
            elif (key := (message.key() or b"").decode()).startswith("order-"):
                event_id = dict(message.headers() or [])["id"]
                assert isinstance(event_id, bytes)
                arrived[key].append(event_id.decode())
    return arrived


@pytest.mark.timeout(900)
def test_managed_connect_guide_sets_up_a_pipeline_and_recovers_a_lost_slot(
    stack: Stack, database: Database, tmp_path: Path
) -> None:
    name = database.name  # `init` names the database after the pipeline
    guide = pages.read("how-to/deploy/managed-connect").replace("shop", name)
    _, create, start, recover, restart, adopt, *_ = guide.split("\n## ")
    reader = ReaderTerminal(tmp_path)
    with connector_service(database) as service:
        reader.environ |= {**stack.environ, "PWD": str(tmp_path), "OUTBOX_CONNECT_URL": service.closed_url}
        reader.environ["PATH"] = f"{PROGRAM.parent}:{reader.environ['PATH']}"
        reader.follow(create)
        config = json.loads((tmp_path / "connector.json").read_bytes())["config"]
        service.create(config)
        reader.follow(start)

        with writing(database) as committed:
            until(lambda: read_topic(stack, f"{name}.event.order"), "events arrive")
            assert service.name is not None
            service.client.stop(service.name)
            lose_slot(database, f"{name}_outbox")
            service.delete()
            reader.follow(recover)
            service.create(config)
            reader.follow(restart)
            until(lambda: "ok: healthy" in reader.run("outboxctl status"), "catching up", pause_seconds=3.0)
        until(lambda: read_topic(stack, f"{name}.event.order") == committed, "each event, once and in order")
        print(f"{sum(map(len, committed.values()))} events: none missing, repeated or out of order")

        reader.follow(adopt)
        assert "managed_by: external" in (tmp_path / "adopted.yaml").read_text("utf-8")
        service.delete()
        reader.run("outboxctl destroy --yes --data")
