"""Read the start and end offsets of a Kafka partition."""

from __future__ import annotations

import time
from typing import Final

from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

# A new partition is listed shortly before it has a leader, and librdkafka does not retry.
_NO_LEADER_YET: Final = (
    KafkaError.NOT_LEADER_FOR_PARTITION,
    KafkaError.LEADER_NOT_AVAILABLE,
    KafkaError.OFFSET_NOT_AVAILABLE,
)
_PAUSE_SECONDS: Final = 0.05


def fetch_watermarks(
    consumer: Consumer, topic: str, partition: int, timeout_seconds: float
) -> tuple[int, int]:
    """Return a partition's low and high watermarks, waiting for a leader if it has none.

    Raises KafkaException on an error or a timeout.
    """
    deadline = time.monotonic() + timeout_seconds
    while True:
        try:
            offsets = consumer.get_watermark_offsets(
                TopicPartition(topic, partition), timeout=timeout_seconds
            )
        except KafkaException as error:
            if error.args[0].code() not in _NO_LEADER_YET or time.monotonic() > deadline:
                raise
            time.sleep(_PAUSE_SECONDS)
        else:
            if offsets is None:
                raise KafkaException(KafkaError(KafkaError._TIMED_OUT))
            return offsets
