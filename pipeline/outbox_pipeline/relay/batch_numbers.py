"""Decide from the batch numbers in PostgreSQL and Kafka what a shard has to do next. Pure.

PostgreSQL has one row per shard with the number n and the ids of the last batch, written in the transaction
that deletes the rows of batch n - 1. Kafka has the number of the last batch, written in the transaction that
holds its records. So a worker that takes over a shard knows whether the last batch is in the topics, wherever
its owner was killed.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Progress:
    """The progress of a shard. Batch `published` is in the topics; its rows may still be in the outbox."""

    last: int = 0  # the number of the last batch; the next batch gets a greater number
    published: int | None = None  # the batch whose rows are to be deleted
    unsent: int | None = None  # the batch that has to be sent with exactly the stored rows


def resume(noted: int | None, committed: int | None) -> Progress:
    """Decide where a new owner of a shard continues.

    `noted` is the number of the last batch in PostgreSQL; None if there was never a batch. `committed` is
    Kafka's number; None if Kafka has none, because the progress topic was recreated. Then the batch is sent
    again, since a repeated event is better than a lost one.
    """
    if noted is None:
        return Progress(last=committed or 0)
    if committed is None or committed < noted:
        return Progress(last=noted, unsent=noted)
    return Progress(last=committed, published=noted)
