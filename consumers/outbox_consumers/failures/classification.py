"""Classify an error, and decide where its event goes. The consumer loop acts on the decision."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from psycopg.errors import IdleInTransactionSessionTimeout

from outbox_consumers.errors import InboxUnusable, NoConnection, Reject, Stopped
from outbox_consumers.handlers.retry import is_transient
from outbox_consumers.handlers.routes import OnFailure


class FailureKind(Enum):
    """The category of an error raised while handling an event."""

    OUTAGE = auto()  # there is no database connection, so no event can succeed
    TRANSIENT = auto()  # a later attempt may succeed: deadlock, time-out, failed delivery to a topic
    REJECTED = auto()  # a handler raised Reject: the event will never succeed
    EVENT = auto()  # anything else: this event fails and may succeed at another attempt


@dataclass(frozen=True, slots=True)
class Failure:
    """An error and its kind."""

    kind: FailureKind
    error: Exception


def classify(error: Exception, *, connected: bool, of_attempt: bool = False) -> Failure:
    """Classify an error that was raised while events were handled.

    Call this after rolling back. `connected` says whether the database connection is still usable. The
    error is raised again if the consumer has to stop: no usable inbox, or a handler or a limit asks for it.

    `of_attempt` says that a handler's transaction failed. If the server ended it for being idle, the handler
    was too slow, which must not pass for an outage: it would be retried forever.
    """
    if of_attempt and isinstance(error, IdleInTransactionSessionTimeout):
        return Failure(FailureKind.EVENT, error)
    if isinstance(error, InboxUnusable | Stopped):
        raise error
    if isinstance(error, NoConnection):
        return Failure(FailureKind.OUTAGE, error)
    if is_transient(error, connected=connected):
        return Failure(FailureKind.TRANSIENT if connected else FailureKind.OUTAGE, error)
    return Failure(FailureKind.REJECTED if isinstance(error, Reject) else FailureKind.EVENT, error)


class Disposition(Enum):
    """Where an event goes after a failed attempt."""

    RETRY = auto()  # stays at the head of its partition or parked queue until the delay is over
    PARKED = auto()  # moves from its partition to the queue of its aggregate
    DEAD_LETTER = auto()  # becomes a dead letter, with a copy on the dead letter topic if one is set
    STOP = auto()  # stops the consumer, which resumes at this event after a restart


def disposition(kind: FailureKind, on_failure: OnFailure, *, exhausted: bool) -> Disposition:
    """Decide whether to retry, park or dead-letter a failed event, or to stop the consumer.

    An outage or a transient error is not the event's fault, so it leads to a retry. For a transient error,
    `exhausted` means that it keeps recurring: an event that may be parked then stops blocking its partition.
    """
    if kind is FailureKind.TRANSIENT and on_failure == "park" and exhausted:
        return Disposition.PARKED
    if kind in (FailureKind.OUTAGE, FailureKind.TRANSIENT):
        return Disposition.RETRY
    if kind is FailureKind.REJECTED:
        return Disposition.DEAD_LETTER
    if on_failure == "park":
        return Disposition.PARKED
    if on_failure == "block" or not exhausted:
        return Disposition.RETRY
    return Disposition.STOP if on_failure == "stop" else Disposition.DEAD_LETTER
