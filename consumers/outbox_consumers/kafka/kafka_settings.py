"""Default, fixed and forbidden values of a consumer's Kafka properties."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any, Final

from outbox_connectors.shared.kafka import kafka_refusals
from outbox_consumers.errors import RefusedSetting, UsageError

log = logging.getLogger("outbox_consumers")

MAX_POLL_INTERVAL_MS: Final = 300_000  # librdkafka's default

# How often a consumer with a topic pattern lists the topics.
PATTERN_REFRESH_MS: Final = 2000

# property -> (its fixed value, what another value would do). Source: librdkafka's CONFIGURATION.md.
_FIXED: Final = {
    "enable.auto.commit": (
        "true",
        "offsets would never be committed. The consumer marks an offset as done once its event is handled, "
        "and relies on the Kafka client's auto-commit to send the marked offsets to the broker",
    ),
    "enable.auto.offset.store": (
        "false",
        "the client would store offsets before their effects are committed, and a crash would lose events",
    ),
    "isolation.level": (
        "read_committed",
        "records of aborted transactions would be handled as if they had happened",
    ),
}
# With group.protocol=consumer the broker sets these; the client rejects them.
_CLASSIC_ONLY: Final = (
    "session.timeout.ms",
    "heartbeat.interval.ms",
    "partition.assignment.strategy",
    "group.protocol.type",
)
# Prefixes of the connection, TLS and authentication properties.
_CONNECTION_PREFIXES: Final = (
    "bootstrap.servers",
    "client.",
    "security.",
    "sasl.",
    "ssl.",
    "socket.",
    "broker.address",
    "oauth_cb",
    "https.",  # the authority of the OIDC server
    "enable.ssl.",
    "enable.sasl.",
    "plugin.library.paths",
    "connections.",
    "reconnect.",
)
_CALLBACKS: Final = ("error_cb", "stats_cb", "throttle_cb", "log_cb", "on_commit")


def defaults(batch_size: int) -> dict[str, Any]:
    """Return the default Kafka properties of a consumer.

    The defaults keep the prefetch queue small, so the queue is often full. librdkafka normally stops
    fetching for a whole second when the queue is full. The defaults shorten that pause to 10 ms
    (fetch.queue.backoff.ms). In a measurement, this raised throughput from 18,000 to 86,000 events/s.
    """
    return {
        "auto.commit.interval.ms": 1000,
        "queued.min.messages": 10 * batch_size,
        "queued.max.messages.kbytes": 16_384,
        "fetch.queue.backoff.ms": 10,
        "fetch.wait.max.ms": 100,
        "partition.assignment.strategy": "cooperative-sticky",
        "heartbeat.interval.ms": 500,  # a member hears of a rebalance only in the answer to a heartbeat
        # If the broker fails right after a subscription, librdkafka 2.16 joins the group only at the next
        # refresh, by default five minutes later. The maximum age would shrink with this interval, so it
        # is set to its usual value.
        "topic.metadata.refresh.interval.ms": 30_000,
        "metadata.max.age.ms": 900_000,
    }


def checked(
    kafka: Mapping[str, Any], *, name: str, batch_size: int, patterns: bool = False
) -> dict[str, Any]:
    """Validate the caller's Kafka properties and return them merged with the default and fixed values.

    `name` is the consumer's name and the default group.id. `patterns` is true if the consumer subscribes to a
    topic pattern.

    Raises RefusedSetting for a value that would lose, skip or repeat events. Raises UsageError for a value
    that cannot work.
    """
    given = dict(kafka)
    if not given.get("bootstrap.servers"):
        raise UsageError(
            "bootstrap.servers is missing from the Kafka properties",
            where=f"Consumer({name!r})",
            remedy='pass kafka={"bootstrap.servers": "host:9092", ...}',
        )
    _refuse_unsafe(given, name)
    if (refusal := kafka_refusals.find_problem(given, "=")) is not None:
        raise UsageError(
            f"Kafka property {refusal.where} {refusal.problem}",
            where=f"Consumer({name!r})",
            remedy=refusal.remedy,
        )

    base = defaults(batch_size) | {"group.id": name}
    if patterns:
        base["topic.metadata.refresh.interval.ms"] = PATTERN_REFRESH_MS
    if patterns or "topic.metadata.refresh.interval.ms" in given:
        del base["metadata.max.age.ms"]  # librdkafka then takes three refresh intervals
    if given.get("group.protocol") == "consumer":
        base = {key: value for key, value in base.items() if key not in _CLASSIC_ONLY}

    fixed = {key: value for key, (value, _) in _FIXED.items()}
    wrapped = {key: logging_errors(key, given[key]) for key in _CALLBACKS if given.get(key)}
    no_reset = {"auto.offset.reset": "error"}  # the module `progress` decides where to read instead
    return base | given | fixed | no_reset | wrapped


def connection_settings(kafka: Mapping[str, Any]) -> dict[str, Any]:
    """Return only the connection and authentication properties, for use by a producer or admin client."""
    return {key: value for key, value in kafka.items() if key.startswith(_CONNECTION_PREFIXES)}


def _refuse_unsafe(given: Mapping[str, Any], name: str) -> None:
    for key, (value, reason) in _FIXED.items():
        if key in given and str(given[key]).lower() != value:
            raise _refusal(
                name, key, given[key], reason, f"remove this property; the consumer sets it to {value}"
            )

    if given.get("auto.offset.reset") in ("latest", "largest", "end"):
        reason = "a new group would skip the records written before its first assignment"
        remedy = 'if you want to skip them, remove this property and pass Consumer(..., start="latest")'
        raise _refusal(name, "auto.offset.reset", "latest", reason, remedy)

    if str(given.get("auto.commit.interval.ms", 1)) == "0":
        raise _refusal(name, "auto.commit.interval.ms", 0, "0 disables offset commits", "use 1000")
    if "default.topic.config" in given:
        raise _refusal(
            name, "default.topic.config", "{...}", "properties inside it are not checked", "set them directly"
        )

    if given.get("group.protocol") == "consumer":
        for key in _CLASSIC_ONLY:
            if key in given:
                reason = "with group.protocol=consumer the broker sets it, not the client"
                raise _refusal(name, key, given[key], reason, "leave it out")


def _refusal(name: str, key: str, value: object, reason: str, remedy: str) -> RefusedSetting:
    return RefusedSetting(f"{key}={value}: {reason}", where=f"Consumer({name!r})", remedy=remedy)


def logging_errors(name: str, callback: Callable[..., object]) -> Callable[..., None]:
    """Wrap a callback so that its exceptions are logged instead of propagating into the Kafka client.

    When a callback raises, the client discards the records that it was about to return. The consumer never
    sees them, and the next offset that it stores skips past them. A test lost 2,150 events that way.
    """

    def call(*arguments: object) -> None:
        try:
            callback(*arguments)
        except Exception:
            log.exception("%s raised; the consumer continues", name)

    return call


def poll_budget(settings: Mapping[str, Any]) -> float:
    """Return a third of max.poll.interval.ms, in seconds.

    This is not a time limit for handlers. It only limits how long the consumer waits for running handlers
    when it stops, or when partitions are revoked.
    """
    milliseconds = float(settings.get("max.poll.interval.ms", MAX_POLL_INTERVAL_MS))
    return milliseconds / (3 * 1000)
