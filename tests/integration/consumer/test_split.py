"""A consumer that is split in two, judged by the effects that its events have in the end."""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any

import psycopg
import pytest

from fixtures.consumer import QUICK, Bench, create_topic, new_program, running, write_effect
from outbox_consumers import Consumer, DurableInbox, Event, RecordLayout, Reject, durable
from outbox_consumers.errors import RenamedConsumer
from outbox_consumers.inbox import schema
from outbox_consumers.names.stored_groups import history_of, read_groups, write_history
from support.named_application import ApplicationCommands
from support.secret_files import from_file
from support.waiting import until

CHECK = "check billing:app"
SPLIT = "inbox rename billing:app --from shop --split"
TYPES = ("Placed", "Paid")


def handling(
    bench: Bench,
    name: str,
    *types: str,
    rejects: Collection[int] = (),
    parks: Collection[int] = (),
    distinct_from: Collection[str] = (),
    **settings: Any,
) -> Consumer:
    """Return a program's only consumer. `rejects` and `parks` are the numbers of events that fail."""

    def handle(conn: Any, event: Event) -> None:
        if event.data["n"] in rejects:
            raise Reject("a bug")
        assert event.data["n"] not in parks
        write_effect(conn, event)

    new_program()
    app = bench.app(name, **settings)
    for event_type in types:
        app.handler(event_type, on_failure="park", distinct_from=distinct_from)(handle)
    app.ignore(*set(TYPES).difference(types))
    return app


def send(bench: Bench, orders: int) -> None:
    """Send an even-numbered Placed and an odd-numbered Paid for each of some new orders."""
    for _ in range(orders):
        key = str(len(bench.sent))
        for event_type in TYPES:
            bench.send({"n": len(bench.sent)}, kind=event_type, key=key)
    bench.flush()


def consume(app: Consumer, events: int) -> None:
    counts = app.counters
    with running(app):
        until(lambda: counts.processed + counts.dead_letters + counts.parked >= events)


def finish(bench: Bench, *apps: Consumer) -> None:
    """Run the consumers until every event has had its effect, and prove that none has had two."""
    with ExitStack() as stack:
        for app in apps:
            stack.enter_context(running(app))
        for partition in range(bench.partitions):
            for event_type in TYPES:
                bench.send({"n": len(bench.sent)}, kind=event_type, key="last", partition=partition)
        bench.flush()
        until(lambda: len(bench.query("SELECT DISTINCT event_id FROM effect")) == len(bench.sent))
    bench.applied_once()


def printed_split(message: str) -> str:
    (step,) = re.findall("`(.*? --split)`", message)
    return str(step)


@contextmanager
def writing(bench: Bench) -> Iterator[None]:
    stopped = threading.Event()

    def write() -> None:
        while not stopped.wait(0.02):
            send(bench, 1)

    with ThreadPoolExecutor(1) as pool:
        written = pool.submit(write)
        try:
            yield
        finally:
            stopped.set()
        written.result()


