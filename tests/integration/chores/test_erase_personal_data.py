"""docs/how-to/operate/erase-personal-data.md leaves no copy in PostgreSQL, no alarm and no missing event."""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterator
from typing import Final

import pytest
from psycopg import sql

from fixtures.consumer import Bench, running
from fixtures.stack import Database
from fixtures.webhooks import Hooks
from outbox_consumers import Event, Reject, RetryStrategy
from outbox_pipeline import outbox
from support import pages
from support.chores import execute, follow, on_kafka, service
from support.harness import Pipeline
from support.waiting import until
from support.webhook_receivers import response

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_apply")]

PAGE = "how-to/operate/erase-personal-data"
AUDIT, DISCARD, ANNOUNCE = pages.code(PAGE, "sh")
DELETE_ROWS, DELETE_LOG, DELETE_JOBS = pages.code(PAGE, "sql")
ERASED, KEPT = "Ada Lovelace", "Grace Hopper"
# The order has the same id as the customer who is erased.
AGGREGATES = (("customer", "7", KEPT), ("order", "42", KEPT), ("customer", "42", ERASED))
DROP_SLOT: Final = (
    "SELECT pg_drop_replication_slot({slot}) FROM pg_replication_slots "
    "WHERE slot_name = {slot} AND NOT active"
)


def tables_with(database: Database, name: str) -> set[str]:
    """Search every column of every table and its statistics for a name, also where it is stored as bytes."""
    pattern = f"{name}|{name.encode().hex()}"
    with database.connect() as conn:
        sampled = "SELECT tablename FROM pg_stats AS s WHERE schemaname = 'public' AND s::text ~ %s"
        found = {table for (table,) in conn.execute(sampled, [pattern])}
        for (table,) in conn.execute(
            "SELECT tablename FROM pg_tables WHERE schemaname = 'public'"
        ).fetchall():
            search = sql.SQL("SELECT FROM {} AS t WHERE t::text ~ %s").format(sql.Identifier(table))
            if conn.execute(search, [pattern]).rowcount:
                found.add(table)
    return found


def write_all(pipeline: Pipeline) -> None:
    with pipeline.site.database.connect() as conn, conn.transaction():
        for kind, key, name in AGGREGATES:
            for event_type in ("Named", "Moved"):
                data = {"name": name}
                outbox.add(conn, data, aggregate_type=kind, aggregate_id=key, event_type=event_type)


def verdict(pipeline: Pipeline) -> str:
    status = pipeline.run("--json", "status", "--interval", "0.2").document()
    return "ok" if status["severity"] == "ok" else f"{status['verdict']}: {status['cause']}"


@pytest.fixture
def shop(untouched: Pipeline) -> Iterator[Pipeline]:
    pipeline = untouched.changed(kafka={"aggregates": {"customer": {}}}, watch={"heartbeat_interval": "1s"})
    yield pipeline
    pipeline.run("destroy", "--yes", "--data")


def erases_rows(shop: Pipeline, deleted: list[str]) -> None:
    follow(shop, AUDIT)
    shop.run("status", "--interval", "0.2")  # the checkpoint has seen the rows, the newest included
    before = on_kafka(shop)
    execute(shop, "ANALYZE")

    assert execute(shop, DELETE_ROWS) == deleted
    assert tables_with(shop.site.database, ERASED) == set()

    assert verdict(shop) == "ok"
    audit = shop.run("--json", "audit")
    assert (audit.code, audit.document()["written"], audit.document()["missing"]) == (0, 4, [])
    follow(shop, "outboxctl recover")
    shop.run("replay", "--aggregate", "customer", "42", "--reason", "a test")
    assert verdict(shop) == "ok"
    assert on_kafka(shop) == before


def test_personal_data_erased_from_a_debezium_outbox_is_not_republished_by_recover(shop: Pipeline) -> None:
    follow(shop, "outboxctl apply")
    write_all(shop)
    with service(shop, "watch", "--heartbeat-only"):
        erases_rows(shop, ["outbox: 2 rows deleted"])

        shop.run("connectors", "stop")
        until(lambda: shop.sql(DROP_SLOT), "the release of the slot")
        before = on_kafka(shop)
        follow(shop, "outboxctl recover")
        assert on_kafka(shop) == before

        follow(shop, ANNOUNCE)
        follow(shop, AUDIT)
        assert on_kafka(shop).total() == before.total() + 1


