"""Decide whether a shard's last batch must be sent again when a worker takes over the shard. Pure.

The relay publishes each batch in three steps:

1. It stores the batch's number and event ids in PostgreSQL.
2. It writes the records and the batch's number to Kafka, in one Kafka transaction.
3. It deletes the batch's rows from the outbox, in the same transaction as step 1 of the next batch.

Comparing the two numbers shows whether step 2 was completed, no matter when the previous owner was killed.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Progress:
    """Where a shard stands in its sequence of numbered batches.

    `last` is the highest number used so far. `published` is a batch that is in Kafka, but whose rows may
    still have to be deleted from the outbox. `unsent` is a batch that is recorded in PostgreSQL and still has
    to be sent.
    """

    last: int = 0  # the number of the last batch; the next batch gets a greater number
    published: int | None = None  # the batch whose rows are to be deleted
    unsent: int | None = None  # the batch that has to be sent with exactly the stored rows


def resume(noted: int | None, committed: int | None) -> Progress:
    """Return the state from which a worker continues after taking over a shard.

    `noted` is the shard's last batch number in PostgreSQL, and `committed` is the last one in Kafka. Each is
    None if there is no number. The batch `noted` is sent again unless Kafka's number shows that it arrived.
    If Kafka has lost its number, this can duplicate events, which is better than losing them.
    """
    if noted is None:
        return Progress(last=committed or 0)
    if committed is None or committed < noted:
        return Progress(last=noted, unsent=noted)
    return Progress(last=committed, published=noted)
