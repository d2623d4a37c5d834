"""A consumer whose handler does to an event what the table `fault` says. Argument: a static member id."""

from __future__ import annotations

import os
import signal
import sys
from typing import Any

import psycopg

from outbox_consumers import Consumer, DeadLetterLimit, Event, Policies, Reject, RetryStrategy

kafka = {
    "bootstrap.servers": os.environ["BENCH_KAFKA"],
    "group.id": os.environ["BENCH_TOPIC"],
    "session.timeout.ms": 6000,
    "heartbeat.interval.ms": 100,
}
if __name__ == "__main__" and sys.argv[1:]:
    kafka["group.instance.id"] = sys.argv[1]
app = Consumer(
    "billing",
    kafka=kafka,
    topics=[os.environ["BENCH_TOPIC"]],
    dsn=os.environ["BENCH_DSN"],
    retry=RetryStrategy(wait=0.2, exponential_wait=0),
    policies=Policies(dead_letter_limit=DeadLetterLimit(in_a_row=10**6, ratio=1)),
)


@app.handler("Placed", on_failure="park")
def placed(conn: psycopg.Connection[Any], event: Event) -> None:
    number = event.data["n"]
    conn.execute(
        "INSERT INTO effect (event_id, consumer, key, n) VALUES (%s, 'billing', %s, %s)",
        (event.id, event.key, number),
    )
    (fault,) = conn.execute("SELECT kind FROM fault WHERE n = %s", (number,)).fetchone() or ("",)
    if fault == "fail":
        raise RuntimeError("not now")
    if fault == "fail at commit":
        conn.execute("INSERT INTO orphan VALUES (-1)")
    if fault == "reject":
        raise Reject("never")
    if fault == "crash once":
        with psycopg.connect(os.environ["BENCH_DSN"]) as other:
            other.execute("DELETE FROM fault WHERE n = %s", (number,))
    if fault in ("crash", "crash once"):
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    app.run()
