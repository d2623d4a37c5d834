"""Read the offsets of Kafka partitions, even while their leaders change."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Final, TypeVar

from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

# The topic is new, or its leader has just changed: the client reads the metadata again by itself.
LEADER_MOVED: Final = (
    KafkaError.NOT_LEADER_FOR_PARTITION,
    KafkaError.LEADER_NOT_AVAILABLE,
    KafkaError.OFFSET_NOT_AVAILABLE,
    KafkaError.FENCED_LEADER_EPOCH,
    KafkaError.UNKNOWN_LEADER_EPOCH,  # the broker has been elected, but has not taken over the partition yet
)
_PAUSE_SECONDS: Final = 0.1

Answer = TypeVar("Answer")


def ask_leader(request: Callable[[], Answer], seconds: float) -> Answer:
    """Send a request, retrying for up to `seconds` during a leader change."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return request()
        except KafkaException as error:
            if error.args[0].code() not in LEADER_MOVED or time.monotonic() >= deadline:
                raise
        time.sleep(_PAUSE_SECONDS)


def fetch_watermarks(
    consumer: Consumer, topic: str, partition: int, timeout_seconds: float
) -> tuple[int, int]:
    """Return a partition's low and high watermarks, waiting for a leader if it has none.

    Raises KafkaException on an error or a timeout.
    """
    request = partial(consumer.get_watermark_offsets, TopicPartition(topic, partition), timeout_seconds)
    offsets = ask_leader(request, timeout_seconds)
    if offsets is None:
        raise KafkaException(KafkaError(KafkaError._TIMED_OUT))
    return offsets
