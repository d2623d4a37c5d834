"""Decide whether a stripe's last batch must be sent again when a worker takes over the stripe. Pure.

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
    """How far the relay has got in publishing one stripe's numbered batches.

    - `last`: the highest batch number used so far.
    - `published`: the number of a batch that is in Kafka, but whose rows may still be in the outbox.
    - `unsent`: the number of a batch that is stored in PostgreSQL but still has to be sent.

    `published` and `unsent` are None if there is no such batch.
    """

    last: int = 0  # the number of the last batch; the next batch gets a greater number
    published: int | None = None  # the batch whose rows are to be deleted
    unsent: int | None = None  # the batch that has to be sent with exactly the stored rows


def resume(noted: int | None, committed: int | None) -> Progress:
    """Return the state from which a worker continues after taking over a stripe.

    `noted` is the latest batch number in PostgreSQL, and `committed` is the number in Kafka. Either is None
    if none is stored.

    If `committed` is lower than `noted` or is None, the batch with the number `noted` must be sent
    again. This can duplicate events if Kafka has lost the stored number, but it never loses them.
    """
    if noted is None:
        return Progress(last=committed or 0)
    if committed is None or committed < noted:
        return Progress(last=noted, unsent=noted)
    return Progress(last=committed, published=noted)
