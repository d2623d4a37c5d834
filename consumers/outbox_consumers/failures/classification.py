"""Classify errors, and decide what happens to the failed event or job. The caller applies the decision."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime
from enum import Enum, auto
from typing import Final

from psycopg.errors import IdleInTransactionSessionTimeout

from outbox_consumers.errors import InboxUnusable, IncompatiblePayload, NoConnection, Reject, Stopped
from outbox_consumers.failures.dead_letter import FailureHistory
from outbox_consumers.handlers.retry import TRANSIENT, RetryStrategy, is_transient, unwrapped
from outbox_consumers.handlers.routes import DEFAULT_ATTEMPTS, OnFailure
from outbox_consumers.inbox.server_run import is_other_run

TRANSIENT_FAILURES_BEFORE_PARKING: Final = 3
_SHORTEST_RECHECK_SECONDS: Final = 5.0
_RECHECKS_PER_SECOND: Final = 5


class FailureKind(Enum):
    """The category of an error raised while handling an event."""

    OUTAGE = auto()  # the database is unreachable or was replaced, so no event can succeed
    TRANSIENT = auto()  # a later attempt may succeed: deadlock, database time-out, failed delivery to a topic
    REJECTED = auto()  # a handler raised Reject: the event will never succeed
    INCOMPATIBLE = auto()  # this code cannot read the payload, but another release may
    EVENT = auto()  # anything else, also the handler's time limit: it uses up one of the event's attempts


@dataclass(frozen=True, slots=True)
class Failure:
    """An error and its kind."""

    kind: FailureKind
    error: Exception


def classify_or_raise(error: Exception, *, connected: bool) -> Failure:
    """Classify an error. InboxUnusable and Stopped are fatal, and are re-raised.

    `connected` is true if the database connection that was in use is still usable.
    """
    if isinstance(error, InboxUnusable | Stopped):
        raise error
    if isinstance(unwrapped(error), NoConnection) or is_other_run(unwrapped(error)):
        return Failure(FailureKind.OUTAGE, error)
    if is_transient(error, connected=connected):
        return Failure(FailureKind.TRANSIENT if connected else FailureKind.OUTAGE, error)
    return Failure(kind_of_handler_error(error), error)


def kind_of_handler_error(error: Exception) -> FailureKind:
    """Classify an error that is neither transient nor caused by an outage."""
    if isinstance(error, IncompatiblePayload):
        return FailureKind.INCOMPATIBLE
    return FailureKind.REJECTED if isinstance(error, Reject) else FailureKind.EVENT


def classify_attempt_or_raise(error: Exception) -> Failure:
    """Classify the error of an attempt. A lost connection must be passed as NoConnection.

    An idle-in-transaction timeout means that the handler was too slow. It must not be classified as an
    outage, because the event would then be retried forever.
    """
    if isinstance(unwrapped(error), IdleInTransactionSessionTimeout):
        return Failure(FailureKind.EVENT, error)
    return classify_or_raise(error, connected=True)


class Disposition(Enum):
    """The action to take for an event after a failed attempt."""

    RETRY = auto()  # stays at the head of its partition or queue until the delay is over
    PARKED = auto()  # moves from its partition to the queue of its aggregate
    DEAD_LETTER = auto()  # becomes a dead letter or a dead job
    STOP = auto()  # stops the consumer, which resumes at this event after a restart


@dataclass(frozen=True, slots=True)
class FailurePolicy:
    """What to do with an event that fails. If `max_attempts` is None, it is retried forever."""

    on_failure: OnFailure
    max_attempts: int | None
    retry: RetryStrategy
    if_incompatible: Disposition = Disposition.PARKED  # a parked event or a job stays where it is

    @classmethod
    def of_event(cls, on_failure: OnFailure, retry: RetryStrategy) -> FailurePolicy:
        """Return the policy for an event from Kafka whose handler has this `on_failure`."""
        if on_failure in ("dead_letter", "stop"):
            final = Disposition.STOP if on_failure == "stop" else Disposition.DEAD_LETTER
            return cls(on_failure, retry.max_attempts or DEFAULT_ATTEMPTS, retry, final)
        return cls(on_failure, retry.max_attempts if on_failure == "park" else None, retry)

    @classmethod
    def of_parked_event(cls, on_failure: OnFailure, retry: RetryStrategy) -> FailurePolicy:
        """Return the failure policy for a parked event: retry it, or make it a dead letter.

        Once the event is a dead letter, later events with the same key proceed. With on_failure="stop", the
        event therefore becomes a dead letter only if the retry strategy sets `max_attempts`.
        """
        if on_failure == "stop":
            return cls("dead_letter", retry.max_attempts, retry)
        return replace(cls.of_event(on_failure, retry), on_failure="dead_letter")


@dataclass(frozen=True, slots=True)
class Decision:
    """The outcome of a failure: the disposition, the updated history, and the retry delay in seconds."""

    disposition: Disposition
    history: FailureHistory
    delay: float


def decide(
    kind: FailureKind, history: FailureHistory, policy: FailurePolicy, now: datetime, chance: float
) -> Decision:
    """Decide what to do after a failed attempt. `chance` is a random number in [0, 1).

    Outages and transient errors do not count towards the event's attempts. With on_failure="park", repeated
    transient errors cause the event to be parked, so that it stops blocking its partition. An event that
    waits for compatible code uses up no attempts either.
    """
    if kind is FailureKind.OUTAGE:
        return Decision(Disposition.RETRY, history, TRANSIENT.delay(1, chance))

    since = history.since or now
    if kind is FailureKind.TRANSIENT:
        history = FailureHistory(history.attempts, history.transient_failures + 1, since)
        parked = (
            policy.on_failure == "park" and history.transient_failures >= TRANSIENT_FAILURES_BEFORE_PARKING
        )
        delay = TRANSIENT.delay(history.transient_failures, chance)
        return Decision(Disposition.PARKED if parked else Disposition.RETRY, history, delay)

    if kind is FailureKind.INCOMPATIBLE and policy.if_incompatible is Disposition.PARKED:
        return Decision(Disposition.PARKED, replace(history, since=since), _SHORTEST_RECHECK_SECONDS)

    history = FailureHistory(history.attempts + 1, history.transient_failures, since)
    if kind is FailureKind.INCOMPATIBLE:
        disposition = policy.if_incompatible
    elif kind is FailureKind.REJECTED:
        disposition = Disposition.DEAD_LETTER
    elif policy.on_failure == "park":  # `max_attempts` applies only once it is parked, see `of_parked_event`
        disposition = Disposition.PARKED
    elif policy.max_attempts is None or history.attempts < policy.max_attempts:
        disposition = Disposition.RETRY
    else:
        disposition = Disposition.STOP if policy.on_failure == "stop" else Disposition.DEAD_LETTER

    return Decision(disposition, history, policy.retry.delay(history.attempts, chance))


def recheck_seconds(waiting: int) -> float:
    """Return how soon to try an incompatible event again, if `waiting` such events wait.

    A starting process makes all of them due. In a rolling deployment an old process may take them first, so
    they are tried again regularly, at a total rate that does not slow the other events down.
    """
    return max(_SHORTEST_RECHECK_SECONDS, waiting / _RECHECKS_PER_SECOND)
