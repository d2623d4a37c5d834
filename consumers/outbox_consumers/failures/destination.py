"""Decide where an event goes after a failed attempt. The consumer loop acts on the decision."""

from __future__ import annotations

from enum import Enum, auto

from outbox_consumers.failures.classification import FailureKind
from outbox_consumers.handlers.routes import OnFailure


class Destination(Enum):
    """Where an event goes after a failed attempt."""

    RETRY = auto()  # stays at the head of its partition or parked queue until the delay is over
    PARKED = auto()  # moves from its partition to the queue of its aggregate
    DEAD_LETTER = auto()  # becomes a dead letter, with a copy on the dead letter topic if one is set
    STOP = auto()  # stops the consumer, which resumes at this event after a restart


def destination(kind: FailureKind, on_failure: OnFailure, *, exhausted: bool) -> Destination:
    """Decide whether to retry, park or dead-letter a failed event, or to stop the consumer.

    `exhausted` means that the event has no attempts left. An outage or a transient error is not the event's
    fault, so it leads to a retry. For a transient error, `exhausted` means that it keeps recurring: an event
    that may be parked then stops blocking its partition.
    """
    if kind is FailureKind.TRANSIENT and on_failure == "park" and exhausted:
        return Destination.PARKED
    if kind in (FailureKind.OUTAGE, FailureKind.TRANSIENT):
        return Destination.RETRY
    if kind is FailureKind.REJECTED:
        return Destination.DEAD_LETTER
    if on_failure == "park":
        return Destination.PARKED
    if on_failure == "block" or not exhausted:
        return Destination.RETRY
    return Destination.STOP if on_failure == "stop" else Destination.DEAD_LETTER
