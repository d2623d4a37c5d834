"""`record="debezium"` reads what Debezium's Event Router makes of the table in its documentation."""

from __future__ import annotations

from uuid import uuid4

import pytest
import requests

from fixtures.consumer import Bench, running, write_effect
from fixtures.stack import Stack
from outbox_consumers import RecordLayout
from support.waiting import PATIENCE_SECONDS, until

JSON = "org.apache.kafka.connect.json.JsonConverter"
PLACEMENT = "transforms.outbox.table.fields.additional.placement"
EXPANDED = {
    PLACEMENT: "type:header:eventType",
    "transforms.outbox.table.expand.json.payload": "true",
    "key.converter.schemas.enable": "false",
    "value.converter.schemas.enable": "false",
    "header.converter": JSON,
}
ENVELOPE = RecordLayout.named("debezium", type="value:eventType", data="value:payload")


def stock_config(bench: Bench) -> dict[str, str]:
    environ = bench.server.environ
    return {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "plugin.name": "pgoutput",
        "database.hostname": environ["PGHOST"],
        "database.port": environ["PGPORT"],
        "database.user": environ["PGUSER"],
        "database.password": environ["PGPASSWORD"],
        "database.dbname": bench.database.name,
        "topic.prefix": bench.topic,
        "slot.name": bench.topic,
        "table.include.list": "public.outboxevent",
        "transforms": "outbox",
        "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
        "transforms.outbox.route.topic.replacement": "${routedByValue}",
        "key.converter": JSON,
        "value.converter": JSON,
    }


@pytest.mark.parametrize(
    ("changes", "record"),
    [({}, "debezium"), (EXPANDED, "debezium"), ({PLACEMENT: "type:envelope:eventType"}, ENVELOPE)],
    ids=["defaults", "expanded", "envelope"],
)
def test_consumer_handles_records_from_a_standard_debezium_event_router(
    stack: Stack, bench: Bench, changes: dict[str, str], record: RecordLayout | str
) -> None:
    bench.run(
        "CREATE TABLE outboxevent (id uuid PRIMARY KEY, aggregatetype varchar(255) NOT NULL,"
        " aggregateid varchar(255) NOT NULL, type varchar(255) NOT NULL, payload jsonb)"
    )
    insert = """INSERT INTO outboxevent VALUES (%s, %s, '42', 'Placed', '{"n": 5}') RETURNING id"""
    ((event_id,),) = bench.query(insert, uuid4(), bench.topic)
    app = bench.app(record=record)
    app.handler("Placed" if changes else bench.topic)(write_effect)
    url = f"{stack.connect_url}/connectors/{bench.topic}"
    try:
        answer = requests.put(f"{url}/config", json=stock_config(bench) | changes, timeout=PATIENCE_SECONDS)
        assert answer.ok, answer.text
        with running(app):
            until(lambda: app.counters.processed)
    finally:
        requests.delete(url, timeout=PATIENCE_SECONDS)
    assert bench.query("SELECT event_id, key, n FROM effect") == [(event_id, "42", 5)]
