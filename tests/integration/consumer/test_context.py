"""What a handler sees of the writer's names and headers, and what the events that it writes inherit."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any
from uuid import UUID

import psycopg
import pytest
from confluent_kafka import Message

from fixtures.consumer import Bench
from fixtures.stack import Database
from outbox_connectors.definition_file.loading import loads
from outbox_connectors.record import WRITTEN
from outbox_consumers import Consumer, DurableInbox, Event, claim, inbox_script
from outbox_consumers.webhooks import Endpoints, Webhooks
from outbox_pipeline import outbox
from outbox_pipeline.frameworks import ddl
from outbox_pipeline.testing import written
from support import pages
from support.waiting import until
from unit.connectors.definitions import MINIMAL

ORDER: Any = {"aggregate_type": "order", "aggregate_id": 42, "event_type": "Placed"}
INVOICE: Any = {"aggregate_type": "invoice", "aggregate_id": 1, "event_type": "Issued"}
PAGE = "how-to/write/headers"


@pytest.fixture
def conn(database: Database) -> Iterator[psycopg.Connection]:
    definition = loads(f"{MINIMAL}\n{pages.code(PAGE, 'yaml')[0]}", source="", environ={})
    with psycopg.connect(database.conninfo) as conn:
        conn.execute(ddl.outbox_script(definition).encode())
        conn.execute(inbox_script().encode())
        conn.commit()
        yield conn


@pytest.fixture
def app(database: Database) -> Consumer:
    return Consumer("billing", kafka={"bootstrap.servers": "nowhere"}, topics=["t"], dsn=database.conninfo)


def context(conn: psycopg.Connection) -> list[tuple[str | None, str | None]]:
    return [(event.correlation_id, event.causation_id) for event in written(conn)]


def test_events_written_by_a_handler_inherit_correlation_and_causation_ids_by_default(
    app: Consumer, conn: psycopg.Connection
) -> None:
    @app.handler("Placed")
    def placed(conn: psycopg.Connection, event: Event) -> None:
        assert (event.aggregate_type, event.aggregate_id) == ("order", "42")
        outbox.add(conn, {}, **INVOICE)
        outbox.add_many(conn, [outbox.event({}, correlation_id="own", **INVOICE)])
        outbox.add(conn, {}, correlation_id="", causation_id="", **INVOICE)

    cause = outbox.event({}, correlation_id="checkout-7", **ORDER)
    assert app.test([cause], conn).processed == 1
    outbox.add(conn, {}, **INVOICE)
    assert context(conn) == [
        ("checkout-7", str(cause.id)),
        ("own", str(cause.id)),
        (None, None),
        (None, None),
    ]


@pytest.mark.parametrize("correlation_id", [None, b"", b"\xff", b"\0", b"x" * 256])
def test_events_written_by_a_handler_use_the_handled_event_id_as_fallback_correlation_id(
    app: Consumer, conn: psycopg.Connection, correlation_id: bytes | None
) -> None:
    @app.handler("Placed")
    def placed(conn: psycopg.Connection, event: Event) -> None:
        assert event.aggregate_type == "order"  # from the topic, since the record has no such header
        outbox.add(conn, {}, **INVOICE)

    cause = str(outbox.new_id())
    headers: Any = [("id", cause.encode()), ("event_type", b"Placed"), ("correlation_id", correlation_id)]
    event = Event._from_message(Message("outbox.event.order", 0, 0, b"42", b"{}", headers))
    assert app.test([event], conn).processed == 1
    assert context(conn) == [(cause, cause)]


def test_events_written_by_a_batch_handler_inherit_no_correlation_or_causation_id(
    app: Consumer, conn: psycopg.Connection
) -> None:
    @app.batch_handler("Placed")
    def placed(conn: psycopg.Connection, events: list[Event]) -> None:
        outbox.add(conn, {}, **INVOICE)

    assert app.test([Event("Placed", {}, correlation_id="c")], conn).processed == 1
    assert context(conn) == [(None, None)]


def test_correlation_id_passes_from_an_event_through_a_queued_job_to_the_events_it_writes(
    app: Consumer, conn: psycopg.Connection, database: Database
) -> None:
    jobs, job_id = DurableInbox("mail", dsn=database.conninfo), UUID(int=5)

    @app.handler("Placed")
    def placed(conn: psycopg.Connection, event: Event) -> None:
        jobs.put(conn, "Mail", {}, id=job_id)

    @jobs.handler("Mail")
    async def mail(conn: psycopg.AsyncConnection, event: Event) -> None:
        await outbox.add_async(conn, {}, **INVOICE)

    assert app.test([Event("Placed", {}, correlation_id="c")], conn).processed == 1
    conn.commit()

    async def work() -> None:
        async with jobs.running():
            await asyncio.to_thread(until, lambda: context(conn), "the job's event")

    asyncio.run(work())
    assert context(conn) == [("c", str(job_id))]


def test_documented_handler_that_compares_versions_ignores_an_out_of_order_event(
    app: Consumer, conn: psycopg.Connection
) -> None:
    conn.execute(pages.code(PAGE, "sql")[0].encode())
    write, handle = pages.code(PAGE, "python")[:2]
    conn.execute("CREATE TABLE orders (id int, status text, version int)")
    conn.execute("INSERT INTO orders VALUES (42, 'new', 8)")
    for status in ("paid", "shipped"):
        exec(write, {"conn": conn, "outbox": outbox, "status": status})
    exec(handle, {"app": app})
    assert app.test(written(conn)[::-1], conn).processed == 2
    assert conn.execute("SELECT * FROM order_status").fetchall() == [("eu", "42", "shipped", 10)]


def add_tenant_with_tables_like_ours(conn: psycopg.Connection) -> None:
    """Migrations that run in each tenant's schema leave such tables, which nobody reads."""
    conn.execute("CREATE SCHEMA tenant_acme; SET LOCAL search_path = tenant_acme")
    conn.execute(inbox_script(webhooks=True).encode())
    conn.execute("CREATE TABLE outbox (LIKE public.outbox INCLUDING ALL)")
    conn.commit()


