"""The Kafka producer of the relay, which is idempotent and publishes at least once.

After a fatal error, confluent-kafka raises SystemError from the next callback that it runs, and it may drop
delivery reports. A row is therefore treated as published only if its own report has confirmed it.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from threading import Lock, Thread
from typing import Any, Final

from confluent_kafka import KafkaError, KafkaException, Producer

from outbox_connectors.connector.router_records import NoRecord
from outbox_connectors.definition import Definition, Kafka
from outbox_connectors.errors import AccessDenied, Failed, Unreachable
from outbox_connectors.record import DEFAULT_TOPIC_LIMIT_BYTES, MAX_TOPIC, Record, Row
from outbox_pipeline.destinations import protocol
from outbox_pipeline.destinations.kafka.outages import SLOW_SECONDS, OutageMonitor
from outbox_pipeline.destinations.protocol import BrokenRows, Fault, RefusedBatch
from outbox_pipeline.servers.kafka import client_settings, new_client, topics
from outbox_pipeline.servers.postgres.row_format import RowFormat

WAIT_SECONDS: Final = 1.0  # for how long an unconfirmed request holds up the other topics of its stripe
CLIENT_DEFAULTS: Final[Mapping[str, Any]] = {
    "log_level": 2,
    "reconnect.backoff.max.ms": 1000,  # the default of 10 s would extend outages
    # A silent broker causes no error that would make the client look for the new leader.
    "topic.metadata.refresh.interval.ms": 3000,
    "metadata.max.age.ms": 900_000,  # its usual value, which would otherwise follow that interval
}
# An upper bound for the bytes that a record batch of one record adds to key, value and headers: 61 for the
# batch, 21 for the record, and the lengths of each header.
_FRAME_BYTES: Final = 96
_FRAME_BYTES_PER_HEADER: Final = 6
_REQUEST_HEADER_BYTES: Final = 512  # with the client id and the name of the topic

ROW_AT_FAULT: Final = frozenset(
    {
        KafkaError.MSG_SIZE_TOO_LARGE,
        KafkaError.RECORD_LIST_TOO_LARGE,
        KafkaError.INVALID_RECORD,
        KafkaError.INVALID_MSG,
        KafkaError.INVALID_MSG_SIZE,
        KafkaError.INVALID_TIMESTAMP,
        KafkaError.TOPIC_EXCEPTION,
        KafkaError.POLICY_VIOLATION,
    }
)
TOPIC_AT_FAULT: Final = frozenset(
    {
        KafkaError.TOPIC_AUTHORIZATION_FAILED,
        KafkaError.UNKNOWN_TOPIC_OR_PART,
        KafkaError._UNKNOWN_TOPIC,
    }
)


def fault_of(code: int) -> Fault:
    """Classify a Kafka error code as a problem with a row, a topic or something else."""
    if code in ROW_AT_FAULT:
        return Fault.ROW
    return Fault.TOPIC if code in TOPIC_AT_FAULT else Fault.OTHER


def local_error(error: KafkaException | BufferError) -> KafkaError:
    """Convert an exception from `Producer.produce`, raised before anything was sent, to a KafkaError.

    If a record exceeds the client's own size limit, librdkafka's message wrongly blames the broker.
    """
    if isinstance(error, BufferError):
        return KafkaError(KafkaError._QUEUE_FULL)
    reason: KafkaError = error.args[0]
    if reason.code() != KafkaError.MSG_SIZE_TOO_LARGE:
        return reason
    return KafkaError(
        KafkaError.MSG_SIZE_TOO_LARGE,
        "the record is too large for outboxctl's own Kafka client: raise message.max.bytes in kafka.client "
        f"(default {DEFAULT_TOPIC_LIMIT_BYTES:,}), and check max.message.bytes of the topic",
    )


def size_of(made: Record) -> int:
    """Return an upper bound for the bytes of a produce request that contains only this record."""
    headers = sum(len(name) + len(value or b"") + _FRAME_BYTES_PER_HEADER for name, value in made.headers)
    return len(made.key or b"") + len(made.value or b"") + headers + _FRAME_BYTES


def producer_config(definition: Definition) -> dict[str, Any]:
    """Return librdkafka's properties for a producer of events.

    The definition's `kafka.client` can override the defaults, except those that affect ordering or
    partitioning. The producer sends nothing until it is flushed. Flush it after each request, and use
    `count_fitting` to determine how many records a request can hold.
    """
    config: dict[str, Any] = {
        **CLIENT_DEFAULTS,
        # By default the client logs only fatal errors, which the relay reports itself. They go to a queue
        # that nobody reads instead of stderr, unless the definition asks for the client's log.
        "log.queue": definition.kafka.client.keys().isdisjoint({"debug", "log_level"}),
        "message.max.bytes": DEFAULT_TOPIC_LIMIT_BYTES,
        "batch.size": _batch_size(definition),
        **client_settings(definition.kafka),
        "enable.idempotence": True,
        # Kafka's own hash: the partition that Kafka Connect's producer would choose.
        "partitioner": "murmur2_random",
        # Without a time-out no record can fail while later ones are delivered, which would break the order.
        "message.timeout.ms": 0,
        "enable.gapless.guarantee": True,
        "delivery.report.only.error": False,
        # Only a flush may start a request. These are the largest values that librdkafka accepts.
        "linger.ms": 900_000,
        "batch.num.messages": 1_000_000,
    }
    config.pop("queue.buffering.max.ms", None)  # another name for linger.ms
    return config


def count_fitting(records: Sequence[Record], config: Mapping[str, Any]) -> int:
    """Return how many of the first records fit into one produce request. The result is at least 1.

    Sending one request at a time preserves the order. A broker that rejects a producer's first request for a
    partition would accept a second one regardless of its sequence number (KAFKA-15591).
    """
    free_bytes = min(int(config["batch.size"]), int(config["message.max.bytes"])) - _REQUEST_HEADER_BYTES
    for at, made in enumerate(records):
        free_bytes -= size_of(made)
        if free_bytes < 0:
            return max(at, 1)
    return len(records)


def _batch_size(definition: Definition) -> int:
    """Return a producer `batch.size` below the smallest `max.message.bytes` of the pipeline's topics.

    Kafka applies that limit to a whole record batch.
    """
    kafka = definition.kafka
    specs = (kafka.defaults, *kafka.aggregates.values())
    limits = [int(spec.config.get("max.message.bytes", DEFAULT_TOPIC_LIMIT_BYTES)) for spec in specs]
    return max(1, min(1_000_000, *(limit * 9 // 10 for limit in limits)))


@dataclass(slots=True)
class TopicLimits:
    """Creates topics on first use and remembers their size limits. Shared by a worker's threads."""

    kafka: Kafka
    _limits: dict[str, int | None] = field(default_factory=dict)
    _locks: dict[str, Lock] = field(default_factory=dict)

    def read(self, topic: str) -> int | None:
        """Return the topic's maximum record size in bytes. Raises Failed or Unreachable on failure.

        The limit is None if compression is enabled, because a record's compressed size is not known in
        advance.
        """
        with self._locks.setdefault(topic, Lock()):
            if topic not in self._limits:
                self._limits[topic] = self._fetch(topic)
            return self._limits[topic]

    def forget(self, topic: str) -> None:
        with self._locks[topic]:
            self._limits.pop(topic, None)

    def _fetch(self, name: str) -> int | None:
        kafka = self.kafka
        found = topics.inspect(kafka, [name])[name]
        if found is None:
            topics.create(kafka, [kafka.spec_of(name)])
            found = topics.inspect(kafka, [name])[name]
        if found is None:
            raise Failed(f"topic {name} was created but does not exist any more")

        codecs = {kafka.client.get(key) for key in ("compression.type", "compression.codec")}
        compressed = codecs - {None, "none"}
        return None if compressed else int(found.config.get("max.message.bytes", DEFAULT_TOPIC_LIMIT_BYTES))


