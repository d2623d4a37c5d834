"""What role, database or environment set for a session changes nothing that the product relies on."""

from __future__ import annotations

import socket
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import psycopg
import pytest
from psycopg import sql

from fixtures.consumer import Bench, running
from fixtures.consumer import write_effect as write_bench_effect
from fixtures.relay import Relayed
from outbox_connectors.shared.text.masking import Secret
from outbox_consumers import Event
from outbox_consumers.durable.lease import _connect as lease_session
from outbox_consumers.durable.registered_worker import WorkerConnection
from outbox_consumers.handlers.database import BookkeepingConnection, Database
from outbox_pipeline import outbox
from outbox_pipeline.live_pipeline import Pipeline
from outbox_pipeline.servers import postgres
from outbox_pipeline.servers.postgres import catalog
from outbox_pipeline.switching import cutover
from outbox_pipeline.watch.sources.sample import PostgresSample
from outbox_pipeline.watch.sources.sampling import Sampler
from support.durable_workers import JobDatabase, finish, new_inbox, write_effect
from support.waiting import until

# Sessions that begin from here on have them.
HOSTILE = {
    "default_transaction_isolation": "serializable",
    "DateStyle": "German",
    "IntervalStyle": "sql_standard",
    "TimeZone": "Asia/Kathmandu",
    "bytea_output": "escape",
    "extra_float_digits": "-15",
    "idle_session_timeout": "700ms",
    "statement_timeout": "60s",
    "standard_conforming_strings": "on",
    "xmlbinary": "hex",
}


def spoil(conn: psycopg.Connection[Any]) -> None:
    """Let the database greet new sessions with unusual settings."""
    name = sql.Identifier(conn.info.dbname)
    for setting, value in HOSTILE.items():
        statement = sql.SQL("ALTER DATABASE {} SET {} = {}")
        conn.execute(statement.format(name, sql.Identifier(setting), sql.Literal(value)))


def test_recover_and_switch_account_for_rows_committed_while_they_wait_for_a_writer(relayed: Relayed) -> None:
    """With a snapshot from before, rows would be behind the fence and before the slot: nobody's."""
    definition = relayed.definition
    with relayed.connect() as writer, relayed.connect() as eye:
        spoil(eye)
        eye.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", (definition.postgres.slot,))
        with postgres.connect_as_admin(definition, "test") as conn, ThreadPoolExecutor(1) as aside:
            with writer.transaction():
                writer.execute("LOCK TABLE outbox IN ROW EXCLUSIVE MODE")
                said: list[str] = []
                placed = aside.submit(cutover.establish, Pipeline(conn, definition, said.append))
                until(lambda: said, "the cutover waits for the writer")
                outbox.add_many(writer, relayed.events([f"k{n}" for n in range(5)]))
            last = placed.result()
        row = eye.execute("SELECT max(position), count(*) FROM outbox").fetchone()
        eye.execute("SELECT pg_drop_replication_slot(%s)", (definition.postgres.slot,))
    assert row == (last, 5)


@pytest.mark.slow
def test_the_relay_works_with_unusual_database_session_defaults(relayed: Relayed) -> None:
    relayed.write(200)
    with relayed.connect() as conn:
        spoil(conn)
    relayed.until_empty("--workers", "2")
    relayed.write(50)
    relayed.until_empty()
    assert relayed.ledger().clean


def test_an_inactive_slot_can_be_inspected_despite_unusual_postgres_session_defaults(
    relayed: Relayed,
) -> None:
    """PostgreSQL 17 and later say since when: a date, which psycopg reads in ISO style only."""
    name = relayed.definition.postgres.slot
    with relayed.connect() as conn:
        spoil(conn)
        conn.execute("SELECT pg_create_logical_replication_slot(%s, 'pgoutput')", (name,))
    with postgres.connect_as_admin(relayed.definition, "test") as conn:
        found = catalog.read_slot(conn, name)
        time.sleep(1.5)  # twice the time after which the database ends an idle session
        conn.execute("SELECT pg_drop_replication_slot(%s)", (name,))
    assert found is not None
    assert not found.active


def test_watch_keeps_its_database_session_despite_a_short_idle_timeout(relayed: Relayed) -> None:
    with relayed.connect() as conn:
        spoil(conn)
    with closing(Sampler.of(relayed.definition, only_postgres=True)) as sampler:
        for _ in range(2):
            assert isinstance(sampler.take().postgres, PostgresSample)
            time.sleep(1.5)


def test_a_consumer_works_with_unusual_database_session_defaults(bench: Bench) -> None:
    app = bench.app()
    failed: list[uuid.UUID] = []

    @app.handler("Placed", on_failure="park")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        if event.data["n"] == 3 and not failed:
            failed.append(event.id)
            raise ValueError("once")
        write_bench_effect(conn, event)

    with bench.database.connect() as conn:
        spoil(conn)
    bench.send_many(40)
    bench.flush()
    with running(app):
        until(lambda: len(bench.effects()) == 40, "every event")
    assert failed
    bench.applied_once()
    bench.applied_in_order()


def test_a_slow_inbox_job_runs_only_once_despite_a_short_postgres_idle_timeout(jobs_db: JobDatabase) -> None:
    durable = new_inbox(jobs_db.dsn)
    begun: list[uuid.UUID] = []

    @durable.handler("Work")
    def work(conn: psycopg.Connection[Any], event: Event) -> None:
        begun.append(event.id)
        time.sleep(1.5)
        write_effect(conn, event)

    jobs_db.add_jobs(1)
    with psycopg.connect(jobs_db.dsn, autocommit=True) as conn:
        spoil(conn)
    finish(jobs_db, durable)
    assert len(begun) == 1
    jobs_db.assert_applied_once_in_order()


SILENT: dict[str, Callable[[JobDatabase], psycopg.Connection[Any]]] = {
    "command": lambda jobs_db: postgres.connect(Secret(jobs_db.dsn), application_name="test"),
    "consumer": lambda jobs_db: BookkeepingConnection(where(jobs_db)).connection(),
    "worker": lambda jobs_db: WorkerConnection(where(jobs_db)).connection(),
    "lease": lambda jobs_db: lease_session(where(jobs_db)),
}


def where(jobs_db: JobDatabase) -> Database:
    return Database(Secret(jobs_db.dsn), "work", "inbox")


@pytest.mark.parametrize("kind", SILENT)
def test_database_connections_set_tcp_keepalive_and_user_timeout(jobs_db: JobDatabase, kind: str) -> None:
    with (
        closing(SILENT[kind](jobs_db)) as conn,
        socket.fromfd(conn.fileno(), socket.AF_INET, socket.SOCK_STREAM) as found,
    ):
        assert found.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 60_000
        assert found.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 30
        assert found.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL) == 10
