"""The round trips to PostgreSQL of everything that runs for each event or job, counted on the wire.

With the database a network hop away, they decide the speed.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import date
from functools import partial
from itertools import pairwise
from statistics import mode
from typing import Any, Final

import asyncpg
import psycopg
import pytest
from django.db.backends.postgresql.base import DatabaseWrapper
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from sqlalchemy import event as sqlalchemy_events
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from uuid_utils.compat import uuid7

import outbox_consumers
from benchmarks.distance import DatabaseProxy
from fixtures.consumer import Bench, running
from fixtures.stack import Database
from outbox_connectors.definition_file import loading
from outbox_consumers import DurableInbox, Event, Job, Timeouts
from outbox_consumers.durable.queue import JobQueue
from outbox_consumers.inbox import job_tables, schema
from outbox_consumers.loop.dispatcher import UNPARK_SECONDS
from outbox_pipeline import outbox
from outbox_pipeline.provision import tables
from support.harness import Site
from support.kept_sessions import query
from support.orms import opened
from support.pages import ROOT
from support.user_transactions import application
from support.waiting import PATIENCE_SECONDS, until

EVENTS: Final = 20  # psycopg prepares a statement after five executions, which takes a round trip once
MARK: Final = "a-handler-writes"
INSERT: Final = "INSERT INTO written VALUES ({})"
# For a handler with one statement. The usual transaction of each, which also records the event's id, has 4.
HANDLERS: Final = {
    "def": 2,  # BEGIN is sent with the handler's statement
    "async def": 3,
    "django": 3,
    "sync psycopg": 3,
    "async psycopg": 3,
    "sync psycopg2": 5,  # the driver sends BEGIN and COMMIT itself
    "async asyncpg": 3,
}


@dataclass(frozen=True)
class Wire:
    """A database with the inbox and the job tables, behind a proxy."""

    proxy: DatabaseProxy
    dsn: str

    def between(self, mark: str) -> int:
        """Return the usual number of round trips from one that contains `mark` to the next."""
        distances = []
        for requests in self.proxy.requests.values():
            places = [place for place, request in enumerate(requests) if mark.encode() in request]
            distances += [later - earlier for earlier, later in pairwise(places)]
        return mode(distances)

    def of(self, call: Any) -> int:
        """Return the usual number of round trips of a call."""
        counts = []
        for _ in range(EVENTS):
            before = self.proxy.round_trips
            call()
            counts.append(self.proxy.round_trips - before)
        return mode(counts)


@pytest.fixture
def wire(database: Database) -> Iterator[Wire]:
    with behind_proxy(database) as wire:
        yield wire


@contextmanager
def behind_proxy(database: Database) -> Iterator[Wire]:
    with database.connect() as conn:
        schema.apply(conn, schema.steps() + job_tables.steps())
        conn.execute("CREATE TABLE written (mark text)")
    at = conninfo_to_dict(database.conninfo)
    with DatabaseProxy(str(at["host"]), int(str(at["port"])), record=True).running() as proxy:
        yield Wire(proxy, make_conninfo(database.conninfo, host="127.0.0.1", port=proxy.port))


def inserts(conn: psycopg.Connection[Any], event: object) -> None:
    conn.execute(INSERT.format("%s"), [MARK])


async def awaits(conn: psycopg.AsyncConnection[Any], event: object) -> None:
    await conn.execute(INSERT.format("%s"), [MARK])


def handler(stack: ExitStack, wire: Wire, kind: str, **options: Any) -> tuple[Any, dict[str, Any]]:
    """Return a handler that inserts a row, and the arguments that give it a database."""
    if kind.endswith("def"):
        return awaits if kind == "async def" else inserts, {"dsn": wire.dsn}
    orm = stack.enter_context(opened(kind, wire.dsn, **options))

    def saves(held: Any, event: Event) -> None:
        if kind == "django":
            orm.execute(held, INSERT.format(f"'{MARK}'"))
        else:
            held.execute(text(INSERT.format(":mark")), {"mark": MARK})

    return orm.handler(saves), {"dsn": "", "sessions": orm.sessions}


def work(wire: Wire, function: Any, jobs: list[Job], **settings: Any) -> None:
    durable = DurableInbox("billing", **settings)
    durable.handler("Work")(function)
    with psycopg.connect(wire.dsn) as conn:
        durable.put_many(conn, jobs)
    worker = threading.Thread(target=durable.work, daemon=True)
    worker.start()
    try:
        until(lambda: durable.counters.done == len(jobs))
    finally:
        durable.stop()
        worker.join(PATIENCE_SECONDS)


@pytest.mark.parametrize("kind", HANDLERS)
def test_handling_an_event_takes_a_fixed_number_of_database_round_trips_per_handler_kind(
    bench: Bench, wire: Wire, kind: str
) -> None:
    with ExitStack() as stack:
        function, database = handler(stack, wire, kind)
        app = bench.app(**database)
        app.handler("Placed")(function)
        bench.send_many(EVENTS)
        with running(app):
            until(lambda: app.counters.processed == EVENTS)
    assert wire.between(MARK) == HANDLERS[kind]


class OwnConnection(asyncpg.Connection):
    """An application's class of connections."""


