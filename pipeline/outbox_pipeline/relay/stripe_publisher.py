"""Track the state of a stripe that a worker owns, and publish its batches."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from enum import StrEnum

from confluent_kafka import KafkaError

from outbox_connectors.connector.connect_json import NoRecord
from outbox_connectors.record import MAX_TOPIC, Record, Row
from outbox_connectors.shared.service import backoff
from outbox_pipeline.relay.batch_numbers import Progress
from outbox_pipeline.relay.destinations import Destinations
from outbox_pipeline.relay.exchange_producer import ExchangeProducer
from outbox_pipeline.relay.poison import Search, size_of
from outbox_pipeline.relay.producer import PlainProducer, RefusedBatch, StripeProducer
from outbox_pipeline.servers.row_format import RowFormat

FIRST_RETRY_SECONDS = 0.05
LONGEST_RETRY_SECONDS = 10.0


class Phase(StrEnum):
    """What a relay worker is currently doing with one of its stripes."""

    TAKING = "taking"  # a thread is fencing the previous owner
    READY = "ready"  # nothing is in flight
    SENDING = "sending"  # a thread is publishing a batch
    PAUSING = "pausing"  # a refused batch waits to be sent again


@dataclass(slots=True)
class StripePublisher:
    """The producer, in-flight batch and retry state of a stripe that this worker owns."""

    stripe: int
    producer: StripeProducer | PlainProducer | ExchangeProducer
    future: Future[int | None] | None
    phase: Phase = Phase.TAKING
    progress: Progress = field(default_factory=Progress)
    rows: list[Row] = field(default_factory=list)  # the in-flight batch, numbered `progress.last`
    search: Search = field(default_factory=Search)
    may_have_rows: bool = True  # the outbox may have rows of this stripe
    to_release: bool = False  # to be released when nothing is in flight
    attempts: int = 0  # failed attempts to send the in-flight batch
    resume_at: float = 0.0  # when a pausing batch is sent again

    def pause(self, now: float) -> None:
        """Schedule the next attempt to send the batch, with exponential backoff."""
        self.attempts += 1
        delay = backoff.delay(self.attempts, FIRST_RETRY_SECONDS, LONGEST_RETRY_SECONDS)
        self.phase, self.resume_at = Phase.PAUSING, now + delay


def publish(
    producer: StripeProducer | PlainProducer,
    rows: Sequence[Row],
    n: int,
    row_format: RowFormat,
    destinations: Destinations,
) -> int | None:
    """Build the records of a batch and publish them. Runs in a separate thread.

    Raises RefusedBatch, TopicUnavailable, Fenced, Abandoned and Unreachable.
    """
    records: list[Record] = []
    try:
        for row in rows:
            records.append(row_format.record(row))
    except NoRecord as error:
        raise RefusedBatch(KafkaError.INVALID_RECORD, str(error), len(records)) from error
    limits = destinations.limits(_topics_of(records))
    for at, made in enumerate(records):
        _check_size(at, made, limits[made.topic])
    producer.send(records, n)
    return None


def _topics_of(records: Sequence[Record]) -> set[str]:
    """Return the topics of a batch. Raises RefusedBatch for the first row whose topic name is too long."""
    topics = {made.topic for made in records}
    if any(len(topic) > MAX_TOPIC for topic in topics):
        at = next(at for at, made in enumerate(records) if len(made.topic) > MAX_TOPIC)
        cause = f"the name of its topic has {len(records[at].topic):,} characters; Kafka allows {MAX_TOPIC}"
        raise RefusedBatch(KafkaError.TOPIC_EXCEPTION, cause, at)
    return topics


def _check_size(at: int, made: Record, limit: int | None) -> None:
    # The exact size is computed only for records near the limit, because it costs more than this comparison.
    if limit is None or len(made.value or b"") + 20_000 < limit:
        return
    size = size_of(made)
    if size > limit:
        cause = f"the record has {size:,} bytes, topic {made.topic} allows {limit:,} (max.message.bytes)"
        raise RefusedBatch(KafkaError.MSG_SIZE_TOO_LARGE, cause, at)
