"""What an error says about an event, and where the event goes then."""

from __future__ import annotations

from datetime import UTC, datetime

import psycopg
import pytest
from psycopg import errors

from outbox_consumers.errors import (
    InboxUnusable,
    NotDelivered,
    ReadOnlyDatabase,
    Reject,
    Stopped,
    SwallowedDatabaseError,
    TooManyDeadLetters,
    TransactionEndedByHandler,
    UnknownEventType,
    UnreadablePayload,
    UntypedRecords,
)
from outbox_consumers.failures.classification import (
    Decision,
    Disposition,
    Failure,
    FailureKind,
    FailurePolicy,
    classify_attempt_or_raise,
    classify_or_raise,
    decide,
)
from outbox_consumers.failures.dead_letter import FailureHistory
from outbox_consumers.failures.process_crashes import CrashedTooOften
from outbox_consumers.handlers.retry import RetryStrategy
from outbox_consumers.handlers.routes import OnFailure

TEMPORARY = [
    errors.DeadlockDetected(),
    errors.SerializationFailure(),
    errors.LockNotAvailable(),
    errors.AdminShutdown(),
    errors.IdleInTransactionSessionTimeout(),
    errors.DiskFull(),
    psycopg.OperationalError("the connection is lost"),
    ReadOnlyDatabase("a standby"),
    NotDelivered("the topic does not answer"),
]


@pytest.mark.parametrize("error", TEMPORARY, ids=lambda error: type(error).__name__)
def test_consumer_treats_a_temporary_error_as_an_outage_if_postgres_is_disconnected(error: Exception) -> None:
    of_the_client = type(error) is psycopg.OperationalError  # cannot be about a connection that works
    assert classify_or_raise(error, connected=True).kind is (
        FailureKind.EVENT if of_the_client else FailureKind.TRANSIENT
    )
    assert classify_or_raise(error, connected=False).kind is FailureKind.OUTAGE


@pytest.mark.parametrize("connected", [True, False])
@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (InboxUnusable("no table"), None),
        (Stopped("on_failure"), None),
        (TooManyDeadLetters("100 in a row"), None),
        (UnknownEventType("no handler"), None),
        (UntypedRecords("no type"), None),
        (CrashedTooOften("3 times"), FailureKind.EVENT),
        (Reject("never"), FailureKind.REJECTED),
        (UnreadablePayload("no JSON"), FailureKind.REJECTED),
        (ValueError("a bug in the handler"), FailureKind.EVENT),
        (errors.UniqueViolation(), FailureKind.EVENT),
        (errors.UndefinedTable(), FailureKind.EVENT),
        (errors.PipelineAborted(), FailureKind.EVENT),
        (SwallowedDatabaseError("caught"), FailureKind.EVENT),
        (TransactionEndedByHandler("commit"), FailureKind.EVENT),
    ],
    ids=lambda value: value.name if isinstance(value, FailureKind) else type(value).__name__,
)
def test_consumer_classifies_non_temporary_errors_the_same_whether_connected_or_not(
    error: Exception, kind: FailureKind | None, connected: bool
) -> None:
    if kind is None:
        with pytest.raises(type(error)):
            classify_or_raise(error, connected=connected)
    else:
        assert classify_or_raise(error, connected=connected) == Failure(kind, error)


NEVER_EXHAUSTED: dict[OnFailure, Disposition] = {
    "block": Disposition.RETRY,
    "park": Disposition.PARKED,
    "dead_letter": Disposition.RETRY,
    "stop": Disposition.RETRY,
}
EXHAUSTED: dict[OnFailure, Disposition] = {
    "block": Disposition.RETRY,
    "park": Disposition.PARKED,
    "dead_letter": Disposition.DEAD_LETTER,
    "stop": Disposition.STOP,
}


NOW = datetime(2026, 1, 1, tzinfo=UTC)
THRICE = RetryStrategy(max_attempts=3)


def decided(
    kind: FailureKind, policy: FailurePolicy, attempts: int = 0, transient_failures: int = 0
) -> Decision:
    return decide(kind, FailureHistory(attempts, transient_failures), policy, NOW, 0.5)


def test_an_idle_in_transaction_timeout_is_treated_as_a_handler_failure() -> None:
    assert classify_attempt_or_raise(errors.IdleInTransactionSessionTimeout()).kind is FailureKind.EVENT


@pytest.mark.parametrize("on_failure", EXHAUSTED)
def test_the_failure_policy_decides_what_happens_to_a_failing_event(on_failure: OnFailure) -> None:
    policy = FailurePolicy.of_event(on_failure, THRICE)
    second = Decision(NEVER_EXHAUSTED[on_failure], FailureHistory(2, 0, NOW), 4.0)
    assert decided(FailureKind.EVENT, policy, attempts=1) == second
    assert decided(FailureKind.EVENT, policy, attempts=2).disposition is EXHAUSTED[on_failure]


@pytest.mark.parametrize(
    ("on_failure", "from_kafka", "parked", "parked_with_a_limit"),
    [("block", None, None, None), ("park", None, None, 3), ("dead_letter", 5, 5, 3), ("stop", 5, None, 3)],
)
def test_the_maximum_number_of_attempts_depends_on_the_failure_policy(
    on_failure: OnFailure, from_kafka: int | None, parked: int | None, parked_with_a_limit: int | None
) -> None:
    assert FailurePolicy.of_event(on_failure, RetryStrategy()).max_attempts == from_kafka
    assert FailurePolicy.of_parked_event(on_failure, RetryStrategy()).max_attempts == parked
    assert FailurePolicy.of_parked_event(on_failure, THRICE).max_attempts == parked_with_a_limit


@pytest.mark.parametrize("transient_failures", [0, 2])
@pytest.mark.parametrize("on_failure", EXHAUSTED)
def test_outages_and_transient_errors_do_not_use_up_the_retry_attempts_of_an_event(
    on_failure: OnFailure, transient_failures: int
) -> None:
    policy = FailurePolicy.of_event(on_failure, THRICE)
    for kind in (FailureKind.OUTAGE, FailureKind.TRANSIENT):
        parked = (kind, on_failure, transient_failures) == (FailureKind.TRANSIENT, "park", 2)
        decision = decided(kind, policy, attempts=2, transient_failures=transient_failures)
        assert decision.disposition is (Disposition.PARKED if parked else Disposition.RETRY)
        assert decision.history.attempts == 2
    assert decided(FailureKind.REJECTED, policy).disposition is Disposition.DEAD_LETTER
