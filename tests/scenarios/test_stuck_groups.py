"""A group that does not get past a record is named in time, on a real broker."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from dataclasses import replace

import pytest
from confluent_kafka import Consumer, KafkaException

from fixtures.pipeline_under_watch import Scene
from outbox_pipeline.watch.sources.sampling import Sampler
from outbox_pipeline.watch.thresholds import Thresholds
from support import past_retention

pytestmark = [pytest.mark.stack, pytest.mark.slow]

GROUP = "stuck-readers"


@pytest.fixture
def watched(scene: Scene) -> Scene:
    """The pipeline with the product's own thresholds, and a group that is watched."""
    scene.thresholds = replace(Thresholds(), stuck=3600.0, stalled_critical=3600.0)
    section = replace(scene.definition.watch, groups=(GROUP,))
    scene.sampler = Sampler.of(replace(scene.definition, watch=section))
    return scene


def test_a_consumer_group_stuck_on_a_record_is_reported_with_the_offset(watched: Scene) -> None:
    topic = watched.definition.kafka.topic_of("order")
    consumer = Consumer(
        {
            **watched.definition.kafka.client,
            "group.id": GROUP,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
        }
    )
    stop, stands_at = threading.Event(), past_retention.EXPIRED + past_retention.KEPT + 5

    def read() -> None:
        """Commit up to a record, and fail at it for ever, as a consumer that retries does."""
        consumer.subscribe([topic])
        while not stop.is_set():
            message = consumer.poll(0.2)
            if message is not None and message.error() is None and (message.offset() or 0) < stands_at:
                with suppress(KafkaException):
                    consumer.commit(message=message, asynchronous=False)

    thread = threading.Thread(target=read, daemon=True)
    thread.start()
    try:
        with watched.load():
            watched.expect("healthy")
            began = time.monotonic()
            verdict = watched.expect("group_lagging")
    finally:
        stop.set()
        thread.join()
        consumer.close()
    print(f"{time.monotonic() - began:.0f} s: {verdict.cause} | {verdict.next_step}")
    assert f"stuck at offset {stands_at} (topic {topic}, partition 0)" in verdict.cause
    assert " trace " in verdict.next_step.command_line
    stalled = verdict.evidence["stalled_seconds"]
    assert isinstance(stalled, float)
    assert stalled < 60
