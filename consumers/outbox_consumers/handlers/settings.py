"""Advanced consumer settings: policies, timeouts and the dead letter limit."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal, TypeAlias, get_args

from outbox_consumers.errors import UsageError

Unknown: TypeAlias = Literal["defer", "skip", "dead_letter", "fail"]
Untyped: TypeAlias = Literal["stop", "skip", "dead_letter"]
Stale: TypeAlias = Literal["dead_letter", "process", "skip"]
Expired: TypeAlias = Literal["stop", "continue"]


@dataclass(frozen=True, slots=True)
class DeadLetterLimit:
    """Dead letter thresholds at which the consumer assumes a systemic failure and stops.

    An event that is parked because its handler cannot read its payload counts as a dead letter here.

    :param in_a_row: The maximum number of consecutive dead letters.
    :param ratio: The maximum fraction of dead letters among the last thousand events, so with 0.5 the
        consumer stops after 501, also just after a start.
    """

    in_a_row: int = 100
    ratio: float = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class Policies:
    """What happens to events that cannot be handled normally.

        Consumer(..., policies=Policies(unknown="dead_letter"))

    :param unknown: For a type that has no handler and is not ignored. With "defer", the first handler that is
        deployed for the type receives these events, and with "skip" it does not. Both log one warning for
        each type. The other policies are "dead_letter" and "fail", which stops a consumer at that event.
    :param untyped: For a record without a type: "stop", "skip" or "dead_letter". With "stop", the consumer
        stops if no record so far has had a type, because the name of the type header is probably wrong. The
        `unknown` policy applies instead if it is "dead_letter" or "fail". Otherwise, such a record is skipped
        once a record with a type has been read.
    :param stale: For an event so old that the inbox no longer remembers its id: "dead_letter", "process" or
        "skip".
    :param expired: For records that Kafka has deleted before the group read them: "stop" or "continue".
    :param dead_letter_limit: The number of dead letters at which the consumer stops.
    :raises UsageError: For any other value.
    """

    unknown: Unknown = "defer"
    untyped: Untyped = "stop"
    stale: Stale = "dead_letter"
    expired: Expired = "stop"
    dead_letter_limit: DeadLetterLimit = field(default_factory=DeadLetterLimit)

    def __post_init__(self) -> None:
        require_choice("unknown", self.unknown, Unknown)
        require_choice("untyped", self.untyped, Untyped)
        require_choice("stale", self.stale, Stale)
        require_choice("expired", self.expired, Expired)


@dataclass(frozen=True, slots=True, kw_only=True)
class Timeouts:
    """Timeouts for a consumer or for job workers, in seconds.

        Consumer(..., timeouts=Timeouts(idle=300))

    :param handler: How long a handler and its middleware may run in one attempt. The wait for a connection
        and the commit are not counted. An attempt that takes longer fails, and its writes are rolled back. An
        asynchronous handler is cancelled. A thread cannot be cancelled, so the process is reported as not
        alive until the handler returns. None disables the limit.
    :param lock: Limits the wait for another transaction's claim or row. The wait does not count as a failed
        attempt, even if the `handler` timeout expires first.
    :param idle: How long a transaction may stay open without a statement, as in a frozen process. It does not
        apply to job handlers.
    :param commit: Applies only with group.protocol=consumer. If Kafka accepts no offset commit for that long,
        the consumer pauses fetching. Set it to the group's session timeout on the broker (45 by default).
    """

    handler: float | None = 600.0
    lock: float = 10.0
    idle: float = 60.0
    commit: float = 45.0

    def __post_init__(self) -> None:
        if self.handler is not None and not (isinstance(self.handler, int | float) and self.handler > 0):
            raise UsageError(
                f"Timeouts(handler={self.handler!r}): must be a number of seconds above 0",
                remedy="use handler=None for no limit",
            )


def stall_limit(timeouts: Timeouts, longest: float = 300.0) -> float:
    """Return the stall threshold in seconds: `longest`, or the handler timeout if that is shorter."""
    return min(longest, timeouts.handler or longest)


def require_choice(name: str, value: object, literal: object) -> None:
    """Raise UsageError unless `value` is allowed by the Literal type `literal`."""
    choices = get_args(literal)
    if value not in choices:
        remedy = f"use {', '.join(choices[:-1])} or {choices[-1]}"
        raise UsageError(f"{name}={value!r} is not valid", remedy=remedy)
