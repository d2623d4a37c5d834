"""Data classes for the sampled state of the RabbitMQ exchange and its queues."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class BoundQueue:
    """A queue that is bound to the exchange.

    The counts lag by a few seconds, and are None until RabbitMQ first reports them.
    """

    name: str
    messages: int | None  # ready or unacknowledged
    consumers: int | None


@dataclass(frozen=True, slots=True)
class RabbitMQSample:
    """The state of the broker to which the relay publishes."""

    blocked: bool = False  # by a memory or disk alarm
    unwritable: str = ""  # why messages are refused: the exchange, a queue or a permission is missing
    remedy: str = ""  # how to fix `unwritable`
    declarable: bool = False  # the exchange is missing, and `outboxctl apply` may declare it
    queues: tuple[BoundQueue, ...] | None = None  # None: the management API was not read
    unbound: tuple[str, ...] = ()  # queues of `relay.queues` that exist without a binding to the exchange
    queues_note: str = ""  # why it could not be read