@pytest.mark.core
def test_a_consumer_split_moves_failed_events_to_the_consumer_that_handles_them(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    send(bench, 6)
    # The Paid with number 5 is parked only because it follows the Placed of its order.
    consume(handling(bench, "shop", *TYPES, rejects=(0, 3), parks=(4, 7)), 12)
    send(bench, 2)

    shop, payments = handling(bench, "shop", "Placed"), handling(bench, "payments", "Paid")
    assert "add --split" in on_app(payments, SPLIT.removesuffix(" --split"), 2)
    done = on_app.document(payments, printed_split(on_app(payments, CHECK, 5)))
    assert (done["dead_letters"], done["parked"]) == (1, 2)
    assert "already taken over" in on_app(payments, SPLIT)

    failed = (
        "SELECT consumer, event_type FROM inbox_dead_letter UNION SELECT consumer, event_type FROM inbox_job"
    )
    assert sorted(bench.query(failed)) == [
        ("payments", "Paid"),
        ("payments (parked)", "Paid"),
        ("shop", "Placed"),
        ("shop (parked)", "Placed"),
    ]
    on_app(payments, f"dead-letters retry --dsn {from_file(bench.dsn)}")
    finish(bench, shop, payments)
    assert payments.counters.duplicates == 0, "the offsets were not taken over"

    renamed = handling(bench, "cashier", "Paid")
    assert "like payments," in on_app(renamed, CHECK, 5), "shop no longer handles Paid"


def test_a_consumer_split_by_topic_assigns_dead_letters_by_their_topic(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    other = replace(bench, topic=create_topic(bench.server, f"{bench.topic}.payment"))  # shares `sent`
    for source in (bench, other):
        send(source, 2)
    consume(handling(bench, "shop", *TYPES, rejects=(0, 4), topics=[bench.topic, other.topic]), 8)
    send(other, 1)

    payments = handling(bench, "payments", *TYPES, topics=[other.topic])
    on_app(payments, printed_split(on_app(payments, CHECK, 5)))
    letters = dict(bench.query("SELECT consumer, topic FROM inbox_dead_letter"))
    assert letters == {"shop": bench.topic, "payments": other.topic}

    on_app(payments, f"dead-letters retry --dsn {from_file(bench.dsn)}")
    finish(bench, handling(bench, "shop", *TYPES), payments)


def test_after_a_split_the_new_consumer_cannot_add_a_topic_that_the_original_has_read(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    other = replace(bench, topic=create_topic(bench.server, f"{bench.topic}.payment"))
    for source in (bench, other):
        send(source, 1)
    consume(handling(bench, "shop", *TYPES, topics=[bench.topic, other.topic]), 4)

    on_app(handling(bench, "payments", "Paid"), SPLIT)
    send(bench, 1)
    consume(handling(bench, "shop", "Placed", topics=[bench.topic, other.topic]), 1)
    assert "like shop" in on_app(
        handling(bench, "payments", "Paid", topics=[bench.topic, other.topic]), CHECK, 5
    )


def test_after_a_split_the_new_consumer_can_start_at_the_end_of_an_additional_topic(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    other = replace(bench, topic=create_topic(bench.server, f"{bench.topic}.payment"), sent=[])
    for source in (bench, other):
        send(source, 1)
    consume(handling(bench, "shop", *TYPES), 2)

    payments = handling(bench, "payments", "Paid", topics=[bench.topic, other.topic], start="latest")
    on_app(payments, SPLIT)
    finish(bench, handling(bench, "shop", "Placed"), payments)


def test_a_consumer_split_during_a_rolling_deployment_applies_each_event_once(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    """The half that keeps the name is deployed before the command is run, and passes events of the other."""
    old, shop = handling(bench, "shop", *TYPES), handling(bench, "shop", "Placed")
    payments = handling(bench, "payments", "Paid")
    with writing(bench):
        consume(old, 10)
        with running(shop):
            until(lambda: shop.counters.processed >= 10)
            with pytest.raises(RenamedConsumer):
                payments.run()
            assert "running" in on_app(payments, SPLIT, 7)
            assert "will read the topics again" in on_app(payments, f"{SPLIT} --dry-run")

        consume(handling(bench, "shop", *TYPES), 1)  # the deployment is rolled back for a while
        on_app(handling(bench, "payments", "Paid"), SPLIT)
        with pytest.raises(RenamedConsumer, match="shop still handles Paid"):
            handling(bench, "shop", *TYPES).run()
    finish(bench, shop, payments)


@pytest.mark.parametrize("ahead", TYPES)
def test_a_consumer_split_can_be_undone_while_one_of_the_consumers_lags(
    bench: Bench, on_app: ApplicationCommands, ahead: str
) -> None:
    send(bench, 3)
    consume(handling(bench, "shop", *TYPES, rejects=(0, 1)), 6)
    on_app(handling(bench, "payments", "Paid"), SPLIT)
    send(bench, 5)
    consume(handling(bench, "shop" if ahead == "Placed" else "payments", ahead), 5)

    old = handling(bench, "shop", *TYPES)
    (undo,) = re.findall("`(.*?)`", on_app(old, CHECK, 5))
    assert "warning" not in on_app(old, undo)
    on_app(old, f"dead-letters retry --dsn {from_file(bench.dsn)}")
    finish(bench, old)

    payments = handling(bench, "payments", "Paid")
    assert "was renamed to shop" in on_app(payments, CHECK, 5)
    on_app(payments, SPLIT)
    assert on_app.document(payments, CHECK)["name"] is None


def test_a_consumer_rename_followed_by_a_split_can_be_undone(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    send(bench, 2)
    oldest = handling(bench, "store", *TYPES)
    consume(oldest, 4)
    consume(bench.applying("mail"), 2)

    shop = handling(bench, "shop", *TYPES)
    assert "in common with store" in on_app(shop, "inbox rename billing:app --from mail", 2)
    (rename,) = re.findall("`(.*?)`", on_app(shop, CHECK, 5))
    assert "warning" not in on_app(shop, rename)
    on_app(handling(bench, "payments", "Paid"), SPLIT)

    oldest = handling(bench, "store", *TYPES)
    report = on_app(oldest, "inbox rename billing:app --from shop")
    assert "will not start yet" in report
    (undo,) = re.findall("`(.*?)`", report)
    assert "start the consumer" in on_app(oldest, undo)
    bench.run("DELETE FROM effect WHERE consumer = 'mail'")
    finish(bench, oldest)


def test_splitting_a_consumer_needs_confirmation_if_both_parts_handle_one_event_type(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    send(bench, 2)
    consume(handling(bench, "shop", *TYPES, rejects=(0,)), 4)
    shop, mail = handling(bench, "shop", *TYPES), bench.applying("mail")
    assert "which both consumers need" in on_app(mail, f"{SPLIT} --yes", 7)

    on_app(shop, f"dead-letters retry --dsn {from_file(bench.dsn)}")
    with running(handling(bench, "shop", *TYPES)):
        until(lambda: len(bench.effects()) == 4)

    shop, mail = handling(bench, "shop", *TYPES), bench.applying("mail")
    assert "shop still has a handler for Placed" in on_app(mail, SPLIT, 2)
    on_app(mail, f"{SPLIT} --yes")

    finish(bench, shop)
    consume(mail, bench.partitions)
    assert sorted(bench.effects("mail")) == [4, 6, 8]
    assert "like shop," in on_app(handling(bench, "store", "Placed", distinct_from=["mail"]), CHECK, 5)


def test_splitting_a_consumer_in_two_is_rejected_if_it_would_lose_events(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    send(bench, 1)
    consume(handling(bench, "shop", *TYPES), 2)

    same_group = handling(bench, "payments", "Paid", kafka={"group.id": f"{bench.topic}.shop"})
    assert 'another "group.id"' in on_app(same_group, SPLIT, 7)
    assert "does not handle any event type" in on_app(handling(bench, "payments", "Viewed"), SPLIT, 1)

    mail = handling(bench, "mail", "Paid", distinct_from=["shop"])
    consume(mail, 1)
    assert "has already run" in on_app(mail, SPLIT, 7)


def test_a_running_consumer_stops_when_its_handler_is_split_off_to_another_consumer(
    bench: Bench,
) -> None:
    send(bench, 1)
    shop = handling(bench, "shop", *TYPES)

    def split_while_running() -> None:
        until(lambda: shop.counters.processed == 2)
        with bench.database.connect() as conn, conn.transaction():
            history = history_of(read_groups(conn, "inbox"))
            conn.execute(
                "INSERT INTO inbox_group (consumer, cluster_id, group_id, starts, handlers, handler_history)"
                " SELECT 'payments', cluster_id, '', starts, handlers, handler_history FROM inbox_group"
            )
            del history[bench.topic, "Paid"]
            write_history(conn, "inbox", "shop", history)
        send(bench, 1)
        until(lambda: not shop.health().alive)

    with pytest.raises(RenamedConsumer), running(shop):
        split_while_running()


def test_splitting_a_job_queue_consumer_in_two_divides_its_jobs_by_event_type(
    bench: Bench, on_app: ApplicationCommands
) -> None:
    def queue(name: str, *types: str) -> DurableInbox:
        kafka = {"bootstrap.servers": bench.server.kafka, "group.id": f"{bench.topic}.{name}"}
        new_program()
        app = DurableInbox(name, kafka=kafka, topics=[bench.topic], dsn=bench.dsn, retry=QUICK)
        for event_type in types:
            app.handler(event_type)(write_effect)
        return app

    old = queue("shop", *TYPES)
    send(bench, 2)
    assert old._receiver is not None
    consume(old._receiver, 4)
    with psycopg.connect(bench.dsn) as conn:
        schema.apply(conn, durable.steps())
        old.put(conn, "Paid", {"n": 5})
        conn.execute("UPDATE inbox_job SET state = 'leased', worker = 1 WHERE queue IS NULL")
        conn.execute("INSERT INTO inbox_worker VALUES (DEFAULT, now(), '-infinity', NULL, 0, 'shop', 'dead')")
    assert "no workers" in on_app(handling(bench, "payments", "Paid"), SPLIT, 7)

    shop, payments = queue("shop", "Placed"), queue("payments", "Paid")
    assert on_app.document(payments, SPLIT)["jobs"] == 3
    payments._new_worker("one", kill=False).run(lambda: payments.counters.done == 3)
    assert sorted(bench.effects()) == [1, 3, 5]
    shop._new_worker("one", kill=False).run(lambda: shop.counters.done == 2)
    assert sorted(bench.effects()) == [0, 1, 2, 3, 5]


def test_a_split_changes_nothing_while_the_decoder_fails(bench: Bench, on_app: ApplicationCommands) -> None:
    def layout(decode: Any) -> RecordLayout:
        return RecordLayout(id="header:id", type="value:type", decode=decode)

    def registry_is_down(raw: bytes) -> None:
        raise ConnectionError("the registry is down")

    for number, event_type in enumerate(TYPES):
        bench.send({"n": number, "type": event_type})
    bench.flush()
    consume(handling(bench, "shop", *TYPES, record=layout(json.loads)), 2)

    assert "cannot decode" in on_app(
        handling(bench, "pay", "Paid", record=layout(registry_is_down)), SPLIT, 1
    )
    assert bench.query("SELECT DISTINCT consumer FROM inbox_group") == [("shop",)]
    on_app(handling(bench, "pay", "Paid", record=layout(json.loads)), SPLIT)
    assert bench.query("SELECT event_id FROM inbox WHERE consumer = 'pay'") == [(bench.sent[1],)]
