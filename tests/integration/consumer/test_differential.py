"""On every path a handler has the effects that it has alone, in a transaction of its own, or is refused.

The reference is written here without the library: a plain connection, one transaction for each event.
For an ORM it is that ORM's usual transaction.
"""

from __future__ import annotations

import asyncio
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TypeAlias

import psycopg
import pytest
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row
from sqlalchemy import NullPool, text
from uuid_utils.compat import uuid7

from fixtures.consumer import Bench, running
from outbox_consumers import DurableInbox, Event, RetryStrategy, Skip
from outbox_consumers.durable import Job
from outbox_consumers.errors import TransactionEndedByHandler, UsageError
from outbox_consumers.inbox import job_tables, schema
from support import session_classes
from support.asyncpg_setups import SETUPS, asyncpg_sessions
from support.ordinary_handlers import CASES, EVENTS, TABLES, Case, Conn, for_batches
from support.orms import ONE_OF_EACH, ORMS, Orm, opened
from support.waiting import PATIENCE_SECONDS, until

Cases: TypeAlias = dict[str, Case]
Rows: TypeAlias = dict[str, list[tuple[Any, ...]]]  # by handler

ONCE: Final = RetryStrategy(max_attempts=1, wait=0.05, exponential_wait=0)
SETTINGS: Final[dict[str, dict[str, Any]]] = {
    "concurrency": {"concurrency": 8, "pool_size": 1},
    "concurrency, parked": {"concurrency": 8, "pool_size": 2},
    "pooler": {"pooler": True},
}
READ: Final = (
    "SELECT handler, 'outcome', n, seen FROM outcome ORDER BY place",
    "SELECT handler, 'account', id, total FROM account ORDER BY id",
    "SELECT handler, 'entry', account FROM entry ORDER BY account",
)


def events_of(cases: Iterable[str]) -> list[Event]:
    return [Event(name, {"n": n}, id=uuid7(), key="k") for name in cases for n in range(EVENTS)]


def read(execute: Callable[[Any], Iterable[Any]], failed: Iterable[Event]) -> Rows:
    """Return what each handler has written, and which of its events failed."""
    rows: Rows = defaultdict(list)
    for statement in READ:
        for handler, *values in execute(statement):
            rows[handler].append(tuple(values))
    for handler, payload in sorted((event.type, event.payload) for event in failed):
        rows[handler].append(("failed", payload))
    return rows


def reference(dsn: str, cases: Cases) -> Rows:
    """Handle each event alone and return the result, leaving the tables empty."""

    async def awaited(event: Event) -> None:
        async with await psycopg.AsyncConnection.connect(dsn) as conn:
            await cases[event.type].function(conn, event)

    def plain(conn: Conn, event: Event) -> None:
        conn.execute("SET LOCAL lock_timeout = 0")  # begins the transaction, and takes no snapshot
        with suppress(Skip):
            if isinstance(result := cases[event.type].function(conn, event), Future):
                result.result()
            assert conn.info.transaction_status == TransactionStatus.INTRANS
        conn.commit()

    failed = events_of(name for name in cases if cases[name].refused)
    with psycopg.connect(dsn) as conn:
        for event in events_of(name for name in cases if not cases[name].refused):
            try:
                asyncio.run(awaited(event)) if cases[event.type].awaited else plain(conn, event)
            except (Exception, SystemExit, asyncio.CancelledError):
                conn.rollback()
                failed.append(event)
            conn.row_factory, conn.cursor_factory = tuple_row, psycopg.Cursor
        rows = read(conn.execute, failed)
        conn.execute("TRUNCATE outcome, account, entry")
    return rows


def register(decorator: Callable[[Any], object], one: Case, function: Any) -> None:
    """Register a handler. One that is refused at once is replaced by one that fails every time."""
    try:
        decorator(function)
    except UsageError:
        assert one.refused
        decorator(lambda conn, event: 1 / 0)


def send(bench: Bench, events: list[Event]) -> None:
    for event in events:
        bench.send(event.payload, kind=event.type, id=event.id, partition=0)
    bench.flush()


def result(bench: Bench, events: list[Event], failed_ids: str) -> Rows:
    with psycopg.connect(bench.dsn) as conn:
        failed = {event_id for (event_id,) in conn.execute(failed_ids.encode())}
        return read(conn.execute, [event for event in events if event.id in failed])


