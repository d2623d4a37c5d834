"""Compute retry delays, and decide which errors are transient."""

from __future__ import annotations

from dataclasses import dataclass

import psycopg
from psycopg.errors import PipelineAborted

from outbox_connectors.errors import OutboxError
from outbox_connectors.shared.postgres.drivers import sqlstate_of
from outbox_connectors.shared.service import backoff
from outbox_consumers.errors import NoConnection, NotDelivered, ReadOnlyDatabase, Reject, Skip, UsageError

# SQLSTATEs of errors that do not depend on the event. psycopg's classes do not separate them: 25P03 and 25P04
# are InternalErrors, the others OperationalErrors (PostgreSQL docs, appendix A; psycopg 3.3).
TRANSIENT_SQLSTATES = frozenset(
    {
        "25006",  # read_only_sql_transaction: the primary became a standby meanwhile
        "25P03",  # idle_in_transaction_session_timeout
        "25P04",  # transaction_timeout
        "40001",  # serialization_failure
        "40003",  # statement_completion_unknown
        "40P01",  # deadlock_detected
        "55P03",  # lock_not_available
        "57014",  # query_canceled
        "57P01",  # admin_shutdown
        "57P02",  # crash_shutdown
        "57P03",  # cannot_connect_now
        "57P05",  # idle_session_timeout
    }
)
TRANSIENT_CLASSES = frozenset({"08", "53", "58"})  # connection, insufficient resources, system error
# Modules with exceptions that wrap a driver's. For asyncpg, SQLAlchemy 2.0 adds a second layer of wrappers.
_WRAPPING_MODULES = ("django.db.utils", "sqlalchemy.dialects.postgresql.asyncpg")


@dataclass(frozen=True, slots=True)
class RetryStrategy:
    """The retry delays, in seconds, and the maximum number of attempts for a failed event.

    After its n-th failure, an event waits `wait + linear_wait * n + exponential_wait ** n` seconds: by
    default 2, 4, 8, ... up to 60. A transient database error does not count as an attempt, and is retried on
    a separate schedule.

    :param max_attempts: None means no limit, except 5 attempts with on_failure="dead_letter" or "stop", and
        10 for a job. Ignored with on_failure="block".
    :param wait: The constant delay.
    :param linear_wait: Added for each failure.
    :param exponential_wait: The base of the last term; 0 drops that term.
    :param max_wait: The longest delay, before jitter.
    :param jitter: Randomises the delay: 0.25 means between 75 % and 125 % of it.
    """

    max_attempts: int | None = None
    wait: float = 0.0
    linear_wait: float = 0.0
    exponential_wait: float = 2.0
    max_wait: float = 60.0
    jitter: float = 0.25

    def __post_init__(self) -> None:
        numbers = (self.wait, self.linear_wait, self.exponential_wait, self.max_wait)
        if min(numbers) < 0 or not 0 <= self.jitter < 1:
            raise UsageError("RetryStrategy: waits must be 0 or more; jitter must be at least 0 and below 1")
        if self.max_attempts is not None and self.max_attempts < 1:
            raise UsageError(f"RetryStrategy(max_attempts={self.max_attempts}): must be at least 1")

    def delay(self, attempts: int, chance: float) -> float:
        """Return the seconds to wait after `attempts` failures. `chance` is a random number in [0, 1)."""
        seconds = self.wait + self.linear_wait * attempts
        if self.exponential_wait:
            base = self.exponential_wait
            seconds += backoff.delay(attempts, base, self.max_wait, factor=base)
        return backoff.spread(min(seconds, self.max_wait), self.jitter, chance)

    def exhausted(self, attempts: int) -> bool:
        return self.max_attempts is not None and attempts >= self.max_attempts


# For transient errors: the first retry comes soon, later ones after longer delays.
TRANSIENT = RetryStrategy(linear_wait=0.2, exponential_wait=0, max_wait=5.0, jitter=0.5)


def is_transient(error: BaseException, *, connected: bool = False) -> bool:
    """Return whether the error is transient: deadlock, timeout, lost connection, server restart.

    Pass `connected=True` if our own connection still works. A client-side error is then attributed to the
    handler, and is not transient. Examples are too many parameters or a failure of another connection.

    An application's exception is transient if it wraps a transient error (see `unwrapped`).
    """
    error = unwrapped(error)
    if isinstance(error, ReadOnlyDatabase | NotDelivered | NoConnection):
        return True
    if not is_database_error(error):
        return False
    state = sqlstate_of(error)
    if state is None and connected:
        return False
    if state is None:
        # Raised by the client: the connection is lost. PipelineAborted only follows another error.
        return isinstance(error, psycopg.OperationalError) and not isinstance(error, PipelineAborted)
    return state in TRANSIENT_SQLSTATES or state[:2] in TRANSIENT_CLASSES or _is_stale_plan(error)


def unwrapped(error: BaseException) -> BaseException:
    """Return the error that the application has wrapped with `raise ... from`, or else `error` itself.

    The search stops at a database error. It also stops at Reject, Skip and this library's errors, which keep
    their meaning whatever has caused them. An error that was only raised while another was being handled
    has no `__cause__`, and is returned unchanged.
    """
    seen = {id(error)}
    while error.__cause__ is not None and id(error.__cause__) not in seen:
        if is_database_error(error) or isinstance(error, Reject | Skip | OutboxError):
            break
        error = error.__cause__
        seen.add(id(error))
    return error


def is_database_error(error: BaseException) -> bool:
    """Return whether the error comes from a database driver, or is an ORM's wrapper for such an error."""
    packages = {base.__module__.partition(".")[0] for base in type(error).__mro__}
    if type(error).__module__ in _WRAPPING_MODULES or ("sqlalchemy" in packages and hasattr(error, "orig")):
        return True
    return not packages.isdisjoint(("psycopg", "psycopg2", "asyncpg"))


def _is_stale_plan(error: BaseException) -> bool:
    """Return whether the error is "cached plan must not change result type".

    This error occurs when a table is altered after a statement was prepared. A retry succeeds, because
    psycopg then prepares the statement again. The message text may be translated, so the error is recognised
    by the name of the PostgreSQL function that raised it.
    """
    if sqlstate_of(error) != "0A000":
        return False
    while error.__cause__ is not None and is_database_error(error.__cause__):
        error = error.__cause__
    source = getattr(getattr(error, "diag", None), "source_function", None)
    return (source or getattr(error, "server_source_function", None)) == "RevalidateCachedQuery"
