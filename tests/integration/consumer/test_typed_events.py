"""Typed payloads and the trace, from the writer to the handlers of a Consumer and a DurableInbox."""

from __future__ import annotations

from dataclasses import dataclass
from decimal import Decimal
from typing import Any, assert_type

import psycopg
import pytest
from confluent_kafka import Message

from outbox_connectors.event import record_of
from outbox_consumers import Consumer, Event, Job, RetryStrategy
from outbox_consumers.errors import UsageError
from outbox_consumers.event_ids import USUAL
from outbox_consumers.records.mapped_event import read_event
from outbox_consumers.records.record_layout import foreign_layout
from outbox_pipeline import outbox
from support import pages
from support.durable_workers import JobDatabase, finish, new_inbox, running_workers
from support.waiting import until

TOTAL = Decimal("12345678901234567890.10")


@dataclass
class OrderPlaced:
    order_id: int
    total: Decimal


def consumer() -> Consumer:
    return Consumer("billing", kafka={"bootstrap.servers": "unused:1"}, topics=["orders"])


def delivered(payload: object, layout: str = "outbox", **fields: Any) -> Event:
    """Return what a consumer reads after `outbox.add` was given this."""
    record = record_of(outbox.event(payload, aggregate_type="order", aggregate_id=1, **fields), "orders")
    message = Message(record.topic, 0, 0, record.key, record.value, list(record.headers))
    return read_event(message, USUAL, foreign_layout(layout))


def test_typed_handlers_get_decoded_payloads_and_invalid_ones_are_parked(
    jobs_db: JobDatabase,
) -> None:
    app, seen = consumer(), []

    @app.handler(OrderPlaced)
    def placed(conn: object, event: Event[OrderPlaced]) -> None:
        seen.append(event.type)
        assert assert_type(event.data, OrderPlaced) == OrderPlaced(1, TOTAL)

    @app.batch_handler("order.placed")
    def renamed(conn: object, events: list[Event[OrderPlaced]]) -> None:
        seen.append(str(events[0].data.total))

    @app.upcast(OrderPlaced, from_version=0)
    def with_total(data: dict[str, Any]) -> dict[str, Any]:
        return data | {"total": TOTAL}

    as_number = outbox.JsonText(f'{{"order_id": 1, "total": {TOTAL}}}')
    events = [
        delivered(OrderPlaced(1, TOTAL)),
        delivered(OrderPlaced(1, TOTAL), "debezium"),
        delivered(as_number, event_type="OrderPlaced"),
        delivered({"order_id": 1}, event_type="OrderPlaced", event_version=0),
        Event(OrderPlaced(1, TOTAL)),
        delivered(OrderPlaced(1, TOTAL), event_type="order.placed"),
        Event("OrderPlaced", {"order_id": 1}, key="2"),
        delivered(None, event_type="OrderPlaced"),
    ]
    with psycopg.connect(jobs_db.dsn) as conn, conn.transaction():
        result = app.test(events, conn)
    assert seen == ["OrderPlaced"] * 5 + [str(TOTAL)]
    assert (result.processed, result.parked) == (6, 2)
    assert [str(error).partition("is not a valid OrderPlaced: ")[2] for error in result.errors] == [
        "$.total: is missing",
        "it is a tombstone",
    ]


def test_a_job_that_does_not_fit_its_class_waits_with_its_key_for_code_that_reads_it(
    jobs_db: JobDatabase,
) -> None:
    old = new_inbox(jobs_db.dsn, retry=RetryStrategy(max_attempts=1))
    pages.example("how-to/write/typed-events", "Write and handle one", app=old, __name__=__name__)
    with psycopg.connect(jobs_db.dsn) as conn:
        conn.execute("CREATE TABLE invoice (order_id int, total numeric, place serial)")
        old.put(conn, "OrderPlaced", {"order_id": "1", "total": "1"}, key=1)
        old.put(conn, OrderPlaced(2, TOTAL), key=1)
        old.put(conn, OrderPlaced(3, TOTAL), key=2)
    with running_workers(old):
        until(lambda: jobs_db.query("SELECT order_id, total::text FROM invoice") == [(3, str(TOTAL))])
        ((error,),) = until(lambda: jobs_db.query("SELECT error FROM inbox_job WHERE incompatible"))
    assert "$.order_id: is not a valid int" in error

    new = new_inbox(jobs_db.dsn)
    pages.example("how-to/write/typed-events", "Write and handle one", app=new, __name__=__name__)
    new.upcast("OrderPlaced", from_version=1)(lambda data: data | {"order_id": int(data["order_id"])})
    finish(jobs_db, new)
    assert jobs_db.query("SELECT order_id FROM invoice ORDER BY place") == [(3,), (1,), (2,)]


def test_an_event_constructed_from_a_dataclass_exposes_it_as_data() -> None:
    assert Event(OrderPlaced(1, TOTAL)).data == OrderPlaced(1, TOTAL)


def test_a_handler_with_an_invalid_event_type_annotation_is_rejected_at_registration() -> None:
    def takes_order(conn: object, event: Event[OrderPlaced]) -> None: ...

    @dataclass
    class Local:
        n: int

    def takes_local(conn: object, event: Event[Local]) -> None: ...

    with pytest.raises(UsageError, match=r"the handler of Local takes an Event\[OrderPlaced\]"):
        consumer().handler(Local)(takes_order)
    with pytest.raises(UsageError, match="has an unknown type: name 'Local'"):
        consumer().handler("Local")(takes_local)
    with pytest.raises(UsageError, match="dict is not an event type"):
        consumer().handler(dict)(takes_order)
    consumer().handler(Local)(takes_local)


def test_a_payload_that_is_already_a_json_string_is_rejected_to_avoid_double_encoding() -> None:
    with pytest.raises(outbox.EventError, match="would be encoded twice"):
        delivered(' {"total": 5}', event_type="OrderPlaced")
    with pytest.raises(UsageError, match="would be encoded twice"):
        Job("OrderPlaced", "[5]").event()
    assert delivered("[not JSON", event_type="Said").data == "[not JSON"
