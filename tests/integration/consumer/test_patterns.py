"""A subscription by pattern finds a topic that appears later, without waiting for five minutes."""

from __future__ import annotations

import re
import time

import pytest

from fixtures.consumer import Bench, RecordHeaders, create_topic, running
from support.waiting import until


def send(bench: Bench, topic: str, number: int) -> None:
    headers: RecordHeaders = [("id", str(number).encode()), ("event_type", b"Placed")]
    bench.producer.produce(topic, b'{"n": %d}' % number, b"k", headers=headers)
    bench.flush()


def test_a_new_topic_matching_the_subscription_pattern_is_read_within_a_minute(bench: Bench) -> None:
    send(bench, bench.topic, 1)
    with running(bench.applying(topics=[f"^{re.escape(bench.topic)}.*"])) as app:
        until(lambda: app.counters.processed == 1)
        late = create_topic(bench.server, f"{bench.topic}.late")
        send(bench, late, 2)
        started = time.monotonic()
        until(lambda: app.counters.processed == 2)
    assert time.monotonic() - started < 60
    assert sorted(bench.effects()) == [1, 2]


def test_a_subscription_pattern_with_no_matches_picks_up_its_first_topic_later(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    with running(bench.applying(topics=[f"^{bench.topic}[.]"])) as app:
        until(lambda: any(record.levelname != "INFO" for record in caplog.records), "the warning")
        send(bench, create_topic(bench.server, f"{bench.topic}.first"), 1)
        until(lambda: app.counters.processed == 1)  # gives up before librdkafka's default of five minutes
