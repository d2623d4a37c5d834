"""An outage of Kafka is logged when it starts, once a minute, and when it ends."""

from __future__ import annotations

import logging

import pytest

from outbox_connectors.shared.kafka.kafka_refusals import Bootstrap
from outbox_consumers.kafka.kafka_log import KafkaLog

TEMPLATE = "%s [%s] %s"


def test_consumer_logs_an_ongoing_kafka_outage_once_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    now = 0.0
    kafka_log = KafkaLog(Bootstrap("k:9092"), lambda: now)
    for _ in range(2):
        caplog.clear()
        for second in range(150):
            now += 1
            kafka_log.log(logging.ERROR, TEMPLATE, "FAIL", "consumer-1", "100% refused")
            if second % 6 == 0:
                kafka_log.note_failed_check("timed out")
        kafka_log.note_response()
        kafka_log.note_response()

        first, *reports, last = caplog.messages
        assert first == "FAIL [consumer-1] 100% refused"
        assert len(reports) == 3
        assert all("unavailable" in report and report.endswith("100% refused") for report in reports)
        assert last.startswith("Kafka at k:9092 is available again after 2 min")


def test_log_throttling_for_a_failing_broker_does_not_hide_other_errors(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    now = 0.0
    kafka_log = KafkaLog(Bootstrap("k:9092"), lambda: now)
    kafka_log.log(logging.INFO, TEMPLATE, "FAIL", "c", "closed")
    for _ in range(90):
        now += 1
        kafka_log.log(logging.ERROR, TEMPLATE, "FAIL", "c", "refused")
        kafka_log.note_response()
    kafka_log.log(logging.ERROR, TEMPLATE, "MAXPOLL", "c", "too slow")

    assert caplog.messages == [
        "FAIL [c] closed",
        "FAIL [c] refused",
        "FAIL [c] refused",
        "MAXPOLL [c] too slow",
    ]
