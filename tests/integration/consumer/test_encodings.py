"""In a database of any encoding, no header, error text or HTTP answer blocks a partition or a worker."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psycopg
import pytest
from psycopg import sql

from fixtures.consumer import QUICK, RecordHeaders, make_bench, running
from fixtures.stack import Database, Stack
from fixtures.webhooks import SECRET, Hooks
from outbox_connectors.shared.text.masking import Secret
from outbox_consumers import DurableInbox, Event, Reject, durable
from outbox_consumers.errors import UsageError
from outbox_consumers.failures import dead_letter
from outbox_consumers.inbox import schema
from outbox_consumers.webhooks import Endpoints, webhook_tables
from outbox_pipeline.servers import postgres
from support.waiting import until
from support.webhook_receivers import receiving, response

KIND = "Größe€"
UGLY = "Łódź € \0 \ud800"


class Unprintable(Reject):
    def __str__(self) -> str:
        raise RuntimeError


@pytest.fixture(params=["SQL_ASCII", "LATIN1", "UTF8"])
def encoded(database: Database, request: pytest.FixtureRequest) -> Iterator[psycopg.Connection[Any]]:
    """A connection to the test's database, which is created again in another encoding."""
    name, encoding = sql.Identifier(database.name), sql.Literal(request.param)
    with psycopg.connect(database.server.conninfo(), autocommit=True) as conn:
        conn.execute(sql.SQL("DROP DATABASE {} (FORCE)").format(name))
        conn.execute(
            sql.SQL("CREATE DATABASE {} ENCODING {} LOCALE 'C' TEMPLATE template0").format(name, encoding)
        )
    with psycopg.connect(database.conninfo, autocommit=True, client_encoding="UTF8") as conn:
        schema.apply(conn, schema.steps() + durable.steps() + webhook_tables.steps())
        yield conn


def test_failed_events_are_stored_with_their_exact_bytes_in_any_database_encoding(
    broker: Stack, database: Database, encoded: psycopg.Connection[Any], pipeline_name: str
) -> None:
    bench = make_bench(broker, database, pipeline_name, partitions=1)
    app = bench.app()
    handled: list[Event] = []

    @app.handler(KIND, on_failure="park")
    def fail(conn: psycopg.Connection[Any], event: Event) -> None:
        if event.data < 2:
            raise (Reject(UGLY), Unprintable())[event.data]
        if event.attempt < 3:
            raise ValueError(UGLY)
        handled.append(event)

    headers: RecordHeaders = [
        ("event_type", KIND.encode()),
        ("€", "€".encode()),
        ("outbox_exact_type", b"\xff"),
    ]
    for number in range(3):
        bench.send(number, key="Łódź", headers=headers)
    bench.flush()
    with running(app):
        until(lambda: handled)
    letters = dead_letter.find(encoded, dead_letter.DeadLetterFilter(), "inbox")
    events = [*map(dead_letter.event_of, letters), *handled]
    assert [(e.type, e.key, e.record_headers) for e in events] == [(KIND, "Łódź", headers)] * 3
    assert ("Łódź" in letters[0]["error"]) == (encoded.info.parameter_status("server_encoding") == "UTF8")


def test_job_with_a_non_ascii_type_and_error_is_stored_in_any_database_encoding(
    database: Database, encoded: psycopg.Connection[Any]
) -> None:
    jobs = DurableInbox("billing", dsn=database.conninfo, retry=QUICK)

    @jobs.handler(KIND, max_attempts=2)
    def fail(conn: psycopg.Connection[Any], event: Event) -> None:
        raise ValueError(UGLY)

    jobs.put(encoded, KIND, "€", key="€", headers={"€": "€"}, allow_autocommit=True)
    with ThreadPoolExecutor() as threads:
        work = threads.submit(jobs.work)
        try:
            until(lambda: work.done() or jobs.dead(encoded))
        finally:
            jobs.stop()
        work.result()
    (dead,) = jobs.dead(encoded)
    assert (dead.event.type, dead.event.headers, dead.attempts) == (KIND, {"€": "€"}, 2)


def test_webhook_with_a_non_ascii_type_and_response_works_in_any_database_encoding(
    database: Database, encoded: psycopg.Connection[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WEBHOOK_SECRETS", SECRET)
    with receiving() as receiver:
        hooks = Hooks(database.conninfo, encoded, Endpoints(encoded), receiver)
        hooks.add()
        refusal = response(500, body="€ \0".encode() + b"\xff")
        receiver.answer = lambda request: refusal if len(receiver.requests) == 1 else 200
        assert hooks.app().publish(encoded, KIND, "€") == 1
        hooks.deliver()
    assert hooks.log("status") == [500, 200]
    assert receiver.requests[-1].event["type"] == KIND
    with (
        psycopg.connect(database.conninfo, client_encoding="SQL_ASCII") as conn,
        pytest.raises(UsageError, match="client_encoding=UTF8"),
    ):
        hooks.app().publish(conn, KIND)


def test_cli_connections_decode_text_even_with_sql_ascii_client_encoding(
    database: Database, encoded: psycopg.Connection[Any]
) -> None:
    dsn = Secret(f"{database.conninfo} client_encoding=SQL_ASCII")
    with postgres.connect(dsn, application_name="test") as conn:
        assert conn.execute("SELECT 'Größe'::text").fetchall() == [("Größe",)]
