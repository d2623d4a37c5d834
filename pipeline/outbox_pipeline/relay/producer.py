"""Kafka producers that publish the batches of one stripe.

StripeProducer writes each batch in one Kafka transaction. PlainProducer works without transactions.

StripeProducer learns the outcome from `commit_transaction` rather than from delivery callbacks, because
confluent-kafka raises SystemError when it runs a callback after a fatal error.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from threading import Event
from typing import Any, Final

from confluent_kafka import KafkaError, KafkaException, Producer

from outbox_connectors.record import Record
from outbox_pipeline.errors import OutboxError
from outbox_pipeline.relay.progress import CALL_SECONDS, Abandoned, check_rights, read_number
from outbox_pipeline.servers.kafka import new_client

# A call that has not returned after this time is abandoned. Each call has a time-out of CALL_SECONDS, so
# this is for calls that never return; it is long enough for a machine that is merely busy.
STUCK_SECONDS: Final = 30.0
_BY_KEY: Final = -1  # RD_KAFKA_PARTITION_UA: the partitioner decides


class Fenced(OutboxError):
    """Another producer has taken over this stripe, or the broker refuses this producer.

    A new producer is needed.
    """


class RefusedBatch(OutboxError):
    """The broker refused a batch. With Kafka transactions, consumers of committed data see none of it.

    `at` is the index of the refused row, if known. `spent` means that the producer cannot be used any more.
    """

    def __init__(self, code: int, cause: str, at: int | None = None, *, spent: bool = False) -> None:
        super().__init__(cause)
        self.code = code
        self.at = at
        self.spent = spent


class BrokenRows(RefusedBatch):
    """A batch contains undeliverable rows. `found` lists them as (index in the batch, cause) pairs."""

    def __init__(self, found: Sequence[tuple[int, str]]) -> None:
        super().__init__(0, found[0][1])
        self.found = found


class StripeProducer:
    """The transactional Kafka producer of one stripe.

    With each batch, it writes the batch's number to the relay's progress topic.
    """

    def __init__(self, config: dict[str, Any], progress: Mapping[str, Any], topic: str, stripe: int) -> None:
        """Create the producer from the librdkafka properties in `config`.

        `topic` is the progress topic. `progress` holds the librdkafka properties for reading that topic.
        """
        self._producer = new_client(Producer, config)
        self._progress = progress
        self._topic = topic
        self._stripe = stripe
        self._calling_since: float | None = None
        self.abandoned = Event()

    def stuck(self, now: float) -> bool:
        """Return whether a Kafka client call has been blocked for more than STUCK_SECONDS.

        `now` is a time.monotonic() value.
        """
        since = self._calling_since
        return since is not None and now - since > STUCK_SECONDS

    def take_over(self) -> int | None:
        """Fence the stripe's previous Kafka producer, and return the last committed batch number.

        Returns None if Kafka holds no batch number for the stripe. If the previous producer left a
        transaction open, Kafka completes or aborts it first. Blocks while the broker is unavailable.

        Raises Fenced if another producer takes over, Abandoned if the worker cancels the wait, and
        Unreachable if Kafka denies access.
        """
        self._call(self._producer.init_transactions)
        return read_number(self._progress, self._topic, self._stripe, self.abandoned)

    def send(self, records: Sequence[Record], n: int) -> None:
        """Publish the records in order, together with their batch number `n`, in one Kafka transaction.

        Blocks while the broker is unavailable. Raises:

        - RefusedBatch if the broker rejects the batch.
        - Fenced if this producer can no longer be used, for example because another took over its stripe.
        - Abandoned if the worker loses its database session or is shutting down.
        """
        try:
            self._producer.begin_transaction()
        except KafkaException as error:
            raise Fenced(error.args[0].str()) from error
        for at, made in enumerate(records):
            self._produce(at, made)
        self._produce_number(n)
        self._call(self._producer.commit_transaction)

    def _produce_number(self, n: int) -> None:
        number = Record(self._topic, str(self._stripe).encode(), str(n).encode(), ())
        try:
            self._produce(None, number, self._stripe)
        except RefusedBatch as error:  # not caused by a row
            if error.code == KafkaError._QUEUE_FULL:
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
            reason = error.args[0]
            if reason.fatal() or reason.code() == KafkaError._FATAL:
                raise Fenced(reason.str()) from error
            self._abort()
            raise RefusedBatch(reason.code(), reason.str(), at) from error
        except BufferError as error:
            self._abort()
            raise RefusedBatch(KafkaError._QUEUE_FULL, "the producer's queue is full") from error

    def _abort(self) -> None:
        self._call(self._producer.abort_transaction)

    def _aborted(self) -> bool:
        """Abort the transaction of a rejected batch, and return whether the abort succeeded.

        The abort fails if the broker does not know the transaction.
        """
        try:
            self._abort()
        except Fenced:
            return False
        return True

    def _call(self, call: Callable[[float], Any]) -> None:
        """Call a transactional producer method, retrying after timeouts and retriable errors."""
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
                    raise RefusedBatch(reason.code(), reason.str(), spent=not self._aborted()) from error
                if not reason.retriable() and reason.code() != KafkaError._TIMED_OUT:
                    raise Fenced(reason.str()) from error
                time.sleep(0.01)
            else:
                self._calling_since = None
                return
        raise Abandoned("the worker has stopped waiting")


class PlainProducer:
    """The at-least-once Kafka producer that is used with `--transactions off`."""

    def __init__(self, config: dict[str, Any]) -> None:
        self._producer = new_client(Producer, config)
        self.abandoned = Event()
        self._failed: list[tuple[int, KafkaError]] = []

    def stuck(self, now: float) -> bool:
        """Return False: calls cannot hang, because `flush` always honors its timeout."""
        return False

    def take_over(self) -> int | None:
        """Return None, meaning that the number of the stripe's last published batch is unknown.

        A worker that takes over a stripe therefore sends the last batch again.
        """
        return None

    def send(self, records: Sequence[Record], n: int) -> None:
        """Publish a batch and wait until every record is acknowledged.

        Raises RefusedBatch if a record was not acknowledged. Earlier records of the batch may already be in
        Kafka, and the retry duplicates them. The caller must then replace this producer, so that no later
        record can overtake the refused one.
        """
        self._failed.clear()
        for at, made in enumerate(records):
            self._produce(at, made)
        try:
            self._flush()
        except (SystemError, KafkaException) as error:  # a fatal error, see the module's docstring
            self._raise_failed()
            raise Fenced(str(error)) from error
        self._raise_failed()

    def _produce(self, at: int, made: Record) -> None:
        def delivered(error: KafkaError | None, _: object) -> None:
            if error is not None:
                self._failed.append((at, error))

        try:
            self._producer.produce(
                made.topic,
                made.value,
                made.key,
                timestamp=made.timestamp_ms,
                headers=list(made.headers),
                on_delivery=delivered,
            )
        except KafkaException as error:
            reason = error.args[0]
            if reason.code() == KafkaError.MSG_SIZE_TOO_LARGE:
                self._flush()
                raise RefusedBatch(reason.code(), reason.str(), at) from error
            raise Fenced(reason.str()) from error
        except BufferError as error:
            raise RefusedBatch(KafkaError._QUEUE_FULL, "the producer's queue is full") from error

    def _flush(self) -> None:
        while self._producer.flush(CALL_SECONDS):
            if self.abandoned.is_set():
                raise Abandoned("the worker has stopped waiting")

    def _raise_failed(self) -> None:
        causes = [found for found in self._failed if found[1].code() != KafkaError._PURGE_QUEUE]
        if self._failed:
            error = (causes or self._failed)[0][1]
            raise RefusedBatch(error.code(), error.str())