def _make_record(row: Row, row_format: RowFormat) -> Record:
    try:
        made = row_format.record(row)
    except NoRecord as error:
        raise BrokenRows([(row, str(error))]) from error

    if len(made.topic) > MAX_TOPIC:
        cause = f"the name of its topic has {len(made.topic):,} characters, but Kafka's limit is {MAX_TOPIC}"
        raise BrokenRows([(row, cause)])
    return made


def _check_topics(rows: Sequence[Row], records: Sequence[Record], limits: TopicLimits) -> None:
    """Raise RefusedBatch if a topic cannot be used, and BrokenRows if records exceed their topic's limit."""
    by_topic: dict[str, list[tuple[Row, Record]]] = {}
    for row, made in zip(rows, records, strict=True):
        by_topic.setdefault(made.topic, []).append((row, made))

    for topic, pairs in by_topic.items():
        try:
            if _find_too_large(pairs, limits.read(topic)):
                limits.forget(topic)  # it may have been raised, so that a dead letter can be retried
                if too_large := _find_too_large(pairs, limits.read(topic)):
                    raise BrokenRows(too_large)
        except (AccessDenied, Failed) as error:
            raise RefusedBatch(Fault.TOPIC, str(error), [row for row, _ in pairs]) from error
        except Unreachable as error:
            raise RefusedBatch(Fault.OTHER, str(error), [row for row, _ in pairs]) from error


def _find_too_large(pairs: Sequence[tuple[Row, Record]], limit: int | None) -> list[tuple[Row, str]]:
    # The exact size is computed only for records near the limit, because that takes time.
    return [
        (row, f"the record has {size:,} bytes, but topic {made.topic} allows {limit:,} (max.message.bytes)")
        for row, made in pairs
        if limit is not None and len(made.value or b"") + 20_000 >= limit and (size := size_of(made)) > limit
    ]


def _store_report(reports: dict[int, KafkaError | None], at: int, error: KafkaError | None, _: Any) -> None:
    reports[at] = error


