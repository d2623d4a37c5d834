"""A consumer with concurrent handlers, for a database that fails over. Its argument `pooler` declares one."""

from __future__ import annotations

import os
import sys

import psycopg

from outbox_consumers import Consumer, Event

TOPIC = os.environ["BENCH_TOPIC"]
KAFKA = {
    "bootstrap.servers": os.environ["BENCH_KAFKA"],
    "group.id": TOPIC,
    "session.timeout.ms": 6000,
    "heartbeat.interval.ms": 500,
}
app = Consumer(
    "billing",
    kafka=KAFKA,
    dsn=os.environ["BENCH_DSN"],
    topics=[TOPIC],
    concurrency=4,
    pooler="pooler" in sys.argv,
)


@app.handler("Placed")
def placed(conn: psycopg.Connection, event: Event) -> None:
    conn.execute(
        "INSERT INTO effect (event_id, consumer, key, n) VALUES (%s, 'billing', %s, %s)",
        (event.id, event.key, event.data["n"]),
    )


if __name__ == "__main__":
    app.run()
