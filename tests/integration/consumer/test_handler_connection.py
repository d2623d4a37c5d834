"""A handler's connection with threads, libpq's own interface, pipelines and OpenTelemetry."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final

import psycopg
import pytest
from opentelemetry.instrumentation.psycopg import PsycopgInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from psycopg import sql

from fixtures.consumer import Bench, running
from outbox_consumers import Event, Timeouts
from outbox_consumers.handlers.pool import Pool
from outbox_pipeline.servers.postgres.guarded_connection import GuardedConnection
from support.durable_workers import SHORT_LEASE, JobDatabase, finish, new_inbox, running_workers
from support.ordinary_handlers import AsyncConn, Conn
from support.waiting import until

INSERT: Final = "INSERT INTO effect (event_id, key, n) VALUES (%s, '', 0)"
INSERT_FOR_LIBPQ: Final = b"INSERT INTO effect (event_id, consumer) VALUES ($1, 'billing')"


# -- Threads ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("pool_size", [1, 3])
def test_threads_started_by_a_handler_share_one_connection_and_transaction(
    jobs_db: JobDatabase, monkeypatch: pytest.MonkeyPatch, pool_size: int
) -> None:
    request = Pool.request

    def slow_request(*arguments: Any) -> Any:
        time.sleep(0.02)  # so that the other threads always arrive meanwhile
        return request(*arguments)

    monkeypatch.setattr(Pool, "request", slow_request)
    durable = new_inbox(jobs_db.dsn, concurrency=pool_size, pool_size=pool_size)

    @durable.handler("Work")
    def work(conn: Conn, event: Event) -> None:
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(lambda _: conn.execute(INSERT, [event.id]), range(4)))
        if event.attempt == 1:
            raise LookupError

    jobs_db.add_jobs(6)
    finish(jobs_db, durable)
    by_job = "SELECT count(*), count(DISTINCT xmin::text) FROM effect GROUP BY event_id"
    assert jobs_db.query(by_job) == [(4, 1)] * 6


@pytest.mark.parametrize("raises", [True, False])
def test_database_writes_of_a_thread_that_outlasts_its_handler_are_not_committed(
    jobs_db: JobDatabase, raises: bool
) -> None:
    durable, sending = new_inbox(jobs_db.dsn), threading.Event()

    class SlowDumper(psycopg.adapt.Dumper):
        def dump(self, obj: Event) -> bytes:
            sending.set()
            time.sleep(0.3)
            return str(obj.id).encode()

    with ThreadPoolExecutor() as threads:

        @durable.handler("Work")
        def work(conn: Conn, event: Event) -> None:
            conn.execute(INSERT, [event.id])
            if event.attempt == 1:
                cursor = conn.cursor()
                cursor.adapters.register_dumper(Event, SlowDumper)
                threads.submit(cursor.execute, INSERT, [event])
                sending.wait()
                if raises:
                    raise LookupError

        jobs_db.add_jobs(1)
        finish(jobs_db, durable)
    jobs_db.assert_applied_once_in_order()


# -- pgconn ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("asynchronous", [False, True])
@pytest.mark.parametrize(("concurrency", "pool_size"), [(1, 1), (6, 2)])
def test_a_handler_write_through_raw_libpq_is_part_of_the_event_transaction(
    bench: Bench, asynchronous: bool, concurrency: int, pool_size: int
) -> None:
    app = bench.app(concurrency=concurrency, pool_size=pool_size)

    def writes(conn: Any, event: Event) -> None:
        conn.pgconn.exec_params(INSERT_FOR_LIBPQ, [str(event.id).encode()])
        if event.attempt == 1:
            raise LookupError

    async def awaits(conn: AsyncConn, event: Event) -> None:
        writes(conn, event)
        await asyncio.sleep(0.01)

    app.handler("Placed")(awaits if asynchronous else writes)
    bench.send_many(12)
    with running(app):
        until(lambda: app.counters.processed == 12)
    bench.applied_once()
    assert app.counters.failures == 12  # a busy pool is no failure


@pytest.mark.parametrize("unnoticed", [False, True])
def test_a_job_commits_atomically_with_writes_made_through_raw_libpq(
    jobs_db: JobDatabase, unnoticed: bool
) -> None:
    """`conn.info.pgconn` does not begin our transaction, so only the server knows that there is one."""
    durable = new_inbox(jobs_db.dsn)

    @durable.handler("Work")
    def work(conn: Conn, event: Event) -> None:
        pgconn = conn.info.pgconn if unnoticed else conn.pgconn
        if pgconn.transaction_status == psycopg.pq.TransactionStatus.IDLE:  # as a driver would do
            pgconn.exec_(b"BEGIN")
        pgconn.exec_((INSERT % f"'{event.id}'").encode())

    jobs_db.add_jobs(3)
    finish(jobs_db, durable)
    jobs_db.assert_applied_once_in_order()


def test_inspecting_the_handler_connection_does_not_start_a_transaction(jobs_db: JobDatabase) -> None:
    durable, statuses = new_inbox(jobs_db.dsn), []

    @durable.handler("Work")
    def work(conn: Conn, event: Event) -> None:
        _ = conn.cursor(), conn.closed, conn.broken, repr(conn), sql.Identifier("a").as_string(conn)
        statuses.append(conn.info.transaction_status.name)
        conn.execute(sql.SQL("SET TRANSACTION ISOLATION LEVEL {}").format(sql.SQL("SERIALIZABLE")))

    jobs_db.add_jobs(1)
    finish(jobs_db, durable)
    assert (statuses, jobs_db.states()) == (["IDLE"], {})


def test_an_async_handler_can_set_the_serializable_isolation_level(jobs_db: JobDatabase) -> None:
    durable, levels = new_inbox(jobs_db.dsn), []

    @durable.handler("Work", max_attempts=1)
    async def work(conn: AsyncConn, event: Event) -> None:
        await conn.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        levels.append(await (await conn.execute("SHOW transaction_isolation")).fetchone())
        await conn.execute(INSERT, [event.id])

    jobs_db.add_jobs(1)
    finish(jobs_db, durable)
    assert (levels, jobs_db.states()) == ([("serializable",)], {})


# -- Timeouts.idle ---------------------------------------------------------------------------------------


def executemany(conn: Any, event: Event, **options: Any) -> Any:
    return conn.cursor().executemany(INSERT + " RETURNING n", [[event.id]], **options)


def pipeline(conn: Conn, event: Event) -> None:
    with conn.pipeline():
        conn.execute(INSERT + " RETURNING n", [event.id]).fetchone()


def failing_in_the_client(conn: Conn, event: Event) -> None:
    with suppress(psycopg.ProgrammingError):
        conn.execute(INSERT, [object()])


async def async_pipeline(conn: AsyncConn, event: Event) -> None:
    with suppress(LookupError):
        async with conn.pipeline():
            await conn.execute(INSERT, [event.id])
            raise LookupError


LAST_STATEMENTS: Final[dict[str, Callable[[Any, Event], Any]]] = {
    "executemany": executemany,
    "returning": lambda conn, event: executemany(conn, event, returning=True),
    "pipeline": pipeline,
    "failing in the client": failing_in_the_client,
    "async executemany": executemany,
    "async returning": lambda conn, event: executemany(conn, event, returning=True),
    "async pipeline": async_pipeline,
}


@pytest.mark.parametrize("last", LAST_STATEMENTS)
def test_idle_transaction_timeout_still_applies_after_psycopg_pipeline_mode(bench: Bench, last: str) -> None:
    app, ended = bench.app(timeouts=Timeouts(idle=0.2)), threading.Event()

    def freeze(session: int) -> None:
        until(lambda: not bench.query("SELECT FROM pg_stat_activity WHERE pid = %s", session))
        ended.set()

    def blocks(conn: Conn, event: Event) -> None:
        if not ended.is_set():
            LAST_STATEMENTS[last](conn, event)
            freeze(conn.info.backend_pid)
        conn.execute(INSERT, [event.id])

    async def awaits(conn: AsyncConn, event: Event) -> None:
        if not ended.is_set():
            await LAST_STATEMENTS[last](conn, event)
            freeze(conn.info.backend_pid)
        await conn.execute(INSERT, [event.id])

    app.handler("Placed")(awaits if last.startswith("async") else blocks)
    bench.send_many(1)
    with running(app):
        until(lambda: app.counters.processed == 1)
    assert ended.is_set()
    assert bench.query("SELECT event_id FROM effect") == [(bench.sent[0],)]


def test_concurrent_executemany_and_execute_in_a_handler_return_correct_row_counts(
    jobs_db: JobDatabase,
) -> None:
    durable, counts = new_inbox(jobs_db.dsn), list[int]()

    @durable.handler("Work")
    async def work(conn: AsyncConn, event: Event) -> None:
        async def many() -> int:
            cursor = conn.cursor()
            await cursor.executemany(INSERT, [[event.id]] * 3)
            return cursor.rowcount

        async def one() -> int:
            return (await conn.execute(INSERT, [event.id])).rowcount

        counts.extend(await asyncio.gather(many(), one(), many(), one()))

    jobs_db.add_jobs(1)
    finish(jobs_db, durable)
    assert counts == [3, 1, 3, 1]


# -- OpenTelemetry ---------------------------------------------------------------------------------------


@pytest.fixture(params=[True, False], ids=["commenter", "no commenter"])
def spans(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[InMemorySpanExporter]:
    for kind in (psycopg.Connection, psycopg.AsyncConnection):
        # `uninstrument` leaves a bound method behind, which would ignore subclasses in all later tests.
        monkeypatch.setattr(kind, "connect", vars(kind)["connect"])

    exporter, provider, instrumentor = InMemorySpanExporter(), TracerProvider(), PsycopgInstrumentor()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    instrumentor.instrument(tracer_provider=provider, enable_commenter=request.param)
    yield exporter
    instrumentor.uninstrument()


@pytest.mark.parametrize("asynchronous", [False, True])
def test_each_sql_statement_of_a_handler_produces_one_opentelemetry_span(
    jobs_db: JobDatabase, spans: InMemorySpanExporter, asynchronous: bool
) -> None:
    durable = new_inbox(jobs_db.dsn)

    def statements(conn: Any) -> Iterator[Any]:
        yield conn.execute(sql.SQL("SET TRANSACTION ISOLATION LEVEL READ COMMITTED /* mine */"))
        yield conn.execute(b"SELECT %s /* mine */", [1])
        yield conn.cursor().executemany("SELECT %s + 1 /* mine */", [[1], [2]])

    def blocks(conn: Conn, event: Event) -> None:
        list(statements(conn))

    async def awaits(conn: AsyncConn, event: Event) -> None:
        for statement in statements(conn):
            await statement

    durable.handler("Work", max_attempts=1)(awaits if asynchronous else blocks)
    jobs_db.add_jobs(1)
    finish(jobs_db, durable)
    texts = [str((span.attributes or {}).get("db.statement")) for span in spans.get_finished_spans()]
    assert [text[:11] for text in texts if "/* mine */" in text] == [
        "SET TRANSAC",
        "SELECT %s /",
        "SELECT %s +",
    ]
    assert jobs_db.states() == {}


@pytest.mark.parametrize("spans", [True], indirect=True)
def test_job_workers_keep_reporting_alive_with_the_opentelemetry_sql_commenter_enabled(
    jobs_db: JobDatabase, spans: InMemorySpanExporter, caplog: pytest.LogCaptureFixture
) -> None:
    lease = "SELECT alive_until FROM inbox_worker"
    with running_workers(jobs_db.inbox(lease=SHORT_LEASE)):
        until(lambda: jobs_db.query(lease))
        first = jobs_db.query(lease)
        until(lambda: jobs_db.query(lease) > first)
    assert "syntax error" not in caplog.text


@pytest.mark.parametrize("spans", [True], indirect=True)
def test_opentelemetry_does_not_replace_the_cursor_class_of_cli_connections(
    jobs_db: JobDatabase, spans: InMemorySpanExporter
) -> None:
    with GuardedConnection.connect(jobs_db.dsn, autocommit=True) as conn:
        assert type(conn.cursor()).__module__ == GuardedConnection.__module__
        assert conn.execute(b"SELECT 1").fetchone() == (1,)
