"""Decide what to do after the broker has rejected a batch of outbox rows. Performs no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from outbox_connectors.record import Row
from outbox_pipeline.destination import UNROUTABLE, BrokenRows, Fault, RefusedBatch
from outbox_pipeline.errors import Failed
from outbox_pipeline.relay.poison import OnPoison, Search, why_no_topic, why_undeliverable
from outbox_pipeline.relay.stripe_publisher import StripePublisher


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


def broken(rows: Sequence[Row], *, contract: bool) -> BrokenRows | None:
    """Return an error that lists the rows that cannot be converted to records, or None if all are valid.

    Every row needs an aggregate type that is valid in a topic name. Set `contract` if the outbox follows this
    project's contract. Each row then also needs a value in every column that the contract requires.
    """
    why = why_undeliverable if contract else why_no_topic
    found = [(at, cause) for at, row in enumerate(rows) if (cause := why(row))]
    return BrokenRows(found) if found else None


def decide(owned: StripePublisher, error: RefusedBatch, on_poison: OnPoison) -> RefusalDecision:
    """Decide what to do with a batch that the broker refused: retry, split, or remove the bad rows.

    Raises Failed if a row can never be published and `on_poison` is STOP.
    """
    rows = owned.rows
    if isinstance(error, BrokenRows):
        return _with_dead_letters(owned, error.found, on_poison)
    if error.fault is Fault.OTHER:
        return RefusalDecision(owned.search, wait=True)
    at = 0 if len(rows) == 1 else error.at
    if at is not None and error.fault is Fault.ROW:
        return _with_dead_letters(owned, [(at, error.problem)], on_poison)
    if at is not None:
        return _hold_back_type(owned, rows[at].aggregate_type)
    search = owned.search.refused(len(rows))
    return RefusalDecision(search, rows=rows[: search.limit(len(rows))])


def _hold_back_type(owned: StripePublisher, aggregate_type: str) -> RefusalDecision:
    others = [row for row in owned.rows if row.aggregate_type != aggregate_type]
    return RefusalDecision(Search(), rows=others, unwritable=aggregate_type)


def _with_dead_letters(
    owned: StripePublisher, found: Sequence[tuple[int, str]], on_poison: OnPoison
) -> RefusalDecision:
    rows = owned.rows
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
            continue  # the row stays in the outbox until the dead letter is requeued or discarded
        if at in causes:
            dead_letters.append((row, causes[at]))
            if on_poison is OnPoison.BLOCK_AGGREGATE:
                blocked.add(aggregate)
        else:
            kept.append(row)
    return RefusalDecision(
        Search(), rows=kept, dead_letters=tuple(dead_letters), blocks=on_poison is OnPoison.BLOCK_AGGREGATE
    )
