"""Kafka producers that publish the batches of one stripe.

StripeProducer learns the outcome from `commit_transaction` rather than from delivery callbacks, because
confluent-kafka raises SystemError when it runs a callback after a fatal error.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from threading import Lock
from typing import Any, Final

from confluent_kafka import KafkaError, KafkaException, Message, Producer

from outbox_connectors.connector.router_records import NoRecord
from outbox_connectors.definition import Definition, Kafka
from outbox_connectors.errors import AccessDenied, Failed
from outbox_connectors.record import DEFAULT_TOPIC_LIMIT_BYTES, MAX_TOPIC, Record, Row
from outbox_pipeline.destinations import protocol
from outbox_pipeline.destinations.kafka.outages import OutageReporter
from outbox_pipeline.destinations.kafka.progress import (
    CALL_SECONDS,
    RECONNECT_MS,
    check_rights,
    progress_config,
    read_number,
)
from outbox_pipeline.destinations.protocol import Abandoned, Fault, Fenced, RefusedBatch
from outbox_pipeline.servers import time_limits
from outbox_pipeline.servers.kafka import client_settings, new_client, topics
from outbox_pipeline.servers.postgres.row_format import RowFormat
from outbox_pipeline.servers.state.relay_names import relay_names

# A call that has not returned after this time is abandoned. Each call has a time-out of CALL_SECONDS, so
# this is for calls that never return; it is long enough for a machine that is merely busy.
STUCK_SECONDS: Final = 30.0
# After an outage, a producer can time out forever although the broker is back. A new producer is always safe,
# because it fences the old one and reads the number of the last batch.
GIVE_UP_SECONDS: Final = 60.0
_QUEUE_FULL: Final = "the producer's queue is full"
NO_HISTORY_REMEDY: Final = (
    "set outbox.rows: kept and run outboxctl relay --init, or pass --transactions off if a repeated event "
    "may overwrite a newer value"
)
_NUMBERS_REMEDY: Final = "run outboxctl relay --init, and check that the relay may write to this topic"
_BY_KEY: Final = -1  # RD_KAFKA_PARTITION_UA: the partitioner decides
TRANSACTION_TIMEOUT_MS: Final = int(time_limits.RELAY_TRANSACTION * 1000)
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


def local_error(error: KafkaException) -> KafkaError:
    """Return the error of a call of `Producer.produce`, which fails before anything is sent.

    For a record above the client's own size limit, librdkafka's text wrongly names the broker.
    """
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


def producer_config(definition: Definition, stripe: int, *, transactions: bool) -> dict[str, Any]:
    """Return librdkafka's properties for the producer of a stripe.

    The definition's `kafka.client` can override the defaults, except those that affect ordering or
    partitioning. A producer without transactions sends nothing until it is flushed, and must be flushed
    after each group of records that `count_fitting` allows.
    """
    config: dict[str, Any] = {
        "log_level": 2,
        # At this level the client logs only fatal errors, which the relay reports itself. They go to a queue
        # that nobody reads instead of stderr, unless the definition asks for the client's log.
        "log.queue": definition.kafka.client.keys().isdisjoint({"debug", "log_level"}),
        "linger.ms": 5,
        # Right after a commit the coordinator often answers CONCURRENT_TRANSACTIONS, and the client waits
        # this long before it asks again: 10 instead of 100 ms more than doubled the rate.
        "retry.backoff.ms": 10,
        "reconnect.backoff.max.ms": RECONNECT_MS,
        "message.max.bytes": DEFAULT_TOPIC_LIMIT_BYTES,
        "batch.size": _batch_size(definition),
        **client_settings(definition.kafka),
        "enable.idempotence": True,
        # Kafka's own hash: the partition that Kafka Connect's producer would choose.
        "partitioner": "murmur2_random",
    }
    if transactions:
        # The open transaction of a crashed relay blocks read_committed readers for this time.
        config["transaction.timeout.ms"] = TRANSACTION_TIMEOUT_MS
        config["transactional.id"] = relay_names(definition).transactional_id(stripe)
    else:
        # Without a time-out no record can fail while later ones are delivered, which would break the order.
        config["message.timeout.ms"] = 0
        config["enable.gapless.guarantee"] = True

        # Only a flush may start a request. These are the largest values that librdkafka accepts.
        config.pop("queue.buffering.max.ms", None)  # another name for linger.ms
        config |= {"linger.ms": 900_000, "batch.num.messages": 1_000_000}
    return config


def count_fitting(records: Sequence[Record], config: Mapping[str, Any]) -> int:
    """Return how many of the first records a producer with this `config` may send together; at least one.

    They fit into one request, so no partition gets a second request before it has answered the first. That
    is needed for the order, because a broker that rejects a producer's first request for a partition accepts
    the second one regardless of its sequence number (KAFKA-15591).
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


