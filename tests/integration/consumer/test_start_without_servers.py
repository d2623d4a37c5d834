"""An application starts and stops whether or not the servers of its consumer answer."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import product
from typing import Any

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from fixtures.consumer import Bench, create_topic, write_effect
from outbox_connectors.errors import LoginFailed, UsageError
from outbox_connectors.shared.service.health_port import open_health_port
from outbox_consumers import Consumer, DurableInbox
from outbox_consumers.errors import Failed, InboxUnusable
from outbox_consumers.inbox import job_tables, schema
from outbox_consumers.loop import embedded
from support.commit_cutter import CommitCutter
from support.orms import ONE_OF_EACH, opened
from support.run_length import LONG
from support.waiting import PATIENCE_SECONDS, until

PROMPT_SECONDS = 5.0  # on a busy machine; Kafka's time-outs add up to more than twice as much


@pytest.fixture
def silent_port() -> Iterator[int]:
    """A port that accepts connections and never answers."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


async def reached(condition: Callable[[], object]) -> None:
    await asyncio.to_thread(until, condition)


def status_of(port: int, path: str) -> int:
    with socket.create_connection(("127.0.0.1", port), PATIENCE_SECONDS) as client:
        client.sendall(f"GET {path} HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n".encode())
        return int(client.recv(100).split()[1])


@pytest.mark.parametrize("broker_is", ["refusing", "silent"])
def test_a_consumer_without_kafka_is_alive_but_not_ready_and_stops_promptly(
    bench: Bench, silent_port: int, broker_is: str
) -> None:
    address = f"127.0.0.1:{silent_port if broker_is == 'silent' else 9}"
    app = bench.applying(kafka={"bootstrap.servers": address})

    async def main() -> None:
        began = time.monotonic()
        async with app.running():
            assert time.monotonic() - began < PROMPT_SECONDS
            health = app.health()
            assert (health.alive, health.healthy, health.kafka) == (True, False, False)
            if broker_is == "refusing":
                await reached(lambda: address in (app.health().problem or ""))
            with open_health_port(app._monitored(), "127.0.0.1", 0) as port:
                assert (status_of(port, "/livez"), status_of(port, "/health")) == (200, 503)
            began = time.monotonic()
        assert time.monotonic() - began < PROMPT_SECONDS

    asyncio.run(main())
    assert not app.health().alive
    assert bench.query("SELECT FROM inbox_member") == []  # or the next start would suspect a crash


def test_a_consumer_starts_once_its_database_and_topic_become_available(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(embedded, "RETRY_SECONDS", 0.2)
    bench.topic += ".later"
    app = bench.applying()

    async def main(admin: psycopg.Connection[Any]) -> None:
        admin.execute(f'ALTER DATABASE "{bench.database.name}" ALLOW_CONNECTIONS false'.encode())
        async with app.running():
            await reached(lambda: "PostgreSQL" in (app.health().problem or ""))
            admin.execute(f'ALTER DATABASE "{bench.database.name}" ALLOW_CONNECTIONS true'.encode())
            await reached(lambda: "no such topic" in (app.health().problem or ""))
            assert app.health().alive
            create_topic(bench.server, bench.topic)
            bench.send_many(3)
            await reached(lambda: app.counters.processed == 3 and app.health().healthy)
            assert app.health().problem is None

    with psycopg.connect(bench.server.conninfo(), autocommit=True) as admin:
        asyncio.run(main(admin))
    bench.applied_once()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "orm_kind"),
    list(product([Consumer, DurableInbox], [None, *ONE_OF_EACH]))
    if LONG
    else [
        (Consumer, None),
        (Consumer, "django"),
        (DurableInbox, "sync psycopg2"),
        (DurableInbox, "async asyncpg"),
    ],
)
def test_consumer_startup_recovers_from_a_lost_database_connection_at_any_point(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, kind: type, orm_kind: str | None
) -> None:
    monkeypatch.setattr(embedded, "RETRY_SECONDS", 0.02)
    monkeypatch.setattr(embedded, "START_SECONDS", PATIENCE_SECONDS)
    with psycopg.connect(bench.dsn) as conn:
        schema.apply(conn, job_tables.steps())
    cutter = CommitCutter(bench.server.environ["PGHOST"], int(bench.server.environ["PGPORT"]))

    async def start_is_cut(app: Consumer | DurableInbox, message: int) -> bool:
        cutter.messages_until_cut = message
        async with app.running():
            was_cut, cutter.messages_until_cut = cutter.messages_until_cut <= 0, 0
            await reached(lambda: app.health().problem is None)
        return was_cut

    async def main(app: Consumer | DurableInbox) -> None:
        message = 1
        while await start_is_cut(app, message):
            message += 1
        assert message > 10
        if orm and orm.asynchronous:
            await orm.sessions.kw["bind"].dispose()

    with cutter.running(), ExitStack() as stack:
        dsn = make_conninfo(bench.dsn, port=cutter.port, sslmode="disable", gssencmode="disable")
        orm = stack.enter_context(opened(orm_kind, dsn)) if orm_kind else None
        settings: dict[str, Any] = {"dsn": dsn, "sessions": orm and orm.sessions}
        app = bench.app(**settings) if kind is Consumer else DurableInbox("billing", **settings)
        app.handler("Placed")(orm.handler(lambda held, event: None) if orm else write_effect)
        asyncio.run(main(app))


def test_queued_jobs_are_handled_even_if_kafka_is_unreachable_at_startup(bench: Bench) -> None:
    queue = DurableInbox(
        "billing", dsn=bench.dsn, kafka={"bootstrap.servers": "127.0.0.1:9"}, topics=["orders"]
    )
    queue.handler("Placed")(write_effect)
    with psycopg.connect(bench.dsn) as conn:
        schema.apply(conn, job_tables.steps())
        queue.put(conn, "Placed", {"n": 1})

    async def main() -> None:
        async with queue.running():
            await reached(lambda: queue.counters.done and "Kafka" in (queue.health().problem or ""))
            assert (queue.health().alive, queue.health().healthy) == (True, False)

    asyncio.run(main())


@pytest.mark.parametrize("wrong", ["inbox", "password", "property"])
def test_invalid_consumer_settings_fail_at_startup_even_when_kafka_is_unreachable(
    bench: Bench, wrong: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(embedded, "START_SECONDS", PATIENCE_SECONDS)
    kafka = {"bootstrap.servers": "127.0.0.1:9"}
    cases: dict[str, tuple[dict[str, Any], Any]] = {
        "inbox": ({"table": "missing"}, InboxUnusable),
        "password": ({"dsn": make_conninfo(bench.dsn, password="wrong")}, LoginFailed),
        "property": ({"kafka": kafka | {"fetch.min.bytes": "many"}}, (Failed, UsageError)),
    }
    settings, error = cases[wrong]

    async def main() -> None:
        app: Consumer = bench.applying(**{"kafka": kafka} | settings)
        async with app.running():
            pytest.fail("entered")

    with pytest.raises(error):
        asyncio.run(main())


@pytest.mark.slow
def test_a_running_consumer_reports_unhealthy_during_a_kafka_outage(bench: Bench) -> None:
    app = bench.applying()

    async def main() -> None:
        try:
            async with app.running():
                await reached(lambda: app.health().healthy)
                bench.server.kill("kafka")
                await reached(lambda: not app.health().kafka)
                assert (app.health().alive, app.health().healthy) == (True, False)
                began = time.monotonic()
            assert time.monotonic() - began < PROMPT_SECONDS
        finally:
            bench.server.start("kafka")

    asyncio.run(main())
