"""Retries: the delays, and which errors are transient."""

from __future__ import annotations

from itertools import pairwise

import psycopg
import pytest
from psycopg import errors
from psycopg.pq import DiagnosticField

from outbox_consumers import Reject, RetryStrategy, Skip
from outbox_consumers.errors import HandlerInterrupted, ReadOnlyDatabase, UsageError
from outbox_consumers.handlers.retry import is_transient


def test_retry_delay_grows_up_to_its_limit() -> None:
    retry = RetryStrategy(exponential_wait=2, max_wait=60, jitter=0)
    assert [retry.delay(n, 0.5) for n in (1, 2, 3, 5, 6, 7, 5000)] == [2, 4, 8, 32, 60, 60, 60]
    linear = RetryStrategy(wait=1, linear_wait=0.5, exponential_wait=0, jitter=0)
    assert [linear.delay(n, 0.9) for n in (1, 2, 3)] == [1.5, 2, 2.5]


def test_jitter_can_shorten_or_lengthen_the_retry_delay() -> None:
    retry = RetryStrategy(wait=10, exponential_wait=0, jitter=0.25)
    assert retry.delay(1, 0.0) == 7.5
    assert retry.delay(1, 0.5) == 10
    assert retry.delay(1, 0.9999) == pytest.approx(12.5, abs=0.01)


def test_retries_are_exhausted_after_max_attempts() -> None:
    assert not RetryStrategy().exhausted(10**6)
    assert [RetryStrategy(max_attempts=3).exhausted(n) for n in (1, 2, 3, 4)] == [False, False, True, True]


@pytest.mark.parametrize(
    "settings", [{"wait": -1}, {"jitter": 1}, {"jitter": -0.1}, {"max_attempts": 0}, {"max_wait": -1}]
)
def test_a_retry_strategy_with_invalid_settings_raises_a_usage_error(settings: dict[str, float]) -> None:
    with pytest.raises(UsageError):
        RetryStrategy(**settings)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "error",
    [
        errors.DeadlockDetected(),
        errors.SerializationFailure(),
        errors.LockNotAvailable(),
        errors.QueryCanceled(),
        errors.AdminShutdown(),
        errors.IdleSessionTimeout(),
        errors.IdleInTransactionSessionTimeout(),  # InternalError, not OperationalError
        errors.InternalError(info={DiagnosticField.SQLSTATE: b"25P04"}),  # has no class in psycopg 3.2.2
        errors.TooManyConnections(),
        errors.DiskFull(),
        errors.ReadOnlySqlTransaction(),
        psycopg.OperationalError("server closed the connection unexpectedly"),
        ReadOnlyDatabase("the database is a standby"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_deadlocks_timeouts_and_connection_errors_are_transient(error: Exception) -> None:
    assert is_transient(error)


@pytest.mark.parametrize(
    "error",
    [
        errors.UniqueViolation(),
        errors.UndefinedTable(),
        errors.InFailedSqlTransaction(),
        errors.PipelineAborted("aborted"),
        psycopg.ProgrammingError("the query has 1 placeholder"),
        psycopg.InterfaceError("the cursor is closed"),
        ValueError(),
    ],
    ids=lambda error: type(error).__name__,
)
def test_constraint_violations_and_programming_errors_are_not_transient(error: Exception) -> None:
    assert not is_transient(error)


def raised_from(error: Exception, *causes: Exception) -> Exception:
    for outer, inner in pairwise((error, *causes)):
        outer.__cause__ = inner
    return error


def test_an_error_counts_as_transient_if_a_deeply_nested_cause_is_transient() -> None:
    assert is_transient(raised_from(RuntimeError(), LookupError(), errors.LockNotAvailable()))


@pytest.mark.parametrize(
    "outer", [Reject("no"), Skip(), HandlerInterrupted("too slow"), errors.UniqueViolation()]
)
def test_a_permanent_error_stays_permanent_even_if_its_cause_is_transient(outer: Exception) -> None:
    assert not is_transient(raised_from(outer, errors.QueryCanceled()))
    assert not is_transient(raised_from(RuntimeError(), outer))


def test_errors_with_a_circular_cause_chain_are_not_transient() -> None:
    first, second = RuntimeError(), LookupError()
    assert not is_transient(raised_from(first, second, first))
