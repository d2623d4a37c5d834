"""A topic pattern has Python's meaning under both group protocols, also for topics that appear later."""

from __future__ import annotations

import re
import time

import pytest

from fixtures.consumer import Bench, RecordHeaders, create_topic, running
from outbox_consumers.errors import UsageError
from support.waiting import until


def send(bench: Bench, topic: str, number: int) -> None:
    headers: RecordHeaders = [("id", str(number).encode()), ("event_type", b"Placed")]
    bench.producer.produce(topic, b'{"n": %d}' % number, b"k", headers=headers)
    bench.flush()


PROTOCOLS = pytest.mark.parametrize("protocol", ["classic", "consumer"])


@PROTOCOLS
@pytest.mark.parametrize("ending", ["[.]v", r"\.(?:v|w)\d+$", r"[.]v[\w-]+$"])
def test_a_pattern_reads_the_topics_that_python_matches_even_if_they_appear_later(
    bench: Bench, protocol: str, ending: str
) -> None:
    send(bench, bench.topic, 0)
    send(bench, create_topic(bench.server, f"{bench.topic}.v1"), 1)
    pattern = f"^{re.escape(bench.topic)}{ending}"
    with running(bench.applying(topics=[pattern], kafka={"group.protocol": protocol})) as app:
        until(lambda: app.counters.processed == 1)
        send(bench, create_topic(bench.server, f"{bench.topic}.other"), 0)
        send(bench, create_topic(bench.server, f"{bench.topic}.v22"), 2)
        started = time.monotonic()
        until(lambda: app.counters.processed == 2)
    assert time.monotonic() - started < 60
    assert sorted(bench.effects()) == [1, 2]


@PROTOCOLS
def test_a_subscription_pattern_with_no_matches_picks_up_its_first_topic_later(
    bench: Bench, caplog: pytest.LogCaptureFixture, protocol: str
) -> None:
    with running(bench.applying(topics=[f"^{bench.topic}[.]"], kafka={"group.protocol": protocol})) as app:
        until(lambda: "no topic matches" in caplog.text)
        send(bench, create_topic(bench.server, f"{bench.topic}.first"), 1)
        until(lambda: app.counters.processed == 1)


def test_an_invalid_pattern_is_refused_when_the_consumer_is_defined(bench: Bench) -> None:
    with pytest.raises(UsageError, match="not a regular expression"):
        bench.app(topics=["^shop.("])
