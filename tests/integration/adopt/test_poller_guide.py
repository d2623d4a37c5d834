"""docs/how-to/existing/replace-a-poller.md, followed from top to bottom while an application writes."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import pytest
from confluent_kafka import Producer
from confluent_kafka.cimpl import NewTopic

from fixtures.existing_outbox import AGGREGATES, ExistingOutbox, StockSetup
from fixtures.stack import Stack
from outbox_connectors.errors import ExitCode
from support import pages
from support.kafka_admin import administrator
from support.waiting import PATIENCE_SECONDS, until

POLLED = StockSetup(
    "",
    """INSERT INTO outbox_events (id, aggregate_type, aggregate_id, event_type, payload)
       SELECT n, 'order', md5(%s::text)::uuid, 'Placed', jsonb_build_object('n', n)
       FROM nextval('outbox_events_id_seq') AS n RETURNING id""",
    {},
)
GIVEN_UP = 3  # the id of a row that the poller fails to send


@contextmanager
def polling(existing: ExistingOutbox, bootstrap: str) -> Iterator[None]:
    """Run the usual home-made poller: it sends key and payload, without headers, and marks the row."""
    stop, producer = Event(), Producer({"bootstrap.servers": bootstrap, "partitioner": "murmur2_random"})
    pending = """SELECT id, aggregate_id::text, payload::text FROM outbox_events
                 WHERE status = 'pending' ORDER BY id LIMIT 100 FOR UPDATE SKIP LOCKED"""
    mark = """UPDATE outbox_events SET status = CASE id WHEN %s THEN 'failed' ELSE 'published' END
              WHERE id = ANY (%s)"""

    def poll() -> None:
        with existing.database.connect() as conn:
            while not stop.wait(0.1):
                with conn.transaction():
                    rows = conn.execute(pending).fetchall()
                    for _, key, payload in (row for row in rows if row[0] != GIVEN_UP):
                        producer.produce(f"{existing.name}.event.order", payload, key)
                    assert producer.flush(PATIENCE_SECONDS) == 0
                    conn.execute(mark, (GIVEN_UP, [row[0] for row in rows]))

    with ThreadPoolExecutor(1) as pool:
        poller = pool.submit(poll)
        try:
            yield
        finally:
            stop.set()
        poller.result()


@pytest.mark.slow
@pytest.mark.usefixtures("quick_apply")
def test_migrating_from_a_poller_to_the_relay_and_debezium_delivers_each_event_once(
    own_roles: Callable[[Stack, str], None], existing: ExistingOutbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    server, topic = existing.database.server, f"{existing.name}.event.order"
    monkeypatch.setenv("PGDATABASE", existing.database.name)
    own_roles(server, f"{existing.name}_cdc")
    admin = administrator({"bootstrap.servers": server.kafka})
    admin.create_topics([NewTopic(topic, 3, 1)])[topic].result(PATIENCE_SECONDS)
    table, *steps = pages.blocks(
        pages.read("how-to/existing/replace-a-poller").replace("orders", existing.name)
    )
    existing.sql(table.text)
    existing.setup = POLLED

    def follow(*blocks: pages.CodeBlock) -> None:
        for line in (line for block in blocks for line in block.commands()):
            existing.run(*shlex.split(line)[1:])

    with existing.writing():
        with polling(existing, server.kafka):
            until(lambda: existing.sql("SELECT FROM outbox_events WHERE status = 'failed'"), "a failed row")
            follow(*steps[:2])
            existing.run("relay", "--until-empty", exits=ExitCode.REFUSED)
            too_early = existing.run(*shlex.split(steps[2].commands()[-1])[1:], exits=ExitCode.REFUSED)
            assert "the poller is running" in too_early.err
        follow(steps[2])
    follow(steps[3])  # while a writer keeps it busy, the relay may never find the outbox empty
    with existing.writing():
        follow(*steps[4:])

    def complete() -> bool:
        existing.reader.follow(re.compile(topic))
        existing.records += existing.reader.read(0.5)
        return len(existing.records) >= len(existing.written) - 1

    existing.write(AGGREGATES)  # a repeated event would arrive before these
    until(complete, "the delivery of all events")
    arrived = [str(json.loads(one.value or b"")["n"]) for one in existing.records]
    aggregate_of = {event_id: aggregate for aggregate, event_id in existing.written}
    expected = [event_id for _, event_id in existing.written if event_id != str(GIVEN_UP)]
    assert sorted(arrived, key=aggregate_of.__getitem__) == sorted(expected, key=aggregate_of.__getitem__)
    assert len({(one.key, one.partition) for one in existing.records}) == AGGREGATES
    kept = """SELECT id FROM outbox_events UNION ALL SELECT id FROM outbox_events_history
              UNION ALL SELECT id FROM outbox_events_legacy"""
    assert sorted(row[0] for row in existing.sql(kept)) == [int(one) for _, one in existing.written]