class Bypass:
    """Forwards everything to a connection, but sends one kind of statement past its subclasses."""

    def __init__(self, conn: OtherBegin) -> None:
        vars(self)["conn"] = conn

    def __getattr__(self, name: str) -> Any:
        return getattr(self.conn, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self.conn, name, value)

    def execute(self, statement: str) -> Any:
        kind = asyncpg.Connection if statement.startswith(self.conn.bypassing) else type(self.conn)
        return kind.execute(self.conn, statement)


class OtherBegin(OwnConnection):
    """Stands for a later asyncpg, which sends a statement without calling `execute` of a subclass."""

    bypassing = "BEGIN"

    def transaction(self, **options: Any) -> Any:
        transaction: Any = super().transaction(**options)
        transaction._connection = Bypass(self)
        return transaction


class OtherCommit(OtherBegin):
    bypassing = "COMMIT"


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("connection_class", "may_use_plpgsql", "round_trips"),
    [(OwnConnection, False, 3), (OtherBegin, True, 5), (OtherCommit, True, 5), (OtherCommit, False, 6)],
)
def test_handlers_on_a_custom_asyncpg_connection_class_get_timeouts_and_cannot_commit(
    site: Site, connection_class: type, may_use_plpgsql: bool, round_trips: int
) -> None:
    """They are sent with BEGIN if the driver allows it, or else as one DO block if the role may run one."""
    database = site.database
    role = f"role_{uuid7().hex}"
    lock_timeouts = set()
    refusals: list[str] = []

    async def commits_once(session: AsyncSession, event: Event) -> None:
        await session.execute(text(INSERT.format(":mark")), {"mark": MARK})
        if not refusals:
            lock_timeouts.add(await session.scalar(text("SHOW lock_timeout")))
            pooled = await (await session.connection()).get_raw_connection()
            assert pooled.driver_connection is not None
            assert connection_class in type(pooled.driver_connection).__mro__
            try:
                await pooled.driver_connection.execute("COMMIT")
            except Exception as error:
                refusals.append(str(error))
                raise

    with ExitStack() as stack:
        wire = stack.enter_context(behind_proxy(database))
        dsn = make_conninfo(wire.dsn, user=role, password="secret")
        admin = stack.enter_context(database.connect())
        admin.execute(f"CREATE ROLE {role} LOGIN PASSWORD 'secret'".encode())
        stack.callback(admin.execute, f"DROP OWNED BY {role}; DROP ROLE {role}".encode())
        admin.execute(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}".encode())
        if not may_use_plpgsql:
            admin.execute("REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC")

        sessions = stack.enter_context(
            opened("async asyncpg", dsn, connect_args={"connection_class": connection_class})
        ).sessions
        jobs = [Job("Work", key=str(number)) for number in range(EVENTS)]
        work(wire, commits_once, jobs, dsn="", sessions=sessions, timeouts=Timeouts(lock=77))

    assert lock_timeouts == {"77s"}
    assert refusals == ['unrecognized configuration parameter "a handler must not commit"']
    assert len(query(database.conninfo, "SELECT FROM written")) == EVENTS
    assert wire.between(MARK) == round_trips


