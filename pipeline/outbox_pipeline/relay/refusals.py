"""Decide what to do after the broker has rejected a batch of outbox rows. Performs no I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from outbox_connectors.errors import Failed
from outbox_connectors.record import Row
from outbox_connectors.shared.service import backoff
from outbox_pipeline.destinations.protocol import UNROUTABLE, BrokenRows, Fault, RefusedBatch
from outbox_pipeline.relay.settings import OnPoison


@dataclass(frozen=True, slots=True)
class Search:
    """A binary search for the row that causes Kafka to reject a batch.

    One bad record fails the whole request, and Kafka's response does not identify the record. The batch is
    therefore halved repeatedly, preserving row order, until only the bad row is left.
    """

    suspects: int = 0  # the bad row is among the next `suspects` rows; 0 if no search is active

    def limit(self, usual: int) -> int:
        """Return the size of the next batch: half of the suspect rows, or `usual` if no search is active."""
        return max(1, self.suspects // 2) if self.suspects else usual

    def sent(self, count: int) -> Search:
        return Search(max(0, self.suspects - count))

    def refused(self, count: int) -> Search:
        """Return the new search state after Kafka has rejected a batch of `count` rows.

        If `count` is 1, the bad row has been found and the search is over.
        """
        return Search(count if count > 1 else 0)


@dataclass(frozen=True, slots=True)
class RefusalDecision:
    """What the relay does next after the broker has rejected a batch.

    If `rows` is None, the same batch is sent again.
    """

    search: Search
    rows: Sequence[Row] | None = None
    dead_letters: tuple[tuple[Row, str], ...] = ()
    blocks: bool = False  # later rows of the dead letters' aggregates wait
    unwritable: str = ""  # the aggregate type whose topic cannot be written
    wait: bool = False  # whether to wait before the batch is sent again


def broken(rows: Sequence[Row], why: Callable[[Row], str | None]) -> BrokenRows | None:
    """Return an error that lists the rows that cannot be converted to records, or None if all are valid."""
    found = [(at, cause) for at, row in enumerate(rows) if (cause := why(row))]
    return BrokenRows(found) if found else None


def decide(rows: Sequence[Row], search: Search, error: RefusedBatch, on_poison: OnPoison) -> RefusalDecision:
    """Decide what to do with a batch that the broker refused: retry, split, or remove the bad rows.

    Raises Failed if a row can never be published and `on_poison` is STOP.
    """
    if isinstance(error, BrokenRows):
        return _with_dead_letters(rows, error.found, on_poison)
    if error.fault is Fault.OTHER:
        return RefusalDecision(search, wait=True)

    # The fault lies in one row or in its topic. Act on that row if it is known which one it is.
    at = 0 if len(rows) == 1 else error.at
    if at is not None and error.fault is Fault.ROW:
        return _with_dead_letters(rows, [(at, error.problem)], on_poison)
    if at is not None:
        return _hold_back_type(rows, rows[at].aggregate_type)

    # The broker did not name the row, so search for it by sending half of the batch.
    search = search.refused(len(rows))
    return RefusalDecision(search, rows=rows[: search.limit(len(rows))])


def _hold_back_type(rows: Sequence[Row], aggregate_type: str) -> RefusalDecision:
    others = [row for row in rows if row.aggregate_type != aggregate_type]
    return RefusalDecision(Search(), rows=others, unwritable=aggregate_type)


def _with_dead_letters(
    rows: Sequence[Row], found: Sequence[tuple[int, str]], on_poison: OnPoison
) -> RefusalDecision:
    if on_poison is OnPoison.STOP:
        row, cause = rows[found[0][0]], found[0][1]
        returned = cause.startswith(UNROUTABLE)
        repair = "bind a queue" if returned else "correct or delete the row"
        raise Failed(
            cause if returned else f"can never be published: {cause}",
            where=f"row {row.id} of aggregate {row.aggregate_type} {row.aggregate_id}",
            remedy=f"{repair}, or run with --on-poison block_aggregate",
        )

    causes = dict(found)
    blocked: set[tuple[str, str]] = set()
    kept: list[Row] = []
    dead_letters: list[tuple[Row, str]] = []
    for at, row in enumerate(rows):
        aggregate = (row.aggregate_type, row.aggregate_id)
        if aggregate in blocked:
            continue  # the row stays in the outbox until the dead letter is retried or discarded
        if at in causes:
            dead_letters.append((row, causes[at]))
            if on_poison is OnPoison.BLOCK_AGGREGATE:
                blocked.add(aggregate)
        else:
            kept.append(row)

    return RefusalDecision(
        Search(), rows=kept, dead_letters=tuple(dead_letters), blocks=on_poison is OnPoison.BLOCK_AGGREGATE
    )


FIRST_SECONDS: Final = 2.0
LONGEST_SECONDS: Final = 60.0


@dataclass(slots=True)
class UnwritableTopics:
    """Tracks the aggregate types that the relay has paused because it cannot write to their topics."""

    _until: dict[str, float] = field(default_factory=dict)
    _attempts: dict[str, int] = field(default_factory=dict)

    def pause(self, aggregate_type: str, now: float) -> None:
        attempt = self._attempts[aggregate_type] = self._attempts.get(aggregate_type, 0) + 1
        self._until[aggregate_type] = now + backoff.delay(attempt, FIRST_SECONDS, LONGEST_SECONDS)

    def now(self, now: float) -> tuple[str, ...]:
        return tuple(name for name, until in self._until.items() if now < until)