def database(bench: Bench, orm: Orm | None) -> dict[str, Any]:
    return {"dsn": bench.dsn} if orm is None else {"dsn": "", "sessions": orm.sessions}


def consumer(bench: Bench, cases: Cases, path: str, orm: Orm | None = None) -> Rows:
    settings = SETTINGS.get(path, {}) | database(bench, orm)
    if orm is not None and orm.name == "django":  # which has a connection for each thread
        settings.pop("pool_size", None)
    app = bench.app(retry=ONCE, **settings)
    events, counters = events_of(cases), app.counters
    for name, one in cases.items():
        if path == "batch handler":
            register(app.batch_handler(name, on_failure="dead_letter"), one, for_batches(one))
        else:
            register(app.handler(name, on_failure="dead_letter"), one, one.function)

    def gate(conn: Conn, event: Event) -> None:
        if counters.parked <= len(events):
            raise psycopg.errors.DeadlockDetected if counters.parked else LookupError

    app.handler("Gate", on_failure="park")(orm.handler(gate) if orm else gate)
    gates = [Event("Gate", {}, id=uuid7())] if path.endswith("parked") else []
    send(bench, gates + events)
    with running(app, asynchronous=path == "run_async"):
        until(lambda: counters.processed + counters.dead_letters + counters.duplicates >= len(gates + events))
    assert counters.parked == (len(events) + 1 if gates else 0)
    return result(bench, events, "SELECT event_id FROM inbox_dead_letter")


def jobs(bench: Bench, cases: Cases, path: str, orm: Orm | None = None) -> Rows:
    durable, events = DurableInbox("jobs", retry=ONCE, **database(bench, orm)), events_of(cases)
    for name, one in cases.items():
        register(durable.handler(name), one, one.function)
    with psycopg.connect(bench.dsn, autocommit=True) as conn:
        schema.apply(conn, job_tables.steps())
        durable.put_many(
            conn, [Job(event.type, event.data, id=event.id) for event in events], allow_autocommit=True
        )
    worker = threading.Thread(target=durable.work, daemon=True)
    worker.start()
    try:
        until(lambda: durable.counters.done + durable.counters.dead >= len(events) or not worker.is_alive())
    finally:
        durable.stop()
        worker.join(PATIENCE_SECONDS)
    return result(bench, events, "SELECT event_id FROM inbox_job")


def trial(bench: Bench, cases: Cases, path: str) -> Rows:
    app, rows = bench.app(), Rows()
    with psycopg.connect(bench.dsn) as conn:
        for name, one in cases.items():
            register(app.handler(name), one, one.function)
            conn.execute("SELECT")
            try:
                failed = [event for event in events_of([name]) if not app.test([event], conn).processed]
            except TransactionEndedByHandler:  # and with it the transaction of the test
                conn.rollback()
                failed = events_of([name])
            rows |= read(conn.execute, failed)
            conn.rollback()
    return rows


# For each path: how to run it, and the handlers that it takes.
PATHS: Final[dict[str, tuple[Callable[[Bench, Cases, str], Rows], Callable[[str, Case], bool]]]] = {
    "default": (consumer, lambda name, one: True),
    "parked": (consumer, lambda name, one: True),
    "concurrency": (consumer, lambda name, one: True),
    "concurrency, parked": (consumer, lambda name, one: True),
    "run_async": (consumer, lambda name, one: True),
    # One call is one transaction, and has one result.
    "batch handler": (
        consumer,
        lambda name, one: not (one.needs_commit or "future" in name or "the_next" in name),
    ),
    "jobs": (jobs, lambda name, one: True),
    "app.test": (trial, lambda name, one: not one.needs_commit),  # it never commits
}


@pytest.mark.parametrize("path", PATHS)
def test_handlers_have_the_same_effects_in_every_consumer_mode_as_in_a_plain_transaction(
    bench: Bench, path: str
) -> None:
    run, takes = PATHS[path]
    cases = {name: one for name, one in CASES.items() if takes(name, one)}
    assert len(cases) >= 30
    bench.run(TABLES)
    wanted, found = reference(bench.dsn, cases), run(bench, cases, path)
    assert {name: found.get(name) for name in cases if found.get(name) != wanted.get(name)} == {}, wanted


