"""Where a partition begins and ends."""

from __future__ import annotations

import time
from typing import Final

from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

# A broker lists a new partition a moment before it leads it, and librdkafka does not ask again.
_NO_LEADER_YET: Final = (
    KafkaError.NOT_LEADER_FOR_PARTITION,
    KafkaError.LEADER_NOT_AVAILABLE,
    KafkaError.OFFSET_NOT_AVAILABLE,
)
_PAUSE_SECONDS: Final = 0.05


def fetch_watermarks(
    consumer: Consumer, topic: str, partition: int, timeout_seconds: float
) -> tuple[int, int]:
    """Ask the partition's leader for its first offset and its end; wait for a leader if there is none.

    Raises KafkaException, also when the time is up.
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
