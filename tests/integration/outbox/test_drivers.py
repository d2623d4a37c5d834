"""add, add_many, claim and put in the transaction of every driver and ORM: same rows, same refusals."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import traceback
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, date, datetime
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock
from uuid import UUID, uuid4

import flask
import psycopg
import pytest
import sqlalchemy as sa
from django.db import connection
from psycopg import sql
from sqlalchemy.ext.asyncio import async_sessionmaker
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import outbox_consumers
from fixtures.pooler import pgbouncer
from fixtures.stack import Database
from outbox_connectors.definition import Payload, TableName
from outbox_connectors.definition_file import loading
from outbox_connectors.errors import UsageError
from outbox_consumers import Consumer, DurableInbox, Event, Job
from outbox_consumers.errors import InboxUnusable
from outbox_consumers.inbox import job_tables, schema
from outbox_pipeline import outbox
from outbox_pipeline.provision import tables
from outbox_pipeline.servers.postgres import auxiliary_tables
from support.erasing import DISABLE_TRIGGER
from support.user_transactions import (
    CONNECTIONS,
    DJANGO,
    DRIVERS,
    KINDS,
    SESSIONS,
    Application,
    application,
    django_database,
)

OUTBOX = loading.load(Path(__file__).parents[3] / "connectors" / "outbox.yaml", {}).outbox
UGLY = "100% %(id)s :sure? $1 \\ 'quoted' \"é€\" {NULL}"
WHEN = datetime(2026, 11, 29, 12, 0, 0, 123456, UTC)
FIELDS: dict[str, Any] = {"aggregate_type": "order", "aggregate_id": 1, "event_type": "Placed"}
THEIRS = outbox.OutboxTable(
    "100% theirs",
    {"id": "id", "aggregate_id": "key", "payload": "body", "occurred_at": "at", "event_version": "version"}
    | {"aggregate_type": "kind", "event_type": "type"},
    {"note": UGLY},
)
JOBS = DurableInbox("mail")


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)


@pytest.fixture
def shop(database: Database) -> Database:
    binary = replace(OUTBOX, table=TableName("public", "outbox_bytea"), payload=Payload.BYTEA)
    with database.connect() as conn, conn.transaction():
        for one in (OUTBOX, binary):
            for statement in tables.ddl(one, date(2026, 11, 29)):
                conn.execute(statement)
        for table in (OUTBOX.table, TableName("public", "100% theirs")):
            for statement in auxiliary_tables.ddl(table, "dedup"):
                conn.execute(statement)
        conn.execute(DISABLE_TRIGGER)  # for keep=False
        conn.execute("CREATE TABLE orders (id int PRIMARY KEY)")
        conn.execute(
            'CREATE TABLE "100% theirs" '
            "(id text, key bigint, body json, at timestamp, version text, kind text, type text, note text)"
        )
    with database.connect() as conn:
        schema.apply(conn, [*schema.steps(), *job_tables.steps()])
    return database


def query(shop: Database, text: str) -> list[tuple[Any, ...]]:
    with shop.connect() as conn:
        return conn.execute(text.encode()).fetchall()


def counts(shop: Database) -> list[int]:
    names = ("outbox", "outbox_dedup", "inbox", "inbox_job")
    with shop.connect() as conn:
        return [conn.execute(sql.SQL("TABLE {}").format(sql.Identifier(name))).rowcount for name in names]


def use_everything(app: Application, seen: UUID) -> list[UUID]:
    """Write four events, claim two ids and put three jobs. Return the events' ids."""
    fields = FIELDS | {"occurred_at": WHEN}
    first = app.call(outbox, "add", {"n": UGLY}, **fields, headers={"h": UGLY}, dedup_key=UGLY)
    assert app.call(outbox, "add", {}, **fields, dedup_key=UGLY) is None
    many = [outbox.event(one, **fields, causation_id=UGLY if one else None) for one in ([UGLY], None)]
    ids = [first, *app.call(outbox, "add_many", many), app.call(outbox, "add", None, **fields)]
    app.call(outbox, "add", {}, **fields, keep=False)
    assert app.call(outbox_consumers, "claim", UGLY, [seen, "42"]) == {seen, "42"}
    assert app.call(outbox_consumers, "claim", UGLY, [str(seen), b"42"]) == set()
    assert [app.call(JOBS, "put", "Maïl", {"n": UGLY}, key=7, id=seen) for _ in range(2)] == [True, False]
    assert app.call(JOBS, "put_many", [Job("Mail", run_at=WHEN, priority=-1), Job("Mail", b"\0\xff")]) == 2
    return ids