def orm_reference(bench: Bench, orm: Orm, cases: Cases) -> Rows:
    failed = []
    for name, one in cases.items():
        failed += events_of([name]) if one.refused else orm.alone(one.function, events_of([name]))
    with psycopg.connect(bench.dsn) as conn:
        rows = read(conn.execute, failed)
        conn.execute("TRUNCATE outcome, account, entry")
    return rows


def orm_trial(bench: Bench, cases: Cases, path: str, orm: Orm) -> Rows:
    app, rows = bench.app(**database(bench, orm)), Rows()
    for name, one in cases.items():
        app.handler(name)(one.function)

    def note(held: Any, failed: list[Event]) -> None:
        def execute(statement: str) -> Any:
            django = orm.name == "django"
            return held.connection.execute(statement) if django else held.execute(text(statement))

        rows.update(read(execute, failed))

    def work(held: Any) -> None:
        note(held, [event for event in events_of(cases) if not app.test([event], held).processed])

    async def await_work(held: Any) -> None:
        failed = [event for event in events_of(cases) if not (await app.test_async([event], held)).processed]
        await held.run_sync(note, failed)

    orm.in_a_test(await_work if orm.asynchronous else work)
    assert bench.query("SELECT FROM outcome UNION ALL SELECT FROM inbox") == []
    return rows


ORM_PATHS: Final[dict[str, Callable[[Bench, Cases, str, Orm], Rows]]] = {
    "default": consumer,
    "parked": consumer,
    "concurrency": consumer,
    "run_async": consumer,
    "jobs": jobs,
    "app.test": orm_trial,
}


@pytest.mark.parametrize(
    ("name", "path"),
    [
        pytest.param(name, path, marks=[] if path == "default" and name in ONE_OF_EACH else pytest.mark.slow)
        for name in ORMS
        for path in ORM_PATHS
        if name in ONE_OF_EACH or path in ("default", "jobs")
    ],
)
@pytest.mark.slow
def test_orm_handlers_behave_as_in_a_normal_orm_transaction(bench: Bench, name: str, path: str) -> None:
    bench.run(TABLES)
    # An application closes its pool before its event loop ends. Here, there is none to close.
    options = {"poolclass": NullPool} if path == "run_async" and name.startswith("async") else {}
    with opened(name, bench.dsn, **options) as orm:
        cases = {name: one for name, one in orm.cases.items() if path != "app.test" or not one.needs_commit}
        assert len(cases) >= 20
        wanted, found = orm_reference(bench, orm, cases), ORM_PATHS[path](bench, cases, path, orm)
    assert {name: found.get(name) for name in cases} == {name: wanted.get(name) for name in cases}


@pytest.mark.slow
@pytest.mark.parametrize("setup", SETUPS[1:])
def test_asyncpg_handlers_have_the_same_effects_with_pgbouncer_or_opentelemetry(
    bench: Bench, tmp_path: Path, setup: str
) -> None:
    bench.run(TABLES)
    with asyncpg_sessions(setup, bench.dsn, tmp_path) as (orm, spans):
        wanted = orm_reference(bench, orm, orm.cases)
        found = consumer(bench, orm.cases, "pooler" if setup == "PgBouncer" else "default", orm)
    assert {name: found.get(name) for name in orm.cases} == {name: wanted.get(name) for name in orm.cases}

    statements = [str(dict(span.attributes or {})) for span in spans.get_finished_spans()]
    is_traced = any("CLOSE outbox_guard" in one and "COMMIT;" in one for one in statements)
    assert is_traced == (setup == "OpenTelemetry")


@pytest.mark.parametrize(
    ("maker", "path"),
    [
        pytest.param(maker, path, marks=[] if path == "default" else pytest.mark.slow)
        for maker in session_classes.MAKERS
        for path in ("default", "jobs", "app.test")
    ],
)
def test_custom_session_classes_behave_in_handlers_as_in_a_web_request(
    bench: Bench, maker: str, path: str
) -> None:
    bench.run(TABLES)
    name, make = session_classes.MAKERS[maker]
    with opened(name, bench.dsn) as plain:
        orm = Orm(name, make(plain.sessions.kw["bind"]))
        cases = orm.adapted(session_classes.CASES)
        wanted, found = orm_reference(bench, orm, cases), ORM_PATHS[path](bench, cases, path, orm)
    assert "event after ['made'" in str(wanted["leaves_the_commit_to_its_caller"])
    assert found == wanted