def is_compacted(config: Mapping[str, str]) -> bool:
    """Return whether a topic with these properties keeps only the last record of each key."""
    return "compact" in config.get("cleanup.policy", "")


@dataclass(slots=True)
class TopicLimits:
    """Creates topics on first use and remembers their size limits. Shared by a worker's threads."""

    kafka: Kafka
    compacted: set[str] = field(default_factory=set)  # of the topics that were used so far
    _limits: dict[str, int | None] = field(default_factory=dict)
    _lock: Lock = field(default_factory=Lock)

    def topics(self) -> list[str]:
        """Return the topics that were used so far."""
        return list(self._limits)

    def read_for(self, records: Sequence[Record]) -> dict[str, int | None]:
        """Return the maximum record size in bytes for each topic. Raises RefusedBatch or Unreachable.

        The limit is None if compression is enabled, because the size of a record is then unknown until it is
        sent.
        """
        names = _topics_of(records)
        with self._lock:
            for name in names - self._limits.keys():
                first = next(at for at, made in enumerate(records) if made.topic == name)
                self._limits[name] = self._read_limit(name, first)
            return {name: self._limits[name] for name in names}

    def _read_limit(self, name: str, at: int) -> int | None:
        kafka = self.kafka
        try:
            found = topics.inspect(kafka, [name])[name]
            if found is None:
                topics.create(kafka, [kafka.spec_of(name)])
                found = topics.inspect(kafka, [name])[name]
        except AccessDenied as error:
            raise RefusedBatch(Fault.TOPIC, f"{error.problem}; {error.remedy}", at) from error
        except Failed as error:
            raise RefusedBatch(Fault.TOPIC, error.problem, at) from error
        if found is None:
            raise RefusedBatch(Fault.TOPIC, "was created but does not exist any more", at)
        if is_compacted(found.config):
            self.compacted.add(name)
        codecs = {kafka.client.get(key) for key in ("compression.type", "compression.codec")}
        compressed = codecs - {None, "none"}
        return None if compressed else int(found.config.get("max.message.bytes", DEFAULT_TOPIC_LIMIT_BYTES))


def _make_and_check_records(rows: Sequence[Row], row_format: RowFormat, limits: TopicLimits) -> list[Record]:
    records: list[Record] = []
    try:
        for row in rows:
            records.append(row_format.record(row))
    except NoRecord as error:
        raise RefusedBatch(Fault.ROW, str(error), len(records)) from error
    allowed = limits.read_for(records)
    for at, made in enumerate(records):
        _check_size(at, made, allowed[made.topic])
    return records


def _topics_of(records: Sequence[Record]) -> set[str]:
    names = {made.topic for made in records}
    if any(len(topic) > MAX_TOPIC for topic in names):
        at = next(at for at, made in enumerate(records) if len(made.topic) > MAX_TOPIC)
        cause = f"the name of its topic has {len(records[at].topic):,} characters; Kafka allows {MAX_TOPIC}"
        raise RefusedBatch(Fault.ROW, cause, at)
    return names


def _check_size(at: int, made: Record, limit: int | None) -> None:
    # The exact size is computed only for records near the limit, because it costs more than this comparison.
    if limit is None or len(made.value or b"") + 20_000 < limit:
        return
    size = size_of(made)
    if size > limit:
        cause = f"the record has {size:,} bytes, topic {made.topic} allows {limit:,} (max.message.bytes)"
        raise RefusedBatch(Fault.ROW, cause, at)


def _number_record(topic: str, stripe: int, n: int) -> Record:
    return Record(topic, str(stripe).encode(), str(n).encode(), ())


