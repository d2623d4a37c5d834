"""The message that a consumer gets from RabbitMQ, against the Kafka record of the same row."""

from __future__ import annotations

import random

import pytest

from conformance import rows
from conformance.test_wire import HEADER_COLUMNS, insert, stored
from fixtures.rabbitmq import ToRabbitMQ
from outbox_connectors.record import row_record

pytestmark = [pytest.mark.needs("rabbitmq"), pytest.mark.core]
SECONDS = """
    SELECT id::text, floor(extract(epoch FROM occurred_at))::bigint FROM outbox
    WHERE occurred_at >= '1970-01-01Z' AND occurred_at < '10000-01-01Z'
"""


@pytest.mark.parametrize(
    ("payload", "content_type"), [("jsonb", "application/json"), ("bytea", "application/octet-stream")]
)
@pytest.mark.slow
def test_rabbitmq_message_has_the_same_body_and_headers_as_the_kafka_record(
    unapplied: ToRabbitMQ, payload: str, content_type: str
) -> None:
    site, rng, binary = unapplied, random.Random(17), payload == "bytea"
    table = {"payload": payload, "header_columns": list(HEADER_COLUMNS)}
    assert site.run("apply", outbox=table).code == 0
    site.bind("#")
    with site.connect() as conn:
        insert(conn, [*rows.rows(rng, 300, binary=binary), rows.largest(rng, binary=binary)], payload)
        written = {row.id: row for row in stored(conn, "payload" if binary else "payload::text")}
        seconds: dict[str, int] = dict(conn.execute(SECONDS).fetchall())
    assert site.run("relay", "--until-empty", outbox=table).code == 0

    for delivery, properties, body in site.take():
        row = written.pop(properties.message_id)
        record = row_record(row, "topic", HEADER_COLUMNS)
        texts = {name: value.decode() for name, value in record.headers if value}
        if texts["headers"] == "{}":
            del texts["headers"]
        assert texts.pop("content-type", None) == (None if record.value is None else content_type)
        expected = {
            "message_id": texts.pop("id"),
            "type": texts.pop("event_type"),
            "correlation_id": texts.pop("correlation_id", None),
            "timestamp": seconds.get(row.id),
            "delivery_mode": 2,
            "content_type": None if record.value is None else content_type,
            "headers": {"aggregate_id": row.aggregate_id, **texts},
        }
        properties.headers.pop("x-delivery-count", None)  # a quorum queue's own
        assert {name: getattr(properties, name) for name in expected} == expected
        assert (delivery.routing_key, body) == (row.aggregate_type, record.value or b"")
    assert not written