@pytest.mark.parametrize("kind", KINDS)
def test_a_job_is_cancelled_in_the_callers_transaction_on_every_driver(shop: Database, kind: str) -> None:
    head, follower = outbox.new_id(), outbox.new_id()
    with application(kind, shop.conninfo) as app:
        with app.transaction():
            for job_id in head, follower:
                app.call(JOBS, "put", "Mail", key=UGLY, id=job_id)
        query(shop, "UPDATE inbox_job SET state = 'ready' WHERE position = 1 RETURNING 1")

        for commit in False, True:
            with app.transaction(commit=commit):
                assert [app.call(JOBS, "cancel", head) for _ in range(2)] == [True, False]
    assert query(shop, "SELECT event_id, state FROM inbox_job") == [(follower, "ready")]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.core
def test_outbox_and_inbox_writes_commit_and_roll_back_with_the_caller_on_every_driver(
    shop: Database, kind: str
) -> None:
    seen = outbox.new_id()
    with application(kind, shop.conninfo) as app:
        with app.transaction(commit=False):
            use_everything(app, seen)
        with app.transaction():
            ids = use_everything(app, seen)
            assert counts(shop) == [0, 0, 0, 0]
        check_other_tables(app, shop)
    assert query(
        shop,
        "SELECT id, aggregate_id, payload, payload IS NULL, headers, causation_id, occurred_at "
        "FROM outbox ORDER BY position",
    ) == [
        (ids[0], "1", {"n": UGLY}, False, {"h": UGLY}, "", WHEN),
        (ids[1], "1", [UGLY], False, {}, UGLY, WHEN),
        (ids[2], "1", None, True, {}, "", WHEN),
        (ids[3], "1", None, True, {}, "", WHEN),
    ]
    assert counts(shop) == [4, 1, 3, 3]
    jobs = query(
        shop, "SELECT event_type, key, length(payload), priority, due_at FROM inbox_job ORDER BY position"
    )
    assert [job[:2] for job in jobs] == [("Maïl", b"7"), ("Mail", b""), ("Mail", b"")]
    assert (jobs[1][2:], jobs[2][2]) == ((None, -1, WHEN), 2)


def check_other_tables(app: Application, shop: Database) -> None:
    with app.transaction():
        app.call(outbox, "add", b"\0\xff", **FIELDS, table="outbox_bytea")
        app.call(outbox, "add_many", [outbox.event(x, **FIELDS) for x in (b"\\", None)], table="outbox_bytea")
        own = app.call(outbox, "add", {"n": UGLY}, **FIELDS, occurred_at=WHEN, table=THEIRS, dedup_key="k")
        assert app.call(outbox, "add", {}, **FIELDS, table=THEIRS, dedup_key="k") is None
    written = query(shop, "SELECT payload FROM outbox_bytea ORDER BY position")
    assert written == [(b"\0\xff",), (b"\\",), (None,)]
    assert query(shop, 'SELECT * FROM "100% theirs"') == [
        (str(own), 1, {"n": UGLY}, WHEN.replace(tzinfo=None), "1", "order", "Placed", UGLY)
    ]
    with pytest.raises(UsageError, match="the payload is bytes, but the outbox stores"), app.transaction():
        app.call(outbox, "add", b"x", **FIELDS)
    with pytest.raises(UsageError, match="table of dedup keys does not exist"), app.transaction():
        app.call(outbox, "add", b"x", **FIELDS, table="outbox_bytea", dedup_key="k")
    with pytest.raises(InboxUnusable, match="there is no table nowhere"), app.transaction():
        app.call(outbox_consumers, "claim", "billing", uuid4(), table="nowhere")


