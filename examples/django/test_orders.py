"""Needs PostgreSQL, and neither Kafka nor a relay. pytest-django creates and migrates a test database."""

import pytest
from django.db import connection
from django.test import Client

from orders.billing import billing
from outbox_pipeline import testing


@pytest.mark.django_db
def test_an_order_is_billed_once(client: Client) -> None:
    order = client.post("/orders", {"total": "99.90"}).json()["id"]
    events = testing.written(connection)

    billing.test(events)
    billing.test(events)  # as if Kafka delivered them again

    assert client.get("/invoices").json() == [{"order_id": order, "total": "99.90"}]


@pytest.mark.django_db
def test_a_refused_order_has_no_event(client: Client) -> None:
    assert client.post("/orders", {"total": "-1"}).status_code == 400
    assert testing.written(connection) == []
