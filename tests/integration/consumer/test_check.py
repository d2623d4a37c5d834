"""`outboxctl check` predicts what a consumer then really does, and leaves no trace."""

from __future__ import annotations

import re
import uuid
from dataclasses import dataclass, replace
from typing import Any

import pytest
from confluent_kafka import Producer

from fixtures.consumer import Bench, create_topic, running
from outbox_consumers import Consumer, DurableInbox, Event, Policies, Reject
from outbox_consumers.durable import steps
from outbox_consumers.inbox import schema
from support import pages
from support.kafka_admin import administrator
from support.named_application import ApplicationCommands
from support.past_retention import age_topics
from support.waiting import PATIENCE_SECONDS, until

PAGE = "how-to/consume/check-a-deployment"
CHECK = "check billing:app"


@dataclass
class OrderPlaced:
    total: int


@dataclass
class OrderPaid:
    reference: str


def never(conn: object, event: Event) -> None:
    pytest.exit("a handler was called")


def done(conn: object, event: Event) -> None:
    pass


def forecasts(document: dict[str, Any]) -> dict[tuple[str, str], int]:
    return {(entry["forecast"], entry["event_type"]): entry["events"] for entry in document["findings"]}


def consume(app: Consumer, records: int) -> None:
    counters = app.counters
    with running(app):
        until(
            lambda: counters.processed + counters.dead_letters + counters.parked + counters.skipped == records
        )