def test_asyncpg_connection_opened_before_the_consumer_starts_adds_no_round_trips(
    bench: Bench, wire: Wire
) -> None:
    async def serve() -> None:
        async with database["sessions"]() as session:
            await session.execute(text("SELECT 'a request'"))
        async with app.running():
            await asyncio.to_thread(until, lambda: app.counters.processed == EVENTS)
        await database["sessions"].kw["bind"].dispose()

    with ExitStack() as stack:
        function, database = handler(stack, wire, "async asyncpg", pool_size=1, max_overflow=0)
        app = bench.app(**database)
        app.handler("Placed")(function)
        bench.send_many(EVENTS)
        asyncio.run(serve())
    assert wire.between(MARK) == HANDLERS["async asyncpg"]


def test_an_idle_consumer_does_not_poll_the_database_for_events_to_retry(bench: Bench, wire: Wire) -> None:
    def sent(text: bytes) -> int:
        return sum(text in request for requests in [*wire.proxy.requests.values()] for request in requests)

    app = bench.app(dsn=wire.dsn)
    app.handler("Placed")(inserts)
    bench.send_many(1)
    with running(app):
        until(lambda: app.counters.processed == 1)
        time.sleep(2 * UNPARK_SECONDS)
    assert sent(b"SKIP LOCKED") == 1  # at the start, for events that the previous code could not read


@pytest.mark.parametrize("kind", ["def", "async def", "sync psycopg"])
def test_handling_a_batch_takes_as_many_database_round_trips_as_a_single_event(
    bench: Bench, wire: Wire, kind: str
) -> None:
    with ExitStack() as stack:
        function, database = handler(stack, wire, kind)
        app = bench.app(**database)
        app.batch_handler("Placed", max_size=5)(function)
        bench.send_many(5 * EVENTS, keys=1)
        with running(app):
            until(lambda: app.counters.processed == 5 * EVENTS)
    assert wire.between(MARK) == HANDLERS[kind]

    # PostgreSQL logs the text of a statement that fails, and the ids must not be part of that.
    ((event_id,),) = query(wire.dsn, "SELECT event_id FROM inbox LIMIT 1")
    sent = b"".join(request for requests in wire.proxy.requests.values() for request in requests)
    assert event_id.bytes in sent
    assert event_id.hex.encode() not in sent.replace(b"-", b"")


@pytest.mark.parametrize("kind", ["def", "async def"])
@pytest.mark.core
def test_consuming_an_event_that_arrives_alone_takes_one_extra_database_round_trip(
    bench: Bench, wire: Wire, kind: str
) -> None:
    """Each event arrives alone, so it also needs a lookup in the inbox, on the consumer's own connection."""
    app = bench.app(dsn=wire.dsn)
    app.handler("Placed")(awaits if kind == "async def" else inserts)

    def handle_one() -> None:
        wanted = app.counters.processed + 1
        bench.send_many(1)
        until(lambda: app.counters.processed == wanted, pause_seconds=0.005)

    with running(app):
        assert wire.of(handle_one) == HANDLERS[kind] + 1


@pytest.mark.parametrize("kind", HANDLERS)
def test_running_a_queued_job_takes_a_fixed_number_of_database_round_trips(wire: Wire, kind: str) -> None:
    with ExitStack() as stack:
        function, database = handler(stack, wire, kind)
        work(wire, function, [Job("Work", key=str(number)) for number in range(EVENTS)], **database)
    assert wire.between(MARK) == HANDLERS[kind]


@pytest.mark.parametrize("asynchronous", [False, True])
def test_a_job_that_uses_executemany_takes_three_round_trips(wire: Wire, asynchronous: bool) -> None:
    def blocks(conn: Any, event: Event) -> Any:
        return conn.cursor().executemany(INSERT.format("%s"), [["first"], [MARK]])

    async def awaits_many(conn: Any, event: Event) -> None:
        await blocks(conn, event)

    jobs = [Job("Work", key=str(number)) for number in range(EVENTS)]
    work(wire, awaits_many if asynchronous else blocks, jobs, dsn=wire.dsn)
    assert wire.between(MARK) == 3


