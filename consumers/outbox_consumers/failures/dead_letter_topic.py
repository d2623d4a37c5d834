"""The dead letter topic: a copy of each dead letter, for use by external tools.

Its headers record where the event came from and why it failed. Their names and encoding follow Spring Kafka
(numbers are big-endian), which other tools understand. Another header contains the event's id, so that the
event keeps its id if the copy is republished.

The copy is sent before the dead letter is committed, so the topic can get an event more than once.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import Any, Final

from confluent_kafka import KafkaError, KafkaException, Message, Producer

from outbox_connectors.shared.kafka.connection_watch import ConnectionWatch
from outbox_connectors.shared.kafka.record_headers import Headers
from outbox_consumers.errors import NotDelivered
from outbox_consumers.event import Event
from outbox_consumers.event_ids import DEAD_LETTER_ID_HEADER
from outbox_consumers.failures.dead_letter import MAX_ERROR_CHARACTERS, FailureHistory
from outbox_consumers.handlers.redaction import text_of

DELIVERY_SECONDS: Final = 5.0
OMITTED_HEADER: Final = "outbox_record_omitted"
_TOO_LARGE: Final = (KafkaError.MSG_SIZE_TOO_LARGE, KafkaError.RECORD_LIST_TOO_LARGE)
_SHORT_HEADER_BYTES: Final = 250
_PREFIX: Final = "kafka_dlt-"
_ATTEMPTS: Final = "retry_topic-attempts"


class DeadLetterTopic:
    """Sends a consumer's dead letters to its dead letter topic. Connects on first use."""

    def __init__(self, connection: Mapping[str, Any], topic: str, group: str) -> None:
        self._connection = connection
        self._topic = topic
        self._group = group
        self._producer: Producer | None = None
        self._connection_watch = ConnectionWatch()

    def send(self, event: Event, history: FailureHistory, error: BaseException) -> None:
        """Send a copy of a failed event to the dead letter topic, and wait for Kafka's acknowledgement.

        If Kafka rejects the copy as too large, a stub is sent instead, so that the event does not block its
        partition forever. The stub holds only the event's id, the headers that describe the failure, and
        OMITTED_HEADER.

        Raises NotDelivered if Kafka does not acknowledge the record.
        """
        headers = dead_letter_headers(event, history, error, self._group)
        problem = self._deliver(event.message.value(), event.message.key(), headers)
        if problem is not None and problem.code() in _TOO_LARGE:
            own: Headers = [
                (name, value and value[:_SHORT_HEADER_BYTES]) for name, value in headers if _is_own(name)
            ]
            problem = self._deliver(b"", str(event.id).encode(), [*own, (OMITTED_HEADER, b"too large")])
        if problem is not None:
            raise self._not_delivered(problem)

    def _deliver(self, value: bytes | None, key: bytes | None, headers: Headers) -> KafkaError | None:
        """Send one record and wait for the result. Returns Kafka's error, or None on success.

        Raises NotDelivered if the producer fails or reports no result in time. If the producer rejects the
        record as too large, that error is returned instead of raised.
        """
        results: list[KafkaError | None] = []

        def delivered(problem: KafkaError | None, _: Message) -> None:
            results.append(problem)

        try:
            # Creating a producer fails while oauth_cb gives no token.
            if self._producer is None or self._connection_watch.is_stuck(self._producer, self._topic):
                guarantees = {"enable.idempotence": True, "message.timeout.ms": int(DELIVERY_SECONDS * 1000)}
                # The client would write each failed connection attempt to stderr. NotDelivered has the error.
                self._producer = Producer({**self._connection, **guarantees, "log_level": 0})
            self._producer.produce(self._topic, value, key, headers=headers, on_delivery=delivered)
            self._producer.flush(DELIVERY_SECONDS + 1)
        except (KafkaException, BufferError, SystemError) as problem:
            if isinstance(problem, KafkaException) and problem.args[0].code() in _TOO_LARGE:
                return KafkaError(KafkaError.MSG_SIZE_TOO_LARGE)
            # The client raises SystemError when a fatal error occurs during a delivery callback.
            self._producer = None
            raise self._not_delivered(
                problem.args[0] if isinstance(problem, KafkaException) else problem
            ) from problem
        if not results:
            raise self._not_delivered("no response")
        return results[0]

    def _not_delivered(self, reason: object) -> NotDelivered:
        remedy = ""
        if isinstance(reason, KafkaError):
            # An idempotent producer without WRITE permission on any topic is denied a producer id.
            remedy = "grant this user WRITE on the topic" if "authorization failed" in reason.str() else ""
            reason = reason.str()
        return NotDelivered(f"topic {self._topic} did not accept a dead letter: {reason}", remedy=remedy)


def dead_letter_headers(event: Event, history: FailureHistory, error: BaseException, group: str) -> Headers:
    """Return the record's original headers followed by headers that describe the failure.

    Failure headers from an earlier dead letter of the same event are removed. Otherwise they would accumulate
    until the record is too large.
    """
    topic, partition, offset = event.position
    # The job table does not store the record's timestamp, so it is 0 for an event that was parked.
    timestamp_type, timestamp = event.message.timestamp()
    own: dict[str, bytes] = {
        "original-topic": topic.encode(),
        "original-partition": struct.pack("!i", partition),
        "original-offset": struct.pack("!q", offset),
        "original-timestamp": struct.pack("!q", timestamp),
        "original-timestamp-type": b"LogAppendTime" if timestamp_type == 2 else b"CreateTime",
        "original-consumer-group": group.encode(),
        "exception-fqcn": f"{type(error).__module__}.{type(error).__qualname__}".encode(),
        "exception-message": text_of(error)[:MAX_ERROR_CHARACTERS].encode("utf-8", "backslashreplace"),
    }
    others: dict[str, bytes] = {
        _ATTEMPTS: struct.pack("!i", history.attempts),
        DEAD_LETTER_ID_HEADER: str(event.id).encode(),
    }

    kept = [pair for pair in event.record_headers if not _is_own(pair[0])]
    return [*kept, *((_PREFIX + name, value) for name, value in own.items()), *others.items()]


def _is_own(header: str) -> bool:
    return header.startswith(_PREFIX) or header in (_ATTEMPTS, DEAD_LETTER_ID_HEADER)
