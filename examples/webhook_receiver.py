"""A receiver of webhooks that writes one invoice per order, however often a request is repeated.

    flask --app examples/webhook_receiver run

WEBHOOK_SECRETS holds the secret; during a rotation both, separated by a space. The database (BILLING_DSN)
needs the table of billing.sql and an inbox: `outboxctl inbox init`.
"""

from __future__ import annotations

import os

import psycopg
from flask import Flask, request

from outbox_consumers import claim
from outbox_consumers.webhooks import InvalidSignature, verify

DSN = os.environ.get("BILLING_DSN", "dbname=billing")
SECRETS = os.environ["WEBHOOK_SECRETS"].split()

app = Flask(__name__)
app.config["MAX_CONTENT_LENGTH"] = 256 * 1024


@app.post("/orders")
def receive() -> tuple[str, int]:
    """Commit the invoice together with the event's id, and answer only then."""
    event_id = verify(request.headers, request.get_data(), SECRETS)
    event = request.get_json()
    with psycopg.connect(DSN) as conn:
        if event["type"] == "OrderPlaced" and claim(conn, "billing-webhook", [event_id]):
            conn.execute(
                "INSERT INTO invoice (event_id, order_id, total) VALUES (%s, %s, %s)",
                (event_id, event["key"], event["data"]["total"]),
            )
    return "", 204


@app.errorhandler(InvalidSignature)
def refuse(error: InvalidSignature) -> tuple[str, int]:
    """Tell the sender why; its delivery log shows the text."""
    return str(error), 401
