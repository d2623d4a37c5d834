"""Classify errors as event-specific, transient, caused by a database outage, or fatal to the consumer."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from psycopg.errors import IdleInTransactionSessionTimeout

from outbox_consumers.errors import InboxUnusable, NoConnection, Reject, Stopped
from outbox_consumers.handlers.retry import is_transient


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