class KafkaProducer(protocol.Producer):
    """Publishes a batch as a series of requests, sending each only after the previous one is confirmed.

    If the worker or a broker was frozen, a request can arrive after newer events have been published. The
    records in that request are then duplicates.
    """

    def __init__(self, row_format: RowFormat, limits: TopicLimits, outages: OutageMonitor) -> None:
        super().__init__()
        self._row_format, self._limits, self._outages = row_format, limits, outages
        self._config = producer_config(row_format.definition)
        self._client: Producer | None = None
        self._lock = Lock()  # so that `close` cannot discard the first half of a request

        # The current request: the unconfirmed rows with their topics, by their index in the batch.
        self._in_flight: dict[int, tuple[Row, str]] = {}
        self._reports: dict[int, KafkaError | None] = {}
        self._sent_at, self._failures = 0.0, 0

    def send(self, rows: Sequence[Row], failures: int) -> Sequence[Row]:
        records = [_make_record(row, self._row_format) for row in rows]
        try:
            _check_topics(rows, records, self._limits)
            client = self._client = self._client or new_client(Producer, self._config)
        except (RefusedBatch, Unreachable):
            self._outages.request_check()
            raise

        start, self._failures = 0, failures
        while start < len(rows):
            with self._lock:
                if self.closed.is_set():
                    break
                start = self._start_request(client, rows, records, start)
            if in_flight := self.wait():
                return in_flight
        return ()

    def _start_request(
        self, client: Producer, rows: Sequence[Row], records: Sequence[Record], start: int
    ) -> int:
        self._sent_at = time.monotonic()
        end = start + count_fitting(records[start:], self._config)
        for at in range(start, end):
            made = records[at]
            try:
                client.produce(
                    made.topic,
                    made.value,
                    made.key,
                    on_delivery=partial(_store_report, self._reports, at),
                    timestamp=made.timestamp_ms,
                    headers=list(made.headers),
                )
            except (KafkaException, BufferError) as error:
                if at > start:
                    return at  # the earlier records are published first
                raise self._refusal(local_error(error), made.topic, [rows[at]]) from error
            self._in_flight[at] = rows[at], made.topic
        return end

    def wait(self) -> Sequence[Row]:
        with self._lock:
            fatal_error = self._flush(WAIT_SECONDS)
            reports = self._reports.copy()
            self._reports.clear()

        self.confirmed += [self._in_flight.pop(at)[0].id for at, error in reports.items() if error is None]
        rows, now = [row for row, _ in self._in_flight.values()], time.monotonic()
        if not rows:
            self._outages.note_confirmation(now)
            return ()

        for at, error in reports.items():
            if error is not None and error.code() != KafkaError._PURGE_QUEUE:  # not a result of another error
                topic = self._in_flight[at][1]
                of_topic = [row for row, name in self._in_flight.values() if name == topic]
                raise self._refusal(error, topic, of_topic)
        if fatal_error:
            raise RefusedBatch(Fault.OTHER, fatal_error, rows)

        if now - self._sent_at > SLOW_SECONDS:
            self._outages.request_check()
        if self._outages.time_limit.is_exceeded(self._sent_at, self._failures, now):
            self.sent_again += len(rows)
            raise RefusedBatch(Fault.OTHER, self._explain_wait(), rows)
        return rows

    def _flush(self, seconds: float) -> str:
        """Send the request and collect its reports. Return the text of a fatal error, if there was one."""
        if self._client is None:
            return ""
        try:
            self._client.flush(seconds)
        except (SystemError, KafkaException) as error:
            with suppress(SystemError, KafkaException):
                self._client.flush(seconds)  # for the remaining reports
            return str(error.__cause__ or error)
        return ""

    def _refusal(self, error: KafkaError, topic: str, rows: Sequence[Row]) -> RefusedBatch:
        fault = fault_of(error.code())
        if fault is Fault.TOPIC:
            self._limits.forget(topic)  # the next attempt creates the topic if it was deleted
        return RefusedBatch(fault, f"topic {topic}: {error.str()}", rows)

    def _explain_wait(self) -> str:
        names = sorted({topic for _, topic in self._in_flight.values()})
        for name in names:
            topic = self._outages.topics.get(name)
            if topic is None:
                self._limits.forget(name)
                return f"topic {name} does not exist, so the relay will try to create it"
            if leaderless := [part.id for part in topic.partitions.values() if part.leader < 0]:
                remedy = "start a broker that has an in-sync replica of it"
                return f"topic {name}: partition {leaderless[0]} has no leader; {remedy}"
        return (
            "Kafka has not confirmed a batch in time; check that all brokers are "
            "reachable, and that each partition has min.insync.replicas replicas in sync"
        )

    def close(self) -> None:
        super().close()
        # Destroying a client waits for its threads, which may be waiting for a name server.
        Thread(target=self._destroy_client, name="kafka-close", daemon=False).start()

    def _destroy_client(self) -> None:
        with self._lock:
            if self._client is not None:
                self._client.purge(blocking=False)
            self._flush(WAIT_SECONDS)  # a callback that never runs is never freed
            self._client = None
