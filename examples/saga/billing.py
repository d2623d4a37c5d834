"""The service that takes the payments. It runs the saga, and keeps a read model of the orders."""

import os
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg

from outbox_consumers import Consumer, DurableInbox, Event
from outbox_pipeline import outbox

DSN = "dbname=saga_billing"
KAFKA = {"bootstrap.servers": os.environ["OUTBOX_KAFKA_BOOTSTRAP"]}
TIME_TO_PAY = timedelta(seconds=5)
CLOSE = "UPDATE bill SET state = %s WHERE order_id = %s AND state = 'open' RETURNING timer"
COPY = """INSERT INTO order_copy AS copy VALUES (%(id)s, %(version)s, %(total)s, %(state)s) ON CONFLICT (id)
    DO UPDATE SET version = %(version)s, total = %(total)s, state = %(state)s
    WHERE copy.version < %(version)s"""

saga = DurableInbox(
    "billing",
    kafka=KAFKA | {"group.id": "saga_billing"},
    dsn=DSN,
    topics=["saga_orders.event.order"],
    retention=timedelta(days=1),  # so that `outboxctl trace` shows finished jobs
)
read_model = Consumer(
    "order-copy", kafka=KAFKA | {"group.id": "saga_copy"}, dsn=DSN, topics=["saga_orders.event.order_state"]
)


def receive_payment(order_id: int) -> None:
    """Take the payment provider's confirmation that a bill was paid."""
    with psycopg.connect(DSN) as conn:
        saga.put(conn, "PaymentReceived", key=order_id)


def state_of(order_id: int) -> str | None:
    """Return the state of an order's bill, if it has one yet."""
    with psycopg.connect(DSN) as conn:
        bill = conn.execute("SELECT state FROM bill WHERE order_id = %s", (str(order_id),)).fetchone()
    return bill[0] if bill else None


@saga.handler("OrderPlaced")
def open_bill(conn: psycopg.Connection[Any], event: Event) -> None:
    timer, due_at = outbox.new_id(), datetime.now(UTC) + TIME_TO_PAY
    conn.execute("INSERT INTO bill VALUES (%s, 'open', %s, %s)", (event.key, due_at, timer))
    saga.put(conn, "Expire", key=event.key, id=timer, run_at=due_at)


@saga.handler("PaymentReceived")
def pay(conn: psycopg.Connection[Any], event: Event) -> None:
    if bill := conn.execute(CLOSE, ("paid", event.key)).fetchone():
        saga.cancel(conn, bill[0])
    outcome = "BillPaid" if bill else "RefundRequested"
    outbox.add(conn, {}, event_type=outcome, aggregate_type="bill", aggregate_id=event.key)


@saga.handler("Expire")
def expire(conn: psycopg.Connection[Any], event: Event) -> None:
    if conn.execute(CLOSE, ("expired", event.key)).fetchone():
        outbox.add(conn, {}, event_type="BillExpired", aggregate_type="bill", aggregate_id=event.key)


@read_model.handler("OrderState")
def copy_order(conn: psycopg.Connection[Any], event: Event) -> None:
    conn.execute(COPY, {"id": event.key, **event.data})
