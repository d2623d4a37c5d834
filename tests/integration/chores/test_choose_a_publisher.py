"""docs/how-to/start/choose-a-publisher.md: begin with the relay, and change to Debezium."""

from __future__ import annotations

from collections import Counter

import pytest

from support import pages
from support.chores import deliver, follow, on_kafka, write
from support.harness import Pipeline

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_apply")]


def test_switching_from_the_relay_to_debezium_publishes_each_event_once(own_pipeline: Pipeline) -> None:
    with_relay, to_debezium = pages.code("how-to/start/choose-a-publisher", "sh")
    set_up, publish = with_relay.splitlines()

    follow(own_pipeline, set_up)
    relayed = write(own_pipeline)
    follow(own_pipeline, publish)
    assert on_kafka(own_pipeline) == Counter(relayed)

    waiting = write(own_pipeline)
    follow(own_pipeline, to_debezium)
    captured = deliver(own_pipeline)
    assert on_kafka(own_pipeline) == Counter(relayed + waiting + captured)
