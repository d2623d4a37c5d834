"""What an error says about an event, and where the event goes then."""

from __future__ import annotations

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
from outbox_consumers.failures.classification import Disposition, Failure, FailureKind, classify, disposition
from outbox_consumers.failures.process_crashes import CrashedTooOften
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
def test_a_temporary_error_is_an_outage_without_a_connection(error: Exception) -> None:
    of_the_client = type(error) is psycopg.OperationalError  # cannot be about a connection that works
    assert classify(error, connected=True).kind is (
        FailureKind.EVENT if of_the_client else FailureKind.TRANSIENT
    )
    assert classify(error, connected=False).kind is FailureKind.OUTAGE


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
def test_other_errors_are_of_one_kind(error: Exception, kind: FailureKind | None, connected: bool) -> None:
    if kind is None:
        with pytest.raises(type(error)):
            classify(error, connected=connected)
    else:
        assert classify(error, connected=connected) == Failure(kind, error)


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


@pytest.mark.parametrize("on_failure", EXHAUSTED)
def test_where_a_failing_event_goes(on_failure: OnFailure) -> None:
    kind = FailureKind.EVENT
    assert disposition(kind, on_failure, exhausted=False) is NEVER_EXHAUSTED[on_failure]
    assert disposition(kind, on_failure, exhausted=True) is EXHAUSTED[on_failure]


@pytest.mark.parametrize("exhausted", [False, True])
@pytest.mark.parametrize("on_failure", EXHAUSTED)
def test_the_attempts_count_only_for_faults_of_the_event(on_failure: OnFailure, exhausted: bool) -> None:
    for kind in (FailureKind.OUTAGE, FailureKind.TRANSIENT):
        parked = (kind, on_failure, exhausted) == (FailureKind.TRANSIENT, "park", True)
        expected = Disposition.PARKED if parked else Disposition.RETRY
        assert disposition(kind, on_failure, exhausted=exhausted) is expected
    assert disposition(FailureKind.REJECTED, on_failure, exhausted=exhausted) is Disposition.DEAD_LETTER
