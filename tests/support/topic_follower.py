"""Follow a topic beside the watch, and note in a ledger when each event was on Kafka."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager

from confluent_kafka import OFFSET_BEGINNING, Consumer, Message, TopicPartition

from support.ledger import Ledger
from support.run_length import sized

OVERDUE_SECONDS = 30.0  # `healthy` may not be said while an event is missing for so long
WAITING_SECONDS = 2.0  # an event that is not on Kafka after so long waits for something
RENEW_SECONDS = sized(
    3.0, 10.0
)  # librdkafka goes on fetching a deleted topic by its id, so replace the client
READING_SECONDS = RENEW_SECONDS + 3.0  # so much later the ledger itself may read a record


@contextmanager
def following(ledger: Ledger, client: Mapping[str, str], topic: str) -> Iterator[None]:
    """Read the topic, of one partition, through every outage of the broker and its own deletion."""
    stop = threading.Event()
    settings = {"group.id": "ledger", "enable.auto.commit": False, "reconnect.backoff.max.ms": 500}

    def read() -> None:
        last: Message | None = None
        while not stop.is_set():
            with closing(Consumer({**client, **settings, "auto.offset.reset": "earliest"})) as consumer:
                last = _read_on(ledger, consumer, topic, last)

    thread = threading.Thread(target=read, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def _read_on(ledger: Ledger, consumer: Consumer, topic: str, last: Message | None) -> Message | None:
    """Read from the record `last` on and return the newest; None if the topic has been recreated.

    Starting from the beginning each time would not reach the end of a long topic on a busy machine.
    """
    consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING if last is None else last.offset() or 0)])
    deadline, expected = time.monotonic() + RENEW_SECONDS, last
    while time.monotonic() < deadline:
        message = consumer.poll(0.2)
        if message is None or message.error():
            continue
        if expected is not None and _identity(message) != _identity(expected):
            return None
        last, expected = message, None
        if (event_id := dict(message.headers() or []).get("id")) is not None:
            ledger.arrive(event_id.decode() if isinstance(event_id, bytes) else event_id, time.time())
    return last


def _identity(message: Message) -> tuple[object, ...]:
    return message.offset(), message.timestamp(), message.headers()
