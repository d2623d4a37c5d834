"""A writer, a consumer and a durable inbox that use only the interface of every earlier release.

As a program it writes events: `upgraded_application.py COUNT [transient]`; transient rows are not kept.
"""

from __future__ import annotations

import os
import sys

import psycopg

from outbox_consumers import Consumer, DurableInbox, Event, Reject, RetryStrategy
from outbox_pipeline import outbox

TOPIC = os.environ["UPGRADE_TOPIC"]
KAFKA = {"bootstrap.servers": os.environ["OUTBOX_KAFKA_BOOTSTRAP"]}
RETRY = RetryStrategy(max_attempts=1000, max_wait=2)
FAULTY = bool(os.environ.get("UPGRADE_FAULTY"))  # leaves a dead letter, parked events and waiting jobs

billing = Consumer(
    "billing", kafka={**KAFKA, "group.id": f"{TOPIC}.billing"}, dsn="", topics=[TOPIC], retry=RETRY
)
mailing = DurableInbox("mailing", kafka={**KAFKA, "group.id": f"{TOPIC}.mailing"}, dsn="", topics=[TOPIC])

for one, other in (billing, mailing), (mailing, billing):
    if distinct_from := getattr(one, "distinct_from", None):  # only the release of format 2 has and needs it
        distinct_from(other.name)


@billing.handler("Placed", on_failure="park")
def bill(conn: psycopg.Connection, event: Event) -> None:
    if FAULTY and event.key == "first":
        raise Reject("a fault that the next deployment corrects")
    record_effect(conn, "billing", event)


@mailing.handler("Placed", max_attempts=1000)
def mail(conn: psycopg.Connection, event: Event) -> None:
    record_effect(conn, "mailing", event)


def record_effect(conn: psycopg.Connection, consumer: str, event: Event) -> None:
    if FAULTY and event.key == "k0":
        raise RuntimeError("a fault that the next deployment corrects")
    conn.execute(
        "INSERT INTO effect VALUES (%s, %s, %s, %s)", (consumer, event.id, event.key, event.data["n"])
    )


def write(count: int, *, transient: bool) -> None:
    with psycopg.connect() as conn:
        ((start,),) = conn.execute("SELECT count(*) FROM written")
        for n in range(start, start + count):
            key = f"k{n % 10}" if n else "first"
            if transient:
                conn.execute("SET LOCAL outbox.allow_delete = on")
            made = outbox.add(
                conn,
                aggregate_type="order",
                aggregate_id=key,
                event_type="Placed",
                payload={"n": n},
                keep=not transient,
            )
            conn.execute("INSERT INTO written VALUES (%s)", (made,))
            conn.commit()


if __name__ == "__main__":
    write(int(sys.argv[1]), transient="transient" in sys.argv)