def refused(app: Application, why: str) -> None:
    calls: list[tuple[object, str, tuple[Any, ...]]] = [
        (outbox, "add_many", ([outbox.event({}, **FIELDS)],)),
        (outbox_consumers, "claim", ("billing", uuid4())),
        (JOBS, "put", ("Mail",)),
    ]
    for owner, name, arguments in calls:
        with pytest.raises(UsageError, match=rf"^(outbox\.)?{name}(_async)?\(\): [^\n]*{why}[^\n]*; .+$"):
            app.call(owner, name, *arguments)


def test_outbox_and_inbox_writes_in_autocommit_mode_are_rejected_unless_allowed(shop: Database) -> None:
    for kind in KINDS:
        with application(kind, shop.conninfo, autocommit=True) as app:
            if kind in SESSIONS:
                app.wait(app.begin())  # under AUTOCOMMIT this sends no BEGIN
            before = counts(shop)
            refused(app, "autocommit mode outside a transaction")
            app.call(outbox, "add", {}, **FIELDS, dedup_key=kind, allow_autocommit=True)
            app.call(JOBS, "put", "Mail", id=uuid4(), allow_autocommit=True)
            assert counts(shop) == [count + 1 for count in before], kind


def test_writing_to_a_closed_connection_or_session_is_rejected(shop: Database) -> None:
    for kind in (*DRIVERS, *SESSIONS, *CONNECTIONS):
        with application(kind, shop.conninfo) as app:
            if kind in SESSIONS:
                with app.transaction():
                    pass
                refused(app, "no transaction: it is closed, committed")
            app.wait(app.held.close())
            refused(app, "closed")


def test_mixing_sync_and_async_calls_and_connections_raises_a_clear_error(shop: Database) -> None:
    for kind in ("psycopg async", "asyncpg", "AsyncSession on asyncpg"):
        with application(kind, shop.conninfo) as app:
            refused(replace(app, asynchronous=False), "is asynchronous")
    for kind in ("psycopg2", "Session on psycopg", "Django"):
        with application(kind, shop.conninfo) as app:
            refused(replace(app, asynchronous=True), "is not asynchronous")


