"""A message about a limit of our own client does not blame the server."""

from __future__ import annotations

import pytest
from confluent_kafka import KafkaError, KafkaException, Producer
from psycopg import errors

from outbox_pipeline.destinations.kafka.producers import local_error
from outbox_pipeline.watch.sources.postgres import _describe_failure


def test_error_for_a_record_over_the_client_size_limit_does_not_blame_the_broker() -> None:
    producer = Producer({"message.max.bytes": 1000, "log_level": 0})
    with pytest.raises(KafkaException) as raised:
        producer.produce("orders", b"x" * 2000)

    error = local_error(raised.value)
    assert error.code() == KafkaError.MSG_SIZE_TOO_LARGE
    assert "message.max.bytes in kafka.client" in error.str()
    assert "Broker" not in error.str()


def test_statement_timeout_error_explains_that_outboxctl_set_the_limit() -> None:
    canceled = errors.QueryCanceled("canceling statement due to statement timeout")
    assert "outboxctl sets statement_timeout to 3s" in _describe_failure(canceled)
