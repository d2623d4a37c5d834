"""A user's consumer with every kind of handler, which `mypy --strict` must accept against the wheel."""

from __future__ import annotations

from collections.abc import Sequence

import psycopg

from outbox_consumers import Consumer, Event, Result
from outbox_pipeline import outbox

app = Consumer(
    "billing", kafka={"bootstrap.servers": "kafka:9092", "group.id": "billing"}, dsn="", topics=["order"]
)


@app.handler("Placed")
def placed(conn: psycopg.Connection, event: Event) -> None:
    outbox.add(conn, aggregate_type="invoice", aggregate_id="42", event_type="Written", payload=event.data)


@app.handler("Paid")
async def paid(conn: psycopg.AsyncConnection, event: Event) -> None: ...


@app.handler("Packed", on_failure="park")
def packed(conn: psycopg.Connection, event: Event) -> None: ...


@app.batch_handler("Shipped")
def shipped(conn: psycopg.Connection, events: list[Event]) -> None: ...


@app.batch_handler("Delivered")
def delivered(conn: psycopg.Connection, events: Sequence[Event]) -> None: ...


@app.batch_handler("Returned")
async def returned(conn: psycopg.AsyncConnection, events: list[Event]) -> None: ...


def try_one(conn: psycopg.Connection) -> Result:
    return app.test([Event("Placed", {"total": 5})], conn)
