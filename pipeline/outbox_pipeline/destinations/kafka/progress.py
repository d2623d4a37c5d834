"""The progress topic, which shows whether a relay is running on another copy of the database.

The topic has one partition per stripe, and the stripe's worker keeps writing which database it reads.
Delivery does not depend on these records, so they have a separate producer, and no batch waits for them.
"""

from __future__ import annotations

import re
import time
from contextlib import closing, suppress
from typing import Final

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition

from outbox_connectors.definition import Definition
from outbox_connectors.errors import Failed
from outbox_connectors.shared.kafka.connection_watch import ConnectionWatch
from outbox_connectors.shared.service import background_thread
from outbox_connectors.shared.text.formatting import OnProgress
from outbox_connectors.shared.text.shell import outboxctl, sentence
from outbox_pipeline.destinations.kafka.producers import CLIENT_DEFAULTS
from outbox_pipeline.destinations.protocol import PROGRESS_DELAY_SECONDS, ProgressRecord
from outbox_pipeline.servers.kafka import TO_THE_END, client_settings, new_client, open_groupless_consumer
from outbox_pipeline.servers.state.relay_names import relay_names

READ_SECONDS: Final = 5.0
_LAST_RECORDS: Final = -2010  # librdkafka's RD_KAFKA_OFFSET_TAIL(10)
_RECORD: Final = re.compile(rb"(-?[0-9]{1,19}) (.{1,500})")
_NEEDS_SET_UP: Final = (KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError.TOPIC_AUTHORIZATION_FAILED)
_REMEDY: Final = sentence(
    "run {}, and check that the relay may read and write this topic", outboxctl("relay --init")
)


class ProgressWriter:
    """Writes records in the background. Write errors are ignored, but the first ACL error is logged."""

    def __init__(self, definition: Definition, on_progress: OnProgress) -> None:
        self._topic = topic = relay_names(definition).progress_topic
        is_logged = False

        def note_failure(error: KafkaError, _: object) -> None:
            nonlocal is_logged
            if not is_logged and error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
                is_logged = True
                problem = "Kafka denies WRITE, so the check for copies of this database will not work"
                on_progress(f"warning: topic {topic}: {problem}; grant WRITE on this topic")

        config = {**CLIENT_DEFAULTS, **client_settings(definition.kafka)}
        for alias in ("queue.buffering.max.ms", "delivery.timeout.ms"):
            config.pop(alias, None)
        config |= {
            "allow.auto.create.topics": False,
            "enable.idempotence": False,
            "linger.ms": 250,
            "message.timeout.ms": int(PROGRESS_DELAY_SECONDS * 1000),
            "delivery.report.only.error": True,
            "on_delivery": note_failure,
        }
        self._config = config
        self._producer = new_client(Producer, config)
        self._connection_watch = ConnectionWatch()

    def write(self, stripe: int, database: int, description: str) -> None:
        with suppress(KafkaException, BufferError):  # `read` and `doctor` report a missing topic
            self._producer.poll(0)
            self._producer.produce(self._topic, f"{database} {description}", str(stripe), stripe)

        if self._connection_watch.is_stuck(self._producer, self._topic):
            background_thread.start(self._replace_producer)  # creating or destroying a client can block

    def _replace_producer(self) -> None:
        new = new_client(Producer, self._config)
        replaced, self._producer = self._producer, new
        replaced.flush(2 * PROGRESS_DELAY_SECONDS)

    def close(self) -> None:
        self._producer.flush(PROGRESS_DELAY_SECONDS)


def read(definition: Definition) -> dict[int, list[ProgressRecord]]:
    """Return the last ten records of each stripe whose partition responds within READ_SECONDS.

    Raises Failed if no partition can be read.
    """
    names = relay_names(definition)
    settings = {**TO_THE_END, "isolation.level": "read_uncommitted"}
    with closing(open_groupless_consumer(definition.kafka, names.group, settings)) as consumer:
        try:
            return _read_last_records(consumer, names.progress_topic)
        except KafkaException as error:
            reason = error.args[0]
            remedy = _REMEDY if reason.code() in _NEEDS_SET_UP else "check that Kafka is running"
            raise Failed(reason.str(), where=f"topic {names.progress_topic}", remedy=str(remedy)) from None


def _read_last_records(consumer: Consumer, name: str) -> dict[int, list[ProgressRecord]]:
    deadline = time.monotonic() + READ_SECONDS
    topic = consumer.list_topics(name, READ_SECONDS).topics[name]
    available = [number for number, partition in topic.partitions.items() if partition.leader >= 0]
    consumer.assign([TopicPartition(name, number, _LAST_RECORDS) for number in available])

    found: dict[int, list[ProgressRecord]] = {}
    finished: set[int] = set()
    while len(finished) < len(available) and time.monotonic() < deadline:
        for message in consumer.consume(500, 0.05):
            error, stripe, value = message.error(), message.partition() or 0, message.value()
            if error is None:
                if match := _RECORD.match(value or b""):
                    description = match[2].decode(errors="replace")
                    record = ProgressRecord(int(match[1]), description, message.offset() or 0)
                    found.setdefault(stripe, []).append(record)
            elif error.code() == KafkaError._PARTITION_EOF:
                finished.add(stripe)
            elif error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
                raise KafkaException(error)

    if not finished:
        raise KafkaException(topic.error or KafkaError(KafkaError.LEADER_NOT_AVAILABLE))
    return {stripe: records for stripe, records in found.items() if stripe in finished}
