"""Assign stripes to workers, and track the batches of each stripe. No I/O.

There is no coordinator, only PostgreSQL advisory locks. Every worker holds one shared lock, so that the
workers can be counted. It also holds an exclusive lock for each stripe that it owns. Each worker looks at
these locks, and releases or acquires stripes until it has its fair share.

The relay publishes each batch in three steps:

1. It stores the batch's number and event ids in PostgreSQL.
2. It sends the records to the broker.
3. It removes the confirmed rows from the outbox, in the same statement as step 1 of the next batch.

All other rows stay in the outbox and are read again, by this worker or by the stripe's next owner.

A stripe normally has one batch in flight. A slow batch, or the retry of an aggregate type that has failed,
continues in the background while the stripe publishes other types. An aggregate type is never in two batches
of a stripe at once, which keeps the order of each aggregate's events.

Some adopted outboxes send all events to one topic, where events with the same key can have different
aggregate types. All rows of such an outbox are treated as one type, named after the topic.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Iterable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Final

from outbox_connectors.record import Row
from outbox_connectors.shared.service import backoff
from outbox_pipeline.destinations.protocol import Fault, Producer
from outbox_pipeline.relay.refusals import TypeRetry
from outbox_pipeline.relay.settings import MAX_WORKER_BYTES

FIRST_PAUSE_SECONDS: Final = 0.05
LONGEST_PAUSE_SECONDS: Final = 10.0
MAX_BATCHES: Final = 4  # in flight for one stripe; each needs a producer


@dataclass(frozen=True, slots=True)
class StripeMoves:
    """The stripes that a worker should release, and those that it may try to acquire."""

    release: tuple[int, ...] = ()
    take: tuple[int, ...] = ()


def moves(
    stripes: int,
    workers: int,
    *,
    mine: Collection[int],
    held: Collection[int],
    rng: random.Random,
) -> StripeMoves:
    """Decide which stripes this worker should release or acquire to balance the load.

    Each worker owns at most ceil(stripes / workers) stripes. `held` contains the stripes owned by any worker,
    including those in `mine`. Free stripes are tried in random order, to avoid collisions with other workers.
    """
    share = -(-stripes // max(1, workers))
    if len(mine) > share:
        return StripeMoves(release=tuple(sorted(mine)[share - len(mine) :]))

    free = [stripe for stripe in range(stripes) if stripe not in held]
    rng.shuffle(free)
    return StripeMoves(take=tuple(free[: share - len(mine)]))


@dataclass(slots=True, eq=False)
class Batch:
    """A batch of rows in flight, and the future of the producer's current call."""

    producer: Producer
    rows: Sequence[Row]
    future: Future[Sequence[Row]]
    size: int  # its share of the worker's budget, in bytes
    retried_type: str | None = None  # a retry has rows of only this aggregate type
    in_background: bool = False
    confirmed: int = 0  # rows so far


@dataclass(slots=True)
class OwnedStripe:
    """The state of a stripe that this worker owns. Times come from the monotonic clock."""

    stripe: int
    number: int = 0  # of the latest batch
    inherited: Sequence[str] = ()  # the ids in the previous owner's last batch, until the first read
    only_topic: str | None = None
    batches: list[Batch] = field(default_factory=list)
    idle_producers: list[Producer] = field(default_factory=list)
    retries: dict[str, TypeRetry] = field(default_factory=dict)  # by aggregate type
    published: list[str] = field(default_factory=list)  # confirmed ids that are still in the outbox
    may_have_rows: bool = True
    release_at: float | None = None  # set to release the stripe; batches in flight have until then
    attempts: int = 0  # consecutive failures that paused the whole stripe
    resume_at: float = 0.0
    read_at: float = 0.0
    move_has_failed: bool = False

    def type_of(self, row: Row) -> str:
        return self.only_topic or row.aggregate_type

    def pause(self, now: float) -> None:
        self.attempts += 1
        self.resume_at = now + backoff.delay(self.attempts, FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)

    def can_start_batch(self, now: float) -> bool:
        if self.release_at is not None or now < self.resume_at:
            return False
        return len(self.batches) < MAX_BATCHES and all(batch.in_background for batch in self.batches)

    def should_read(self, now: float) -> bool:
        return self.can_start_batch(now) and (self.may_have_rows or self.due_type(now) is not None)

    def should_release(self, now: float) -> bool:
        if self.release_at is None:
            return False
        # A retry will probably fail again, and waiting for it would delay the other types.
        return now >= self.release_at or all(batch.retried_type for batch in self.batches)

    def held_types(self) -> frozenset[str]:
        """Return the aggregate types that have rows in flight or are waiting for a retry."""
        in_flight = (self.type_of(row) for batch in self.batches for row in batch.rows)
        return frozenset((*in_flight, *self.retries))

    def due_type(self, now: float) -> str | None:
        """Return the aggregate type to retry now, if any."""
        in_flight = {batch.retried_type for batch in self.batches}
        for name, retry in sorted(self.retries.items(), key=lambda item: item[1].at):
            # One batch is reserved for the working types, and one for retries that are unlikely to hang.
            reserved = 2 if retry.fault is Fault.OTHER and retry.failures > 1 else 1
            if now >= retry.at and name not in in_flight and len(self.batches) + reserved < MAX_BATCHES:
                return name
        return None


def is_within_budget(stripes: Iterable[OwnedStripe]) -> bool:
    """Return whether a worker with these stripes may read another batch into its memory.

    Batches in the background are not counted, or a topic that hangs could use up the budget and stop all
    others. While such a batch waits, it holds only the rows of one request.
    """
    sizes = (batch.size for owned in stripes for batch in owned.batches if not batch.in_background)
    return sum(sizes) < MAX_WORKER_BYTES
