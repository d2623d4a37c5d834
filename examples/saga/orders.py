"""The service that owns the orders. It learns from the billing service whether they are paid."""

import os
from typing import Any
from uuid import UUID

import psycopg

from outbox_consumers import Consumer, Event
from outbox_pipeline import outbox

DSN = "dbname=saga_orders"
KAFKA = {"bootstrap.servers": os.environ["OUTBOX_KAFKA_BOOTSTRAP"], "group.id": "saga_orders"}
OUTCOMES = {"BillPaid": "paid", "BillExpired": "cancelled"}

app = Consumer("orders", kafka=KAFKA, dsn=DSN, topics=["saga_billing.event.bill"])
app.ignore("RefundRequested")


def place(total: int) -> tuple[int, UUID]:
    """Place an order. Returns its id, and the id of the event with which its chain begins."""
    with psycopg.connect(DSN) as conn:
        ((order_id,),) = conn.execute("INSERT INTO orders (total) VALUES (%s) RETURNING id", (total,))
        publish_state(conn, order_id)
        placed = outbox.add(conn, {}, event_type="OrderPlaced", aggregate_type="order", aggregate_id=order_id)
    return order_id, placed


@app.handler("BillPaid")
@app.handler("BillExpired")
def close_order(conn: psycopg.Connection[Any], event: Event) -> None:
    conn.execute("UPDATE orders SET state = %s WHERE id = %s", (OUTCOMES[event.type], event.key))
    publish_state(conn, int(event.key))


def publish_state(conn: psycopg.Connection[Any], order_id: int) -> None:
    """Publish an order that this transaction has changed, for read models."""
    query = "SELECT nextval('order_version'), total, state FROM orders WHERE id = %s"
    ((version, total, state),) = conn.execute(query, (order_id,))
    payload = {"version": version, "total": total, "state": state}
    outbox.add(conn, payload, event_type="OrderState", aggregate_type="order_state", aggregate_id=order_id)