def test_tenant_middleware_from_the_guide_passes_the_tenant_to_new_events_and_jobs(
    app: Consumer, conn: psycopg.Connection, database: Database
) -> None:
    add_tenant_with_tables_like_ours(conn)
    jobs, seen = DurableInbox("mail", dsn=database.conninfo), []
    recipe = pages.example("how-to/consume/middleware", "Use the tenant's schema", app=app)
    pages.example("how-to/consume/middleware", "Pass the tenant on", app=app, outbox=outbox, jobs=jobs)
    jobs.middleware(recipe["tenant_schema"])

    @jobs.handler("SendInvoice")
    def send(conn: psycopg.Connection, event: Event) -> None:
        seen.append(conn.execute("SHOW search_path").fetchone())

    assert app.test([Event("OrderPlaced", {}, key="42", headers={"tenant": "acme"})], conn).errors == []
    assert [event.headers for event in written(conn)] == [{"tenant": "acme"}]
    assert jobs.test(conn=conn).processed == 1
    assert seen == [("tenant_acme",)]


@pytest.mark.parametrize("search_path", ["tenant_acme", "pg_catalog"])
@pytest.mark.parametrize("runner", ["consumer", "worker"])
def test_inbox_and_outbox_tables_are_found_when_a_handler_changes_the_search_path(
    bench: Bench, conn: psycopg.Connection, runner: str, search_path: str
) -> None:
    conn.execute(inbox_script(webhooks=True).encode())
    conn.execute(inbox_script("mail").encode())
    Endpoints(conn).add("crm", "https://example.com/hook", events=["*"], secret="${env:SECRET}")
    add_tenant_with_tables_like_ours(conn)
    mail, hooks = DurableInbox("mail", table="mail"), Webhooks("hooks")
    described = outbox.OutboxTable("outbox", {column.name: column.name for column in WRITTEN})
    worker = DurableInbox("billing", dsn=bench.dsn, table="public.inbox")
    app = bench.app() if runner == "consumer" else worker

    @app.handler("Placed")
    def placed(conn: psycopg.Connection, event: Event) -> None:
        conn.execute("SELECT set_config('search_path', %s, true)", (search_path,))
        mail.put(conn, "Mail", id=event.id)
        hooks.publish(conn, "Placed", id=event.id)
        claim(conn, "own", event.id)
        outbox.add(conn, {}, table="outbox", **INVOICE)
        outbox.add_many(conn, [outbox.event({}, **INVOICE)], table=described)

    async def work() -> None:
        async with app.running():
            await asyncio.to_thread(until, lambda: bench.query("TABLE outbox"), "the handler's events")

    if app is worker:
        worker.put(conn, "Placed", id=UUID(int=5))
        conn.commit()
    else:
        bench.send_many(1)
    asyncio.run(work())
    tables = ("outbox", "mail", "mail_job", "inbox_job")
    assert [len(bench.query(f"TABLE {table}")) for table in tables] == [2, 1, 1, 1]
    assert bench.query("SELECT consumer FROM inbox ORDER BY 1") == [("billing",), ("hooks",), ("own",)]
