"""Decide where a shard resumes by comparing its batch numbers in PostgreSQL and Kafka. Pure.

For each shard, PostgreSQL stores the number and event ids of the last batch. They are written in the
transaction that deletes the previous batch's rows. Kafka stores the batch number in the same transaction as
the batch's records. A worker that takes over a shard can therefore determine whether the last batch was
published, no matter when the previous owner was killed.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Progress:
    """The batch numbers that track a shard's progress.

    `published` identifies a batch that has reached Kafka but whose rows may still be in the outbox.
    """

    last: int = 0  # the number of the last batch; the next batch gets a greater number
    published: int | None = None  # the batch whose rows are to be deleted
    unsent: int | None = None  # the batch that has to be sent with exactly the stored rows


def resume(noted: int | None, committed: int | None) -> Progress:
    """Return the state from which a worker continues after taking over a shard.

    `noted` is the last batch number in PostgreSQL, or None if there has been no batch. `committed` is the
    last batch number in Kafka, or None if the progress topic was recreated. If Kafka has no number, the last
    batch is sent again, because duplicating events is better than losing them.
    """
    if noted is None:
        return Progress(last=committed or 0)
    if committed is None or committed < noted:
        return Progress(last=noted, unsent=noted)
    return Progress(last=committed, published=noted)