class StripeProducer(protocol.Producer):
    """The transactional Kafka producer of one stripe."""

    def __init__(
        self, stripe: int, row_format: RowFormat, limits: TopicLimits, outages: OutageReporter
    ) -> None:
        super().__init__()
        self._outages = outages
        definition = row_format.definition
        self._producer = new_client(Producer, producer_config(definition, stripe, transactions=True))
        self._progress, self._topic = progress_config(definition), relay_names(definition).progress_topic
        self._stripe, self._row_format, self._limits = stripe, row_format, limits
        self._calling_since: float | None = None

    def stuck(self, now: float) -> bool:
        since = self._calling_since
        return since is not None and now - since > STUCK_SECONDS

    def release(self) -> None:
        self._outages.forget(self._stripe)

    def take_over(self) -> int | None:
        """Fence the stripe's previous Kafka producer, and return the last committed batch number.

        Returns None if Kafka holds no batch number for the stripe. If the previous producer left a
        transaction open, Kafka completes or aborts it first. Blocks while the broker is unavailable. Raises
        Fenced if another producer takes over, Abandoned if the worker cancels the wait, and Unreachable if
        Kafka denies access.
        """
        with self._outages.waiting(self._stripe):
            self._call(self._producer.init_transactions)
            return read_number(self._progress, self._topic, self._stripe, self.abandoned)

    def send(self, rows: Sequence[Row], n: int) -> None:
        """Publish the records in order, together with their batch number `n`, in one Kafka transaction.

        Blocks while the broker is unavailable. Raises:

        - RefusedBatch if the broker rejects the batch.
        - Fenced if this producer can no longer be used, for example because another took over its stripe.
        - Abandoned if the worker loses its database session or is shutting down.
        """
        with self._outages.waiting(self._stripe):
            records = _make_and_check_records(rows, self._row_format, self._limits)
            try:
                self._producer.begin_transaction()
            except KafkaException as error:
                raise Fenced(error.args[0].str()) from error
            for at, made in enumerate(records):
                self._produce(at, made)
            self._produce_number(n)
            self._call(self._producer.commit_transaction)

    def _produce_number(self, n: int) -> None:
        try:
            self._produce(None, _number_record(self._topic, self._stripe, n), self._stripe)
        except RefusedBatch as error:  # not caused by a row
            if isinstance(error.__cause__, BufferError):
                raise
            where = f"topic {self._topic}, partition {self._stripe}"
            raise Fenced(
                f"the batch's sequence number cannot be written: {error.problem}", where=where
            ) from error

    def _produce(self, at: int | None, made: Record, partition: int = _BY_KEY) -> None:
        try:
            self._producer.produce(
                made.topic,
                made.value,
                made.key,
                partition,
                timestamp=made.timestamp_ms,
                headers=list(made.headers),
            )
        except KafkaException as error:
            reason = local_error(error)
            if reason.fatal() or reason.code() == KafkaError._FATAL:
                raise Fenced(reason.str()) from error
            self._abort()
            raise RefusedBatch(fault_of(reason.code()), reason.str(), at) from error
        except BufferError as error:
            self._abort()
            raise RefusedBatch(Fault.OTHER, _QUEUE_FULL) from error

    def _abort(self) -> None:
        self._call(self._producer.abort_transaction)

    def _try_abort(self) -> bool:
        """Abort the transaction of a rejected batch, and return whether the abort succeeded.

        The abort fails if the broker does not know the transaction.
        """
        try:
            self._abort()
        except Fenced:
            return False
        return True

    def _call(self, call: Callable[[float], Any]) -> None:
        """Repeat a transactional call until it succeeds. Raises Fenced after GIVE_UP_SECONDS."""
        give_up_at = time.monotonic() + GIVE_UP_SECONDS
        while not self.abandoned.is_set():
            self._calling_since = time.monotonic()
            try:
                call(CALL_SECONDS)
            except KafkaException as error:
                self._calling_since = None
                reason = error.args[0]
                check_rights(reason, self._topic, about_topic=f'"{self._topic}"' in reason.str())
                if reason.fatal():
                    raise Fenced(reason.str()) from error
                if reason.txn_requires_abort():
                    raise RefusedBatch(
                        fault_of(reason.code()), reason.str(), spent=not self._try_abort()
                    ) from error
                if not reason.retriable() and reason.code() != KafkaError._TIMED_OUT:
                    raise Fenced(reason.str()) from error
                if time.monotonic() > give_up_at:
                    problem = (
                        f"a transactional call has not completed in {GIVE_UP_SECONDS:.0f} s: {reason.str()}"
                    )
                    raise Fenced(problem) from error
                time.sleep(0.01)
            else:
                self._calling_since = None
                return
        raise Abandoned("the worker has stopped waiting")