@pytest.mark.parametrize("kind", ["sync psycopg", "django"])
def test_orm_commit_hooks_of_the_application_run_before_a_job_is_committed(
    wire: Wire, database: Database, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """It could write in the transaction or veto it, so the COMMIT keeps a round trip of its own."""
    visible = []
    usual_commit = DatabaseWrapper.commit

    def look(connection: Any) -> None:
        visible.append(len(query(database.conninfo, "SELECT FROM written")))
        if kind == "django":
            usual_commit(connection)

    with ExitStack() as stack:
        function, settings = handler(stack, wire, kind)
        if kind == "django":
            monkeypatch.setattr(DatabaseWrapper, "commit", look)
        else:
            sqlalchemy_events.listen(settings["sessions"].kw["bind"], "commit", look)
        work(wire, function, [Job("Work")] * 3, **settings)
    assert visible == [0, 1, 2]


def test_worker_takes_the_next_job_of_a_key_in_two_database_round_trips(wire: Wire) -> None:
    work(wire, inserts, [Job("Work", key="one")] * EVENTS, dsn=wire.dsn)
    assert wire.between("SET state = 'leased'") == 2


def test_worker_takes_and_completes_a_job_without_writes_in_six_database_round_trips(wire: Wire) -> None:
    """Both serve many jobs at once, unless all have one key."""
    work(wire, lambda conn, event: None, [Job("Work", key="one")] * EVENTS, dsn=wire.dsn)
    assert wire.between("SET state = 'leased'") == 2 + 4


@pytest.mark.parametrize(("keys", "round_trips"), [("abcdefghijklmnopqrst", 3), ("a" * EVENTS, 4)])
def test_worker_takes_a_newly_queued_job_in_three_or_four_database_round_trips(
    wire: Wire, keys: str, round_trips: int
) -> None:
    """A key that has a job already takes one more, to lock that job."""
    durable, queue = DurableInbox("billing", dsn=wire.dsn), JobQueue("billing", "inbox", 0)
    counts = []
    with psycopg.connect(wire.dsn, autocommit=True) as conn:
        for key in keys:
            durable.put(conn, "Work", key=key, allow_autocommit=True)
            before = wire.proxy.round_trips
            queue.take(conn, 0, 10)
            counts.append(wire.proxy.round_trips - before)
    assert mode(counts) == round_trips


# These applications prepare nothing, so asyncpg parses each statement in a round trip of its own.
@pytest.mark.parametrize(
    ("kind", "each"),
    [
        ("psycopg", 1),
        ("psycopg async", 1),
        ("psycopg2", 1),
        ("Session on psycopg", 1),
        ("Django", 1),
        ("asyncpg", 2),
        ("AsyncSession on asyncpg", 2),
    ],
)
def test_adding_events_or_jobs_in_a_transaction_takes_few_database_round_trips(
    wire: Wire, kind: str, each: int
) -> None:
    with psycopg.connect(wire.dsn) as conn:
        for statement in tables.ddl(
            loading.load(ROOT / "connectors/outbox.yaml", {}).outbox, date(2026, 1, 1)
        ):
            conn.execute(statement)
    durable = DurableInbox("billing", dsn=wire.dsn)
    with application(kind, wire.dsn) as app, app.transaction():
        calls = {
            "add": partial(
                app.call, outbox, "add", {}, aggregate_type="order", aggregate_id=1, event_type="E"
            ),
            "claim": lambda: app.call(outbox_consumers, "claim", "billing", [uuid7(), uuid7()]),
            "claim a duplicate": partial(app.call, outbox_consumers, "claim", "billing", uuid7()),
            "put": partial(app.call, durable, "put", "Work", key="one"),
            "put_many": partial(app.call, durable, "put_many", [Job("Work")] * 3),
            "put with an id": lambda: app.call(durable, "put", "Work", id=uuid7()),
        }
        statements = {name: wire.of(call) / each for name, call in calls.items()}
    # A duplicate is checked against the names of the consumers.
    assert statements == dict.fromkeys(calls, 1) | {"put with an id": 2, "claim a duplicate": 3}


def test_adding_a_job_in_autocommit_mode_takes_one_round_trip_or_four_with_a_given_id(wire: Wire) -> None:
    durable = DurableInbox("billing", dsn=wire.dsn)
    with psycopg.connect(wire.dsn, autocommit=True) as conn:
        assert wire.of(lambda: durable.put(conn, "Work", allow_autocommit=True)) == 1
        assert wire.of(lambda: durable.put(conn, "Work", id=uuid7(), allow_autocommit=True)) == 4
