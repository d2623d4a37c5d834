"""The settings of a relay, and the properties of its Kafka clients."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final

from outbox_connectors.definition import Definition
from outbox_connectors.record import DEFAULT_TOPIC_LIMIT_BYTES
from outbox_pipeline.relay.names import RelayNames
from outbox_pipeline.relay.poison import OnPoison
from outbox_pipeline.servers.kafka import DEFAULT_SETTINGS, client_settings

# Large batches are faster, because each transaction costs a marker in every partition that it writes to.
# Measured: batches of 2000 events were 1.4 times as fast as batches of 1000; batches of 4000 were no faster.
DEFAULT_BATCH: Final = 2000
MAX_BATCH: Final = 10_000
MAX_BATCH_BYTES: Final = 8_000_000
TRANSACTION_TIMEOUT_MS: Final = 10_000
# The longest pause between two attempts to reach a broker; the client's default of 10 s would extend outages.
RECONNECT_MS: Final = 1000
# If a worker is frozen for this long, PostgreSQL terminates its session, which releases its locks.
IDLE_SESSION_MS: Final = 10_000


class Mode(StrEnum):
    """Whether published rows are deleted or moved to the history table."""

    DELETE = "delete"
    ARCHIVE = "archive"


@dataclass(frozen=True, slots=True, kw_only=True)
class RelaySettings:
    """The runtime options of the relay."""

    workers: int = 1
    batch: int = DEFAULT_BATCH
    mode: Mode = Mode.DELETE
    transactions: bool = True
    on_poison: OnPoison = OnPoison.BLOCK_AGGREGATE
    until_empty: bool = False


def producer_config(
    definition: Definition, names: RelayNames, stripe: int, *, transactions: bool
) -> dict[str, Any]:
    """Return librdkafka's properties for the producer of a stripe.

    The definition's `kafka.client` can override the defaults, except those that affect ordering or
    partitioning.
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
        config["transactional.id"] = names.transactional_id(stripe)
    else:
        # Without a time-out no record can fail while later ones are delivered, which would break the order.
        config["message.timeout.ms"] = 0
        config["enable.gapless.guarantee"] = True
    return config


def _batch_size(definition: Definition) -> int:
    """Return a producer `batch.size` below the smallest `max.message.bytes` of the pipeline's topics.

    Kafka applies that limit to a whole record batch.
    """
    kafka = definition.kafka
    specs = (kafka.defaults, *kafka.aggregates.values())
    limits = [int(spec.config.get("max.message.bytes", DEFAULT_TOPIC_LIMIT_BYTES)) for spec in specs]
    return max(1, min(1_000_000, *(limit * 9 // 10 for limit in limits)))


def progress_config(definition: Definition, names: RelayNames) -> dict[str, Any]:
    """Return the Kafka consumer configuration for reading the relay's progress topic."""
    return {
        **DEFAULT_SETTINGS,
        "reconnect.backoff.max.ms": RECONNECT_MS,
        "fetch.wait.max.ms": 10,
        **client_settings(definition.kafka),
        "group.id": names.group,  # librdkafka requires one
        "enable.auto.commit": False,
        "enable.partition.eof": True,
        "isolation.level": "read_committed",
    }
