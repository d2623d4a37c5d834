"""Decide when a Kafka client has to be replaced.

A broker that is shutting down can answer that the cluster has no brokers. A client can then forget all
addresses and never connect again (librdkafka#5301). Only a lasting lack of connections shows this, because
a slow broker causes time-outs too.
"""

from __future__ import annotations

import time
from math import inf
from typing import Final

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer
from confluent_kafka.admin import AdminClient

CHECK_SECONDS: Final = 5.0
STUCK_SECONDS: Final = 15.0  # a working client connects again within 10 s (reconnect.backoff.max.ms)


class ConnectionWatch:
    """Tracks how long a client has been without a connection to any broker. Not thread-safe."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Start again. Call this after a response, so that a working client needs no check."""
        self._next_check = self._disconnected_since = inf

    def is_stuck(self, client: Consumer | Producer | AdminClient, topic: str | None = None) -> bool:
        """Return whether the client should be replaced now. Call this whenever the client is used.

        A check requests the metadata of `topic`, or of all topics, but does not wait for the response.
        """
        now = time.monotonic()
        self._next_check = min(self._next_check, now + CHECK_SECONDS)
        if now < self._next_check:
            return False

        self._next_check = now + CHECK_SECONDS
        self._disconnected_since = inf if _is_connected(client, topic) else min(self._disconnected_since, now)
        is_stuck = now - self._disconnected_since >= STUCK_SECONDS
        if is_stuck:
            self.reset()  # for the new client
        return is_stuck


def _is_connected(client: Consumer | Producer | AdminClient, topic: str | None) -> bool:
    try:
        client.list_topics(topic, timeout=0.001)
    except KafkaException as error:
        return bool(error.args[0].code() != KafkaError._TRANSPORT)
    return True
