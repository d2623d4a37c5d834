"""Cause problems for a relay: a row that is too large, or a lost event."""

from __future__ import annotations

import random

from fixtures.relay import Relayed
from outbox_connectors.record import OutboxEvent
from outbox_pipeline import outbox

LOSE_ONE = """
SET LOCAL outbox.allow_delete = on;
WITH gone AS (DELETE FROM outbox RETURNING *) INSERT INTO outbox_history SELECT *, now() FROM gone
"""
SMALL = {"defaults": {"config": {"max.message.bytes": "2000"}}}


def large(key: str, size: int = 5000) -> OutboxEvent:
    noise = random.Random(key).randbytes(size // 2).hex()
    return outbox.event(
        aggregate_type="order", aggregate_id=key, event_type="Large", payload={"noise": noise}
    )


def insert(relayed: Relayed, *events: OutboxEvent) -> None:
    with relayed.connect() as conn, conn.transaction():
        outbox.add_many(conn, events)


def lose_one(relayed: Relayed) -> str:
    """Archive a row that is not in Kafka, as after a confirmation that the broker did not honour."""
    relayed.write(1)
    with relayed.connect() as conn:
        conn.execute(LOSE_ONE)
    return list(relayed.written)[-1]


def history(relayed: Relayed) -> list[str]:
    with relayed.connect() as conn:
        return [event_id for (event_id,) in conn.execute("SELECT id::text FROM outbox_history")]
