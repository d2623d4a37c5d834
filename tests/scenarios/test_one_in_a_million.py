"""One row among many is kept from Kafka: it is named, and `recover` publishes exactly that one.

The load has overlapping and rolled-back transactions, random ids, and another producer on the topic. The long
form writes a million events at 2,000 a second, and also holds the watch and `status` to their times.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from confluent_kafka import Producer

from fixtures.stack import Stack
from outbox_pipeline.reconciliation import Reconciler, ReconciliationStatus
from support.operated_pipeline import Mode, OperatedPipeline
from support.run_length import LONG, sized, soak_timeout
from support.waiting import PATIENCE_SECONDS, until

EVENTS, WRITERS, ROWS = sized(2000, 1_000_000), 4, 50
RATE = sized(250, 2000)  # a second; beside other tests the connector delivers only about 1,000
NAMED_WITHIN_SECONDS = 30.0
INSERT = """
INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, event_version, payload, occurred_at)
SELECT gen_random_uuid(), 'order', (random() * 999)::int::text, 'Placed', 1, '{}', now()
FROM generate_series(1, %s) RETURNING id::text
"""


@pytest.fixture
def pipeline(stack: Stack, tmp_path: Path) -> Iterator[OperatedPipeline]:
    with closing(OperatedPipeline(stack, tmp_path, Mode.CONNECTOR)) as found:
        found.set_up()
        yield found


@contextmanager
def load(pipeline: OperatedPipeline) -> Iterator[None]:
    """Write at RATE while the block runs. Each transaction stays open while the others commit."""
    stop, pace = threading.Event(), WRITERS * ROWS / RATE
    stranger = Producer({"bootstrap.servers": pipeline.stack.kafka})

    def write() -> None:
        with pipeline.database.connect() as conn:
            began, number = time.monotonic(), 0
            while not stop.is_set():
                number += 1
                with conn.transaction(force_rollback=True):
                    [(gone,)] = conn.execute(INSERT, (1,))
                with conn.transaction():
                    ids = [row[0] for row in conn.execute(INSERT, (ROWS,))]
                    stop.wait(began + number * pace - time.monotonic())
                pipeline.written.extend(ids)
                headers: Any = [("id", gone if number % 2 else str(uuid4()))]
                stranger.produce(pipeline.topic, b"{}", "1", headers=headers)

    with ThreadPoolExecutor(WRITERS) as pool:
        writers = [pool.submit(write) for _ in range(WRITERS)]
        try:
            yield
        finally:
            stop.set()
    assert [writer.result() for writer in writers] == [None] * WRITERS
    assert stranger.flush(PATIENCE_SECONDS) == 0


def lose_one(pipeline: OperatedPipeline) -> str:
    """Write a row that the slot does not send. No other session ever sees the table unpublished."""
    with pipeline.database.connect() as conn, conn.transaction():
        alter = f"ALTER PUBLICATION {pipeline.definition.postgres.publication} {{}} TABLE outbox"
        conn.execute(alter.format("DROP").encode())
        [(lost,)] = conn.execute(INSERT, (1,))
        conn.execute(alter.format("ADD").encode())
    return str(lost)


def await_written(pipeline: OperatedPipeline, count: int) -> None:
    """Wait for as long as the writers make progress."""
    before = 0
    while before < count:
        before = until(partial(_more_than, pipeline, before), "more events")


def _more_than(pipeline: OperatedPipeline, count: int) -> int:
    return len(pipeline.written) if len(pipeline.written) > count else 0


def stored(pipeline: OperatedPipeline) -> ReconciliationStatus:
    with Reconciler(pipeline.definition, store=False) as reconciler:
        return reconciler.status()


@pytest.mark.slow
@soak_timeout(1800)
def test_a_single_lost_event_under_load_is_identified_and_republished(pipeline: OperatedPipeline) -> None:
    with load(pipeline):
        # From cron, once a minute. One run is bounded in time, so it could not compare all rows at once.
        for written in range(60 * RATE, EVENTS // 2, 60 * RATE):
            await_written(pipeline, written)
            assert pipeline.status()["severity"] == "ok"
        await_written(pipeline, min(EVENTS // 2, len(pipeline.written) + 60 * RATE))
        first = lose_one(pipeline)
        found = pipeline.status() if LONG else pipeline.await_verdict("events_missing")
        assert (found["verdict"], found["reconciliation"]["missing_ids"]) == (
            "events_missing",
            [first],
        )
        assert first in found["cause"]

        pipeline.kill("watch")
        pipeline.serve("watch")
        await_written(pipeline, EVENTS)
        second, at = lose_one(pipeline), time.monotonic()
        until(lambda: stored(pipeline).missing > 1, "the watch to find the loss")
        seconds = time.monotonic() - at
    print(f"{len(pipeline.written):,} events; the watch named the lost one after {seconds:.1f} s")
    assert not LONG or seconds <= NAMED_WITHIN_SECONDS
    assert stored(pipeline).missing_ids == (first, second)

    assert pipeline.run("--json", "recover").document()["published"] == 2
    assert pipeline.missing([first, second, *pipeline.written]) == []
    until(lambda: stored(pipeline).delivered == len(pipeline.written) + 2, "the count of all events")
    assert stored(pipeline).missing == 0
