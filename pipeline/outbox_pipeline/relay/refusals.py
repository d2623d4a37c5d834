"""Decide what to do after the broker has rejected a batch of outbox rows. Performs no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from outbox_connectors.errors import Failed
from outbox_connectors.record import Row
from outbox_connectors.shared.service import backoff
from outbox_pipeline.destinations.protocol import BrokenRows, Fault
from outbox_pipeline.relay.settings import OnPoison

FIRST_SECONDS: Final = 0.25
LONGEST_SECONDS: Final = 30.0


@dataclass(frozen=True, slots=True)
class TypeRetry:
    """The retry state of one aggregate type in a stripe: when to retry, and how many rows to send.

    One bad record fails its whole request, and Kafka's response does not identify the record. The batch is
    therefore halved repeatedly, preserving row order, until only the bad row is left.
    """

    at: float = 0.0  # by the monotonic clock
    fault: Fault = Fault.OTHER
    failures: int = 0
    suspects: int = 0  # a bad row is among this many of the type's next rows; 0 if there is none

    def select(self, rows: Sequence[Row]) -> Sequence[Row]:
        """Return the rows to send next. During bisection, only half of the suspect rows are sent."""
        return rows[: max(1, self.suspects // 2)] if self.suspects else rows

    def refused(self, fault: Fault, count: int, now: float) -> TypeRetry:
        """Return the next retry after `count` rows of the type have failed."""
        if fault is Fault.ROW:
            return TypeRetry(now, fault, suspects=count)
        failures = self.failures + 1
        return TypeRetry(now + backoff.delay(failures, FIRST_SECONDS, LONGEST_SECONDS), fault, failures)

    def confirmed(self, count: int, now: float) -> TypeRetry | None:
        """Return the retry state after `count` rows were published, or None if no retry is needed."""
        return TypeRetry(now, Fault.ROW, suspects=self.suspects - count) if self.suspects > count else None


def choose_dead_letters(broken: BrokenRows, on_poison: OnPoison) -> list[tuple[Row, str]]:
    """Return the undeliverable rows that should become dead letters now, each with its cause.

    Raises Failed if `on_poison` is STOP.
    """
    if on_poison is OnPoison.STOP:
        row, cause = broken.found[0]
        returned = row.id in broken.returned
        repair = "bind a queue" if returned else "correct or delete the row"
        raise Failed(
            cause if returned else f"can never be published: {cause}",
            where=f"row {row.id} of aggregate {row.aggregate_type} {row.aggregate_id}",
            remedy=f"{repair}, or run with --on-poison block_aggregate",
        )
    if on_poison is OnPoison.SKIP:
        return list(broken.found)

    # The later rows of an aggregate stay in the outbox until its dead letter is retried or discarded.
    first: dict[tuple[str, str], tuple[Row, str]] = {}
    for row, cause in broken.found:
        first.setdefault((row.aggregate_type, row.aggregate_id), (row, cause))
    return list(first.values())