def test_check_command_predicts_which_events_a_new_consumer_version_will_fail_on(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    for number in range(5):
        bench.send({"reference": number}, kind="OrderPaid")
    bench.flush()
    old = bench.app()
    old.handler(OrderPaid, on_failure="dead_letter")(done)
    consume(old, 5)
    for number in range(900):
        bench.send({"amount" if number < 31 else "total": 1}, kind="OrderPlaced", key=str(number))
    for number in range(95):
        bench.send({}, kind="OrderShipped", key=str(number))
    bench.flush()

    def new(handler: Any) -> Consumer:
        app = bench.app()
        app.handler(OrderPlaced)(handler)
        app.handler(OrderPaid)(handler)
        app.upcast(OrderPaid, from_version=1)(lambda data: {"reference": str(data["reference"])})
        return app

    plain, in_ci = (block.strip() for block in pages.code(PAGE, "sh"))
    assert "|" not in in_ci, "the job must end with the exit code of check"
    (shown,) = pages.code(PAGE, "text")
    example = re.compile(r"\(first: \S+/\d/\d+\)")
    assert example.sub("", on_app(new(never), plain, 5)) == example.sub("", shown)
    predicted = forecasts(on_app.document(new(never), in_ci.partition(">")[0], 5))

    deployed = new(done)
    consume(deployed, 995)
    assert deployed.counters.parked == predicted["parked", "OrderPlaced"]
    assert deployed.counters.processed == predicted["passes", "OrderPlaced"]
    assert deployed.counters.skipped == predicted["no_handler", "OrderShipped"]
    assert "5 dead letters would still fail (OrderPaid)" in on_app(old, CHECK, 4)


def test_check_command_joins_no_consumer_group_and_needs_only_read_access(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    client = {"bootstrap.servers": bench.server.kafka}
    age_topics(client, [bench.topic])
    bench.send({"total": 1}, kind="OrderPlaced")
    bench.flush()
    bench.run(f"ALTER DATABASE {bench.database.name} SET default_transaction_read_only = on")
    app = bench.app(topics=[f"^{bench.topic}$"], kafka={"group.instance.id": "first"})
    app.handler(OrderPlaced)(never)
    app.ignore("OfThePast")
    document = on_app.document(app, CHECK)
    assert forecasts(document) == {("passes", "OrderPlaced"): 1, ("ignored", "OfThePast"): 6}
    admin = administrator(client)
    groups = admin.list_consumer_groups().result(PATIENCE_SECONDS).valid
    assert f"{bench.topic}.billing" not in [group.group_id for group in groups]


def test_check_command_examines_only_the_latest_committed_records(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    app = bench.app()
    app.handler(OrderPlaced)(never)
    assert "nothing was checked" in on_app(app, CHECK, 4)
    for number in range(30):
        bench.send({"amount" if number < 10 else "total": 1}, kind="OrderPlaced", partition=0)
    bench.flush()
    producer = Producer({"bootstrap.servers": bench.server.kafka, "transactional.id": bench.topic})
    producer.init_transactions(PATIENCE_SECONDS)
    producer.begin_transaction()
    producer.produce(bench.topic, b"{}", partition=1, headers=[("event_type", b"OrderPlaced")])
    producer.flush(PATIENCE_SECONDS)
    producer.abort_transaction(PATIENCE_SECONDS)
    assert list(forecasts(on_app.document(app, f"{CHECK} --last 20"))) == [("passes", "OrderPlaced")]
    assert forecasts(on_app.document(app, CHECK, 5))["parked", "OrderPlaced"] == 10


def test_check_command_predicts_what_a_consumer_would_do_with_each_failing_event(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    app = bench.app(policies=Policies(unknown="dead_letter"))
    policy: Any
    for policy in ("block", "park", "dead_letter", "stop"):
        app.handler(policy, on_failure=policy)(never)
        app.upcast(policy, from_version=1)(lambda data: print("noise") or data["absent"])
        bench.send({}, kind=policy)
    app.handler("Newer", version=0)(never)
    app.handler("Binary")(never)
    for kind in ("Newer", "\x1b[2J"):
        bench.send({}, kind=kind)
    bench.send(b"\xff", kind="Binary")
    bench.flush()
    assert set(forecasts(on_app.document(app, CHECK, 5))) == {
        ("blocks", "block"),
        ("parked", "park"),
        ("dead_letter", "dead_letter"),
        ("stops", "stop"),
        ("parked", "Newer"),
        ("dead_letter", "\\x1b[2J"),
        ("unreadable", "Binary"),
    }
    assert "1: KeyError: 'absent'" in on_app(app, CHECK, 5)


def test_check_command_reports_a_mismatched_event_type_header(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    bench.send({}, headers=[("id", str(uuid.uuid4())), ("eventType", "Placed")])
    bench.flush()
    assert "record='debezium'" in on_app(bench.applying(), CHECK, 5)


def test_check_command_does_not_predict_retries_of_dead_letters_that_a_handler_rejected(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    def reject(conn: object, event: Event) -> None:
        raise Reject("no such customer")

    bench.send({})
    bench.send({}, kind="Paid")
    bench.flush()
    app = bench.app(policies=Policies(unknown="dead_letter"))
    app.handler("Placed")(reject)
    consume(app, 2)
    app.handler("Paid")(never)
    assert forecasts(on_app.document(app, CHECK)) == {("untested", "Placed"): 1, ("now_passes", "Paid"): 1}


@pytest.mark.parametrize(("policy", "forecast"), [("dead_letter", "dead_letter"), ("block", "parked")])
def test_consumer_check_command_passes_once_the_failing_event_is_discarded(
    bench: Bench, on_app: ApplicationCommands, policy: Any, forecast: str
) -> None:
    bench.send({"amount": 1}, kind="OrderPlaced", key="other")
    bench.send({"total": 1}, kind="OrderPlaced")
    bench.flush()
    app = bench.app()
    app.handler(OrderPlaced, on_failure=policy)(done)
    consume(app, 2)
    on_app(app, CHECK, 5 if forecast == "parked" else 4)

    parked = "--parked" if forecast == "parked" else ""
    on_app(app, f"dead-letters discard billing:app {parked} --error IncompatiblePayload --yes")
    on_app(app, CHECK)

    bench.send({"amount": 2}, kind="OrderPlaced")
    bench.flush()
    assert forecasts(on_app.document(app, CHECK, 5))[forecast, "OrderPlaced"] == 1


def test_check_command_predicts_the_outcomes_of_new_events_and_failed_jobs_of_a_job_queue(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    kafka = {"bootstrap.servers": bench.server.kafka}
    app = DurableInbox("billing", kafka=kafka, dsn=bench.dsn, topics=[bench.topic])
    app.handler(OrderPlaced)(never)
    with bench.database.connect() as conn:
        schema.apply(conn, steps("inbox", ()))
        for number in range(150):
            app.put(conn, "OrderPlaced", {"total": number}, allow_autocommit=True)
        conn.execute("UPDATE inbox_job SET state = 'dead', ended_at = now(), error = 'UnreadablePayload: x'")
    bench.send({"amount": 1}, kind="OrderPlaced")
    bench.flush()
    assert forecasts(on_app.document(app, CHECK, 5)) == {
        ("parked", "OrderPlaced"): 1,
        ("now_passes", "OrderPlaced"): 150,
    }


def test_check_command_fails_if_the_inbox_topic_or_database_is_missing(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    bench.send_many(3)
    assert "outboxctl inbox init" in on_app(bench.applying(table="absent"), CHECK, 4)
    assert "no such topic: absent" in on_app(bench.applying(topics=["absent"]), CHECK, 1)
    assert "nothing was checked" in on_app(bench.applying(topics=["^absent"]), CHECK, 4)
    on_app(bench.applying(dsn="host=127.0.0.1 port=1"), CHECK, 6)


def test_check_command_reports_a_handled_event_type_in_an_unsubscribed_topic(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    orders, refunds, foreign = (
        create_topic(bench.server, f"{bench.topic}{name}")
        for name in (".event.order", ".event.refund", "x.event.parcel")
    )
    app = bench.app(topics=[orders])
    for topic, event_type in (orders, "Placed"), (refunds, "Refunded"), (foreign, "Shipped"):
        replace(bench, topic=topic).send({}, kind=event_type)
        app.handler(event_type)(never)
    bench.flush()

    expected = {("passes", "Placed"): 1, ("topic_not_read", "Refunded"): 1}
    assert forecasts(on_app.document(app, CHECK, 4)) == expected