class PlainProducer(protocol.Producer):
    """The Kafka producer of one stripe that publishes at least once, without transactions.

    Nothing fences it. If its worker was frozen, it can repeat a batch after newer events have been published.
    That would restore old values in a compacted topic, so it writes to one only with `allow_compacted`.
    """

    def __init__(
        self,
        stripe: int,
        row_format: RowFormat,
        limits: TopicLimits,
        outages: OutageReporter,
        *,
        allow_compacted: bool,
    ) -> None:
        super().__init__()
        self._stripe, self._row_format, self._limits, self._outages = stripe, row_format, limits, outages
        self._allow_compacted = allow_compacted
        self._topic = relay_names(row_format.definition).progress_topic

        # The callback must not refer to `self`, or a replaced producer would live on and keep sending.
        failed: list[tuple[KafkaError, Message]] = []
        self._failed = failed
        config = producer_config(row_format.definition, stripe, transactions=False)
        config |= {"delivery.report.only.error": True, "on_delivery": lambda *report: failed.append(report)}
        self._records: Sequence[Record] = ()  # of the batch that is being sent
        self._config = config
        self._producer = new_client(Producer, config)

    def release(self) -> None:
        self._outages.forget(self._stripe)

    def send(self, rows: Sequence[Row], n: int) -> None:
        """Publish a batch, wait until every record is acknowledged, and then write its number `n`.

        Raises RefusedBatch if a record was not acknowledged. Other records of the batch may already be in
        Kafka, and the retry duplicates them. Also raises Fenced and Abandoned.
        """
        with self._outages.waiting(self._stripe):
            records = self._records = _make_and_check_records(rows, self._row_format, self._limits)
            if self._limits.compacted and not self._allow_compacted:
                self._refuse_compacted(records)

            start = 0
            while start < len(records):
                end = start + count_fitting(records[start:], self._config)
                for at in range(start, end):
                    self._produce(at, records[at])
                self._flush()
                start = end

            self._records = ()
            self._write_number(n)

    def _refuse_compacted(self, records: Sequence[Record]) -> None:
        for at, made in enumerate(records):
            if made.topic not in self._limits.compacted:
                continue
            if self._row_format.definition.keeps_history:  # the next producer is transactional
                raise Fenced(f"topic {made.topic} is compacted, so the relay now uses transactions")
            raise RefusedBatch(Fault.TOPIC, f"topic {made.topic} is compacted: {NO_HISTORY_REMEDY}", at)

    def _write_number(self, n: int) -> None:
        """Write the number by which a restored database is noticed.

        A failure is only reported, because sending the batch again would duplicate it for nothing.
        """
        try:
            self._produce(None, _number_record(self._topic, self._stripe, n), self._stripe)
            self._flush()
        except (RefusedBatch, Fenced) as error:
            where = f"topic {self._topic}, partition {self._stripe}"
            problem = f"batch numbers cannot be written, so a restore would go unnoticed: {error.problem}"
            self._outages.report_once(Failed(problem, where=where, remedy=_NUMBERS_REMEDY))

    def _produce(self, at: int | None, made: Record, partition: int = _BY_KEY) -> None:
        try:
            self._producer.produce(
                made.topic,
                made.value,
                made.key,
                partition,
                timestamp=made.timestamp_ms,
                headers=list(made.headers),
            )
        except KafkaException as error:
            reason = local_error(error)
            self._flush()  # raises if an earlier record has failed
            if fault_of(reason.code()) is Fault.OTHER:
                raise Fenced(reason.str()) from error
            raise RefusedBatch(fault_of(reason.code()), reason.str(), at, spent=True) from error
        except BufferError as error:
            raise RefusedBatch(Fault.OTHER, _QUEUE_FULL, spent=True) from error

    def _flush(self) -> None:
        """Wait until every record is acknowledged. Raises RefusedBatch, Fenced or Abandoned."""
        try:
            while self._producer.flush(CALL_SECONDS):
                if self.abandoned.is_set():
                    raise Abandoned("the worker has stopped waiting")
        except (SystemError, KafkaException) as error:  # a fatal error, see the module's docstring
            self._raise_failed()
            raise Fenced(str(error)) from error
        self._raise_failed()

    def _raise_failed(self) -> None:
        if not self._failed:
            return

        causes = [report for report in self._failed if report[0].code() != KafkaError._PURGE_QUEUE]
        error, message = (causes or self._failed)[0]
        self._failed.clear()

        # Naming a row of a refused topic spares a search, each step of which would repeat other records.
        fault = fault_of(error.code())
        of_topic = (at for at, made in enumerate(self._records) if made.topic == message.topic())
        raise RefusedBatch(
            fault, error.str(), next(of_topic, None) if fault is Fault.TOPIC else None, spent=True
        )