def test_writes_reject_anything_that_is_not_a_postgres_connection_or_session() -> None:
    engine = sa.create_engine("sqlite://")
    waiting = asyncio.sleep(0)
    with asyncio.Runner() as runner, Session(engine) as session, engine.connect() as conn:
        for held, why in (
            (session, "sqlite, not PostgreSQL"),
            (conn, "sqlite, not PostgreSQL"),
            (Session(), "has no engine"),
            (engine, "Engine is not a connection"),
            (None, "NoneType is not a connection"),
            (waiting, "coroutine is not a connection yet"),
        ):
            refused(Application(held, False, list, runner), why)
        with django_database({"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}):
            refused(Application(connection, False, list, runner), "sqlite, not PostgreSQL")
    waiting.close()
    engine.dispose()


def test_outbox_add_flushes_the_sqlalchemy_session_before_it_writes_the_event(shop: Database) -> None:
    with shop.connect() as conn:
        conn.execute("ALTER TABLE outbox ADD FOREIGN KEY (event_version) REFERENCES orders")
    for number, kind in enumerate(SESSIONS):
        with application(kind, shop.conninfo) as app:
            app.held.add(Order(id=number))  # this begins the transaction
            app.call(outbox, "add", {}, **FIELDS, event_version=number)
            app.wait(app.held.commit())
    assert counts(shop)[0] == len(SESSIONS)


def test_a_sqlalchemy_after_flush_listener_can_write_events(shop: Database) -> None:
    for number, kind in enumerate(("Session on psycopg2", "AsyncSession on asyncpg")):
        with application(kind, shop.conninfo) as app, app.transaction():
            session = getattr(app.held, "sync_session", app.held)
            sa.event.listen(session, "after_flush", lambda session, _: outbox.add(session, {}, **FIELDS))
            app.held.add(Order(id=number))
    assert counts(shop)[0] == 2


FIRST_COMMIT = """
import sys
import psycopg, sqlalchemy as sa
from sqlalchemy.orm import sessionmaker
from outbox_pipeline import outbox

sessions = sessionmaker(sa.create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(dsn)))
dsn = sys.stdin.read()

@sa.event.listens_for(sessions, "before_commit")
def publish(session):
    outbox.add(session, {}, aggregate_type="order", aggregate_id=1, event_type="Placed")

with sessions.begin():
    pass
"""
PATCHED = """
from gevent import monkey; monkey.patch_all()
import sys
import psycopg
from outbox_consumers import Consumer, DurableInbox
from outbox_connectors.errors import UsageError
from outbox_pipeline import outbox

with psycopg.connect(sys.stdin.read()) as conn:
    outbox.add(conn, {}, aggregate_type="order", aggregate_id=1, event_type="Placed")
app = Consumer("billing", kafka={"bootstrap.servers": "unused:1"}, topics=["orders"])
jobs = DurableInbox("mail")
for application in app, jobs:
    application.handler("Placed")(lambda conn, event: None)
for start in app.run, jobs.run, jobs.work:
    try:
        start()
    except UsageError as error:
        print(error)
"""


def in_a_new_process(program: str, shop: Database) -> str:
    done = subprocess.run(
        [sys.executable, "-c", program], input=shop.conninfo, capture_output=True, text=True
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def test_a_sqlalchemy_commit_listener_can_write_the_first_event_of_a_process(shop: Database) -> None:
    in_a_new_process(FIRST_COMMIT, shop)
    assert counts(shop)[0] == 1


def test_gevent_is_supported_for_writing_events_but_rejected_for_consumers(shop: Database) -> None:
    assert in_a_new_process(PATCHED, shop).count("gevent has monkey-patched") == 3
    assert counts(shop)[0] == 1


@pytest.mark.parametrize("kind", SESSIONS)
def test_closing_a_session_with_an_uncommitted_event_raises_and_frees_its_connection(
    shop: Database, kind: str
) -> None:
    with application(kind, shop.conninfo) as app:
        session = app.held
        for end in "commit", "rollback", "close", "commit":
            for write in (
                partial(app.call, outbox, "add", {}, **FIELDS),
                partial(app.call, JOBS, "put", "Mail"),
            ):
                app.wait(session.execute(sa.text("SELECT 1")))
                write()
                app.wait(app.wait(session.begin_nested()).commit())  # savepoints decide nothing
                app.wait(app.wait(session.begin_nested()).rollback())
                with pytest.raises(UsageError, match="without a commit") if end == "close" else nullcontext():
                    app.wait(getattr(session, end)())
                assert session.get_bind().pool.checkedout() == 0
                app.wait(session.close())


def test_an_event_rolled_back_to_a_savepoint_needs_no_commit(shop: Database) -> None:
    with application("Session on psycopg", shop.conninfo) as app, app.held as session:
        savepoint = session.begin_nested()
        with session.begin_nested():
            outbox.add(session, {}, **FIELDS)
        savepoint.rollback()
    assert counts(shop)[0] == 0


def test_an_exception_that_closes_a_session_is_not_replaced(shop: Database) -> None:
    def fail(session: Session) -> None:
        with session:
            session.add(Order(id=1))
            outbox.add(session, {}, **FIELDS)
            raise LookupError

    async def fail_async(session: Any) -> None:
        async with session:
            session.add(Order(id=1))
            await outbox.add_async(session, {}, **FIELDS)
            raise LookupError

    for kind, function in ("Session on psycopg", fail), ("AsyncSession on asyncpg", fail_async):
        with application(kind, shop.conninfo) as app, pytest.raises(LookupError):
            app.wait(function(app.held))


def test_an_event_that_reports_an_exception_must_be_committed_too(shop: Database) -> None:
    with application("Session on psycopg", shop.conninfo) as app:
        try:
            raise LookupError
        except LookupError:
            app.held.add(Order(id=1))
            outbox.add(app.held, {}, **FIELDS)
            with pytest.raises(UsageError, match="without a commit"):
                app.held.close()


def test_a_flask_view_may_leave_its_event_uncommitted_only_if_it_fails(shop: Database) -> None:
    with application("scoped_session on psycopg2", shop.conninfo) as app:
        web = flask.Flask(__name__)
        web.teardown_appcontext(lambda error: app.held.remove())

        @web.get("/<int:status>")
        def view(status: int) -> str:
            app.held.add(Order(id=1))
            outbox.add(app.held, {}, **FIELDS)
            return "forgot to commit" if status == 200 else flask.abort(status)

        assert web.test_client().get("/409").status_code == 409
        with pytest.raises(Exception) as raised:
            web.test_client().get("/200")
        assert "without a commit" in "".join(traceback.format_exception(raised.value))


def test_sqlalchemy_1_is_refused_by_its_version(shop: Database) -> None:
    program = """
import sqlalchemy, sqlalchemy.orm
from outbox_pipeline import outbox
sqlalchemy.__version__ = "1.4.54"
try:
    outbox.add(sqlalchemy.orm.Session(), {}, aggregate_type="order", aggregate_id=1, event_type="Placed")
except Exception as error:
    print(type(error).__name__, error)
"""
    assert in_a_new_process(program, shop).startswith(
        "UsageError outbox.add(): SQLAlchemy 2 is needed, not 1.4.54"
    )


def test_a_sqlalchemy_session_refuses_to_commit_if_an_outbox_write_was_not_awaited(shop: Database) -> None:
    with application("AsyncSession on asyncpg", shop.conninfo) as app:
        for forgotten in (
            lambda: outbox.add_async(app.held, {}, **FIELDS),
            lambda: outbox_consumers.claim_async(app.held, "billing", uuid4()),
            lambda: JOBS.put_async(conn=app.held, type="Mail"),
        ):
            app.held.add(Order(id=1))
            coroutine = forgotten()
            for _ in range(2):
                with pytest.raises(UsageError, match=r"_async\(\) was not awaited"):
                    app.wait(app.held.commit())
            app.wait(app.held.rollback())
            coroutine.close()
        assert query(shop, "SELECT id FROM orders") == []
        with app.transaction():
            app.call(outbox, "add", {}, **FIELDS)
    assert counts(shop)[0] == 1
    with mock.patch.object(outbox, "add_async") as replaced:
        assert isinstance(replaced, mock.AsyncMock)


@pytest.mark.parametrize("kind", ["psycopg", "AsyncSession on asyncpg"])
def test_a_handler_fails_if_it_forgets_to_await_an_outbox_write(shop: Database, kind: str) -> None:
    kept, events = [], [Event("Placed", awaits, id=uuid4()) for awaits in (False, True)]

    async def placed(conn: Any, event: Event) -> None:
        kept.append(outbox.add_async(conn, {}, **FIELDS, dedup_key=event.id))
        if event.data:
            await kept[-1]

    with application(kind, shop.conninfo) as app, app.transaction():
        orm: dict[str, Any] = {"sessions": async_sessionmaker(app.held.bind)} if app.asynchronous else {}
        consumer = Consumer("billing", kafka={"bootstrap.servers": "unused:1"}, topics=["orders"], **orm)
        consumer.handler("Placed")(placed)
        if not app.asynchronous:
            app.held.cursor_factory = psycopg.Cursor
        result = app.wait((consumer.test_async if app.asynchronous else consumer.test)(events, app.held))
    kept[0].close()
    assert (result.failed, result.processed, counts(shop)) == (1, 1, [1, 1, 1, 0])
    assert "await" in str(result.errors[0])


@pytest.fixture
def pooled(shop: Database, tmp_path: Path) -> Iterator[str]:
    with pgbouncer(shop.conninfo, tmp_path, size=1) as dsn:
        yield dsn


@pytest.mark.needs("pgbouncer")
def test_outbox_and_inbox_writes_leave_no_prepared_statements_behind_pgbouncer(pooled: str) -> None:
    for kind in ("psycopg", "psycopg2", "asyncpg", "AsyncSession on asyncpg", DJANGO[0]):
        with application(kind, pooled) as app:
            for _ in range(7):  # psycopg would prepare at the fifth
                with app.transaction(commit=False):
                    use_everything(app, outbox.new_id())
    with psycopg.connect(pooled) as conn:
        assert conn.execute("SELECT statement FROM pg_prepared_statements").fetchall() == []