def test_erasure_guide_removes_personal_data_from_the_relay_history_table(shop: Pipeline) -> None:
    follow(shop, "outboxctl relay --init --stripes 1")
    write_all(shop)
    follow(shop, "outboxctl relay --until-empty")
    with service(shop, "relay"):
        until(lambda: verdict(shop) == "ok", "the relay works")
        deleted = ["outbox: 0", "outbox_history: 2", "outbox_dead_letter: 0"]
        erases_rows(shop, [f"{line} rows deleted" for line in deleted])


def test_erasure_guide_removes_relay_dead_letters_and_the_rows_they_block(untouched: Pipeline) -> None:
    shop = untouched.changed(kafka={"aggregates": {"customer": {"config": {"max.message.bytes": "5000"}}}})
    follow(shop, "outboxctl relay --init --stripes 1")
    with shop.site.database.connect() as conn, conn.transaction():
        large = {"name": ERASED, "photo": secrets.token_hex(20_000)}
        outbox.add(conn, large, aggregate_type="customer", aggregate_id="42", event_type="Named")
    write_all(shop)
    assert shop.run("relay", "--until-empty").code == 4
    assert tables_with(shop.site.database, ERASED) == {"outbox", "outbox_dead_letter"}

    with service(shop, "relay"):
        until(lambda: verdict(shop).startswith("relay_dead_letters"), "the relay runs")
        assert shop.run("--json", "audit", "--settle", "1").document()["waiting"] == 2
        execute(shop, DELETE_ROWS)
        assert tables_with(shop.site.database, ERASED) == set()
        until(lambda: verdict(shop) == "ok", "the alarm ends")
        follow(shop, AUDIT)
    assert on_kafka(shop).total() == 4
    follow(shop, "outboxctl destroy --yes --data")


def test_erasure_guide_removes_personal_data_from_inbox_and_webhook_tables(
    bench: Bench, hooks: Hooks, untouched: Pipeline
) -> None:
    people = {"7": KEPT, "42": ERASED}

    # A consumer with a dead letter and two parked events of each person.
    billing = bench.app(retry=RetryStrategy(wait=3600, exponential_wait=0))

    @billing.handler("Named")
    def reject(_: object, event: Event) -> None:
        raise Reject(event.data["name"])

    @billing.handler("Moved", on_failure="park")
    def fail(_: object, event: Event) -> None:
        raise ValueError(event.data["name"])

    for key, name in people.items():
        for kind in ("Named", "Moved", "Moved"):
            bench.send({"name": name}, kind=kind, key=key)
    bench.flush()
    with running(billing):
        until(lambda: len(bench.query("SELECT FROM inbox_job")) == 4, "the parked events")

    # A delivered and a dead webhook of each, which are a finished and a dead job.
    hooks.add("content")
    hooks.add("strict")
    hooks.receiver.answer = lambda request: (
        response(422, body=request.body) if request.endpoint == "strict" else 200
    )
    for key, name in people.items():
        hooks.publish({"name": name}, key=key)
    hooks.deliver()
    copies = {"inbox_dead_letter", "inbox_job", "inbox_webhook_attempt"}
    assert tables_with(bench.database, ERASED) >= copies
    hooks.conn.execute("ANALYZE")

    hooks.conn.execute(DELETE_LOG.encode())
    (untouched.folder / "dsn").write_text(bench.dsn)
    *discards, listing = (
        f"{line.replace('shop.event.customer', bench.topic)} --dsn @{untouched.folder}/dsn"
        for line in DISCARD.splitlines()
    )
    follow(untouched, "\n".join(discards))
    (webhook,) = json.loads(follow(untouched, f"{listing} --json"))
    follow(untouched, f"{listing.replace('list', 'discard', 1)} --id {webhook['event_id']} --yes")
    hooks.conn.execute(DELETE_JOBS.encode())

    assert tables_with(bench.database, ERASED) == set()
    assert tables_with(bench.database, KEPT) >= copies
