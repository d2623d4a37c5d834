"""Consumers and jobs with `sessions`: connections, callbacks and bad input. See also test_differential.py."""

from __future__ import annotations

import asyncio
import gc
import ssl
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import psycopg
import pytest
from django.db import connection, connections, transaction
from django.test import override_settings
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import StaticPool, create_engine, select
from sqlalchemy import event as events
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker
from uuid_utils.compat import uuid7

from fixtures.consumer import Bench, running
from fixtures.stack import Database, Stack
from outbox_consumers import Consumer, DurableInbox, Event, Reject, RetryStrategy, Timeouts
from outbox_consumers.errors import InboxUnusable, Unreachable, UsageError, warn_once
from outbox_consumers.failures import dead_letter
from outbox_consumers.handlers.orm.sqlalchemy import adapt
from outbox_consumers.inbox import job_tables, schema
from support import django_handlers, pages, sqlalchemy_handlers
from support.ordinary_handlers import TABLES
from support.orms import ONE_OF_EACH, Orm, django_databases, opened, url_of
from support.waiting import PATIENCE_SECONDS, until

ONCE = RetryStrategy(max_attempts=1, wait=0.05, exponential_wait=0)
END_ME = "SELECT pg_terminate_backend(pg_backend_pid())"


@pytest.fixture(params=ONE_OF_EACH)
def orm(request: pytest.FixtureRequest, bench: Bench) -> Iterator[Orm]:
    """With a pool of one connection."""
    bench.run(TABLES)
    options = {} if request.param == "django" else {"pool_size": 1, "max_overflow": 0}
    with opened(request.param, bench.dsn, **options) as one:
        yield one


def app_of(bench: Bench, sessions: object, **settings: Any) -> Consumer:
    return bench.app(dsn=settings.pop("dsn", ""), retry=ONCE, sessions=sessions, **settings)


def outcomes(bench: Bench) -> list[int]:
    return [n for (n,) in bench.query("SELECT n FROM outcome ORDER BY n")]


@contextmanager
def working(bench: Bench, durable: DurableInbox) -> Iterator[None]:
    with psycopg.connect(bench.dsn) as conn:
        schema.apply(conn, job_tables.steps())
        durable.put(conn, "Placed", {"n": 0})
    worker = threading.Thread(target=durable.work, daemon=True)
    worker.start()
    try:
        yield
    finally:
        durable.stop()
        worker.join(PATIENCE_SECONDS)


def test_orm_handlers_apply_each_event_once_despite_lost_connections_and_deadlocks(
    bench: Bench, orm: Orm
) -> None:
    """One attempt is all that an event has, so neither of the first two may count as one."""
    app = app_of(bench, orm.sessions)
    faults = [END_ME] * 3 + ["DO $$ BEGIN RAISE deadlock_detected; END $$"] * 2
    mended = threading.Event()

    def placed(held: Any, event: Event) -> None:
        orm.write(held, event)
        if event.data["n"] == 3 and faults:
            orm.execute(held, faults.pop())
        if event.data["n"] == 5 and not mended.is_set():
            raise Reject("not yet")

    app.handler("Placed", on_failure="dead_letter")(orm.handler(placed))
    first = bench.send({"n": 0})
    for n in range(1, 8):
        bench.send({"n": n})
    bench.flush()
    with running(app):
        until(lambda: app.counters.processed + app.counters.dead_letters >= 8)
        assert (outcomes(bench), faults) == ([0, 1, 2, 3, 4, 6, 7], [])
        mended.set()
        with bench.database.connect() as conn:
            (letter,) = dead_letter.find(conn, dead_letter.DeadLetterFilter(), "inbox")
            dead_letter.retry(conn, [letter["position"]], "inbox", 0)
        bench.send({"n": 0}, id=first)
        bench.flush()
        until(lambda: app.counters.processed >= 8 and app.counters.duplicates >= 1)
    assert outcomes(bench) == list(range(8))


@pytest.mark.slow
def test_idle_transaction_timeout_in_an_orm_handler_is_a_failure_and_not_an_outage(
    bench: Bench, orm: Orm
) -> None:
    app = app_of(bench, orm.sessions, timeouts=Timeouts(idle=3))
    idle = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND state = 'idle in transaction'"

    def placed(held: Any, event: Event) -> None:
        orm.write(held, event)
        until(lambda: not bench.query(idle))

    app.handler("Placed", on_failure="dead_letter")(orm.handler(placed))
    bench.send_many(1)
    with running(app):
        until(lambda: app.counters.dead_letters == 1)
    assert bench.query("SELECT error ~ 'IdleInTransaction' FROM inbox_dead_letter") == [(True,)]
    assert outcomes(bench) == []


@pytest.mark.parametrize("name", ["async asyncpg", "async psycopg"])
def test_cancelling_an_async_orm_flush_leaves_the_pooled_connection_usable(bench: Bench, name: str) -> None:
    """A connection whose BEGIN was cancelled would turn the next event's commit into that of a savepoint."""
    bench.run(TABLES)
    with opened(name, bench.dsn, pool_size=1, max_overflow=0) as orm:
        app = app_of(bench, orm.sessions, concurrency=2)

        @app.handler("Placed", on_failure="dead_letter")
        async def placed(session: AsyncSession, event: Event) -> None:
            sqlalchemy_handlers.write(session, event)
            if event.data["n"] % 2:
                task = asyncio.create_task(session.flush())
                for _ in range(event.data["n"] // 2 + 1):
                    await asyncio.sleep(0)
                task.cancel()
                await asyncio.wait([task])
                raise Reject("cancelled")

        bench.send_many(30, keys=1)
        with running(app):
            until(lambda: app.counters.processed + app.counters.dead_letters >= 30)
    assert outcomes(bench) == list(range(0, 30, 2))
    assert bench.query("SELECT count(*) FROM inbox") == [(30,)]


@pytest.mark.core
def test_orm_commit_callbacks_of_a_handler_run_once_after_the_event_is_committed(
    bench: Bench, orm: Orm
) -> None:
    app, seen = app_of(bench, orm.sessions), list[tuple[int, bool]]()

    def placed(held: Any, event: Event) -> None:
        def committed(*_: object) -> None:
            seen.append((event.data["n"], event.data["n"] in outcomes(bench)))
            raise LookupError

        orm.write(held, event)
        if orm.name == "django":
            transaction.on_commit(committed)
        else:
            events.listen(held, "after_commit", committed)
            held.commit()
        if event.data["n"] == 2:
            raise Reject("no")

    app.handler("Placed", on_failure="dead_letter")(orm.handler(placed))
    bench.send_many(4, keys=1)
    with running(app):
        until(lambda: app.counters.processed + app.counters.dead_letters >= 4)
    assert (seen, outcomes(bench)) == ([(0, True), (1, True), (3, True)], [0, 1, 3])


@pytest.mark.slow
def test_the_running_statement_of_a_job_is_cancelled_when_the_job_times_out(bench: Bench, orm: Orm) -> None:
    durable, ended = DurableInbox("jobs", sessions=orm.sessions, retry=ONCE, lease=3600), threading.Event()
    sleeping = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'"

    def placed(held: Any, event: Event) -> None:
        orm.write(held, event)
        try:
            orm.execute(held, "SELECT pg_sleep(3600)")
        finally:
            ended.set()

    durable.handler("Placed", timeout=600)(orm.handler(placed))
    with working(bench, durable):
        until(lambda: bench.query(sleeping))
        watchdog: Any = durable._state.watchdog
        [attempt] = watchdog.running
        attempt.stopwatch.began_at -= 601
        until(ended.is_set)
    assert (bench.query("SELECT state FROM inbox_job"), outcomes(bench)) == ([("dead",)], [])


@pytest.mark.slow
def test_open_transaction_of_a_job_worker_that_is_presumed_dead_is_terminated(bench: Bench, orm: Orm) -> None:
    """A frozen worker would otherwise keep its locks."""
    durable, calls = DurableInbox("jobs", sessions=orm.sessions), list[int]()
    labelled = (
        "SELECT FROM pg_stat_activity WHERE datname = current_database() AND application_name ~ ' \\d+/\\d+$'"
    )

    def expired() -> bool:
        bench.run("UPDATE inbox_worker SET alive_until = now() - interval '1 minute'")
        return not bench.query(labelled)

    def placed(held: Any, event: Event) -> None:
        orm.write(held, event)
        calls.append(len(bench.query(labelled)))
        if len(calls) == 1:
            until(expired)

    durable.handler("Placed")(orm.handler(placed))
    with working(bench, durable):
        until(lambda: durable.counters.done == 1)
    assert (calls, outcomes(bench)) == ([1, 1], [0])


def test_sqlalchemy_session_of_a_handler_leaks_no_settings_and_is_unusable_afterwards(bench: Bench) -> None:
    bench.run(TABLES)
    engine = create_engine("postgresql+psycopg://", connect_args=conninfo_to_dict(bench.dsn), pool_size=1)
    app, kept = app_of(bench, sessionmaker(engine)), list[Session]()

    @app.batch_handler("Placed")
    def placed(session: Session, batch: list[Event]) -> None:
        kept.append(session)
        for event in batch:
            sqlalchemy_handlers.write(session, event)

    bench.send_many(5)
    try:
        with running(app):
            until(lambda: app.counters.processed == 5)
        with engine.connect() as conn:
            assert conn.exec_driver_sql("SHOW lock_timeout").scalar() == "0"
        with pytest.raises(UsageError, match="after the handler had returned"):
            kept[0].execute(select(1))
        with pytest.raises(InvalidRequestError, match="permanently closed"):
            kept[0].add(sqlalchemy_handlers.Outcome())
    finally:
        engine.dispose()
    assert outcomes(bench) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("undone_by", ["rollback", "savepoint"])
def test_undoing_the_writes_for_one_event_of_a_batch_keeps_those_for_the_others(
    bench: Bench, undone_by: str
) -> None:
    bench.run(TABLES)
    engine = create_engine("postgresql+psycopg://", connect_args=conninfo_to_dict(bench.dsn))
    app = app_of(bench, sessionmaker(engine))

    @app.batch_handler("Placed")
    def placed(session: Session, batch: list[Event]) -> None:
        for event in batch:
            undoable = session if undone_by == "rollback" else session.begin_nested()
            sqlalchemy_handlers.write(session, event)
            if event.data["n"] == 9:
                undoable.rollback()

    bench.send_many(20)
    try:
        with running(app):
            until(lambda: app.counters.processed == 20)
    finally:
        engine.dispose()
    assert outcomes(bench) == [n for n in range(20) if n != 9]
    assert bool(app.counters.isolated_events) == (undone_by == "rollback")


@pytest.mark.parametrize("emptied_by", ["after_rollback", "after_transaction_end"])
@pytest.mark.parametrize("steps", ["a C", "a C b", "a C b R c", "a C a C R", "a R b C c R"])
def test_after_commit_listeners_flush_queued_work_as_in_a_plain_sqlalchemy_session(
    database: Database, emptied_by: str, steps: str
) -> None:
    """A letter queues something, C commits and R rolls back."""
    sent: list[str] = []

    def empty(session: Session, ended: Any = None) -> None:
        if ended is None or ended.parent is None:
            session.info.pop("queue", None)

    def placed(session: Session, event: Event) -> None:
        events.listen(session, "after_commit", lambda _: sent.extend(session.info.pop("queue", [])))
        events.listen(session, emptied_by, empty)
        for step in steps.split():
            session.execute(select(1))
            if step.islower():
                session.info.setdefault("queue", []).append(step)
            else:
                session.commit() if step == "C" else session.rollback()

    with database.connect() as conn:
        schema.apply(conn, schema.steps())
    with opened("sync psycopg", database.conninfo) as orm:
        assert orm.alone(placed, [Event("Placed")]) == []
        wanted = sent.copy()
        sent.clear()
        app = Consumer("billing", kafka={"bootstrap.servers": "-"}, topics=["-"], sessions=orm.sessions)
        app.handler("Placed")(placed)
        orm.in_a_test(lambda held: app.test([Event("Placed")], held))
    assert sent == wanted != []


@pytest.mark.parametrize("writes_again", [False, True])
def test_a_warning_is_logged_when_before_commit_listeners_have_to_run_twice(
    database: Database, caplog: pytest.LogCaptureFixture, writes_again: bool
) -> None:
    noted: dict[str, int] = {}
    sent: list[int] = []

    def placed(session: Session, event: Event) -> None:
        events.listen(session, "before_commit", lambda _: noted.update(new=len(session.new)))
        events.listen(session, "after_commit", lambda _: sent.append(noted.pop("new")))
        sqlalchemy_handlers.write(session, event)
        session.commit()
        session.execute(select(1))
        if writes_again:
            sqlalchemy_handlers.write(session, event)

    warn_once.cache_clear()
    with database.connect() as conn:
        schema.apply(conn, schema.steps())
        conn.execute(TABLES)
    with opened("sync psycopg", database.conninfo) as orm:
        app = Consumer("billing", kafka={"bootstrap.servers": "-"}, topics=["-"], sessions=orm.sessions)
        app.handler("Placed")(placed)
        orm.in_a_test(lambda held: app.test([Event("Placed", {"n": n}, offset=n) for n in (0, 1)], held))
    assert sent == [1, 1]
    assert caplog.text.count("before_commit listeners run twice") == writes_again


def test_session_commit_and_close_hooks_fire_in_handlers_as_in_a_web_request(database: Database) -> None:
    heard: list[str] = []

    class Closing(Session):
        def close(self) -> None:
            heard.append("close")
            super().close()

    def placed(session: Session, event: Event) -> None:
        for name in ("before_commit", "after_commit", "deleted_to_detached", "after_transaction_end"):
            events.listen(session, name, lambda *_, name=name: heard.append(name))
        outcome = session.info["kept"] = sqlalchemy_handlers.write(session, event)
        session.flush()
        session.delete(outcome)

    given = [Event("Placed", {"n": 1})]
    with database.connect() as conn:
        schema.apply(conn, schema.steps())
        conn.execute(TABLES)
    with opened("sync psycopg", database.conninfo) as plain:
        orm = Orm(plain.name, sessionmaker(plain.sessions.kw["bind"], class_=Closing))
        assert orm.alone(placed, given) == []
        wanted = heard.copy()
        heard.clear()
        app = Consumer("billing", kafka={"bootstrap.servers": "-"}, topics=["-"], sessions=orm.sessions)
        app.handler("Placed")(placed)
        orm.in_a_test(lambda held: app.test(given, held))
    assert sorted(heard) == sorted(wanted)
    assert heard.index("after_commit") < heard.index("deleted_to_detached") < heard.index("close")


def test_session_classes_that_bypass_the_handler_transaction_are_rejected(bench: Bench) -> None:
    class Eager(Session):
        def __init__(self, **options: Any) -> None:
            super().__init__(**options)
            self.execute(select(1))

    class Forgetful(Session):
        def commit(self) -> None:
            self.flush()

    bench.run(TABLES)
    with opened("sync psycopg", bench.dsn) as orm:
        engine = orm.sessions.kw["bind"]
        assert "in its constructor" in refusal(bench, sessionmaker(engine, class_=Eager))
        app = app_of(bench, sessionmaker(engine, class_=Forgetful))
        app.handler("Placed")(orm.write)
        with orm.sessions() as held:
            (error,) = app.test([Event("Placed", {"n": 1})], held).errors
    assert "Forgetful.commit() left changes uncommitted" in str(error)
    with opened("async asyncpg", bench.dsn) as orm:
        orm.sessions.configure(sync_session_class=lambda **options: Session(**options))
        assert "session class is a function" in refusal(bench, orm.sessions)


@pytest.mark.parametrize("sessions", [connection, None])
def test_consumer_replaces_a_lost_connection_to_a_secondary_django_database(
    bench: Bench, sessions: object
) -> None:
    app = bench.app(sessions=sessions)

    @app.handler("Placed")
    def placed(held: object, event: Event) -> None:
        with connections["second"].cursor() as cursor:
            cursor.execute(END_ME if event.attempt == 1 and not app.counters.transient else "SELECT")
        if sessions is not None:
            transaction.on_commit(sys.exit)  # which must not end the consumer
        else:
            connections["second"].close()

    bench.send_many(1)
    with django_databases(bench.dsn), running(app):
        until(lambda: app.counters.processed or app.counters.failures > 1)
    assert app.counters.processed == 1


def test_a_handler_that_writes_in_a_second_session_fails(bench: Bench) -> None:
    bench.run(TABLES)
    with opened("sync psycopg", bench.dsn) as orm:
        app = app_of(bench, orm.sessions)

        @app.handler(bench.topic)
        def placed(session: Session, event: Event) -> None:
            session.commit()
            with orm.sessions.begin() as second:
                orm.write(second, event)

        errors = []
        orm.in_a_test(lambda held: errors.extend(app.test([Event(bench.topic, {"n": 1})], held).errors))
    assert outcomes(bench) == []
    assert "writes through a separate SQLAlchemy session" in str(errors)


def test_a_django_write_from_a_thread_started_by_a_handler_logs_a_warning(
    bench: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    def write(event: Event) -> None:
        django_handlers.write(event)
        connection.close()

    bench.run(TABLES)
    with opened("django", bench.dsn) as orm, ThreadPoolExecutor() as threads:
        app = app_of(bench, orm.sessions)
        app.handler(bench.topic)(lambda _, event: threads.submit(write, event).result())
        orm.in_a_test(lambda held: app.test([Event(bench.topic, {"n": 1})]))
    assert f"wrote through Django while the handler of {bench.topic} was running" in caplog.text


@pytest.mark.parametrize(("name", "heading"), [("sync psycopg", "SQLAlchemy"), ("django", "Django")])
def test_sqlalchemy_and_django_examples_from_the_orm_guide_handle_an_event(
    bench: Bench, name: str, heading: str
) -> None:
    class Invoice:
        def __new__(cls, order_id: str, total: int) -> Any:
            return sqlalchemy_handlers.Outcome(handler=order_id, n=total)

        class objects:
            @staticmethod
            def create(order_id: str, total: int) -> None:
                django_handlers.Outcome.objects.create(handler=order_id, n=total)

    bench.run(TABLES)
    with opened(name, bench.dsn) as orm:
        given = {"Consumer": Consumer, "sessionmaker": sessionmaker, "connection": connection}
        engine = None if name == "django" else orm.sessions.kw["bind"]
        kafka = {"bootstrap.servers": bench.server.kafka}
        page = "how-to/consume/handlers-with-an-orm"
        app = pages.example(page, heading, kafka=kafka, engine=engine, Invoice=Invoice, **given)["app"]
        results = []
        orm.in_a_test(lambda held: results.append(app.test([Event("OrderPlaced", {"total": 5})], held)))
    assert (results[0].processed, results[0].errors) == (1, [])


# -- Bad input ---------------------------------------------------------------------------------------------


def refusal(bench: Bench, sessions: object, **settings: Any) -> str:
    """Return the one line with which a consumer does not start."""

    def start() -> None:
        app = app_of(bench, sessions, **settings)
        awaited = isinstance(sessions, async_sessionmaker)
        app.handler("Placed")(sqlalchemy_handlers.awaiting(print) if awaited else print)
        app.run()

    with pytest.raises((UsageError, Unreachable)) as caught:
        start()
    assert bench.query("SELECT FROM inbox UNION ALL SELECT FROM inbox_member") == []
    assert "\n" not in str(caught.value)
    return str(caught.value)


@pytest.mark.slow
def test_unsuitable_orm_session_configurations_are_rejected_at_startup(
    bench: Bench, new_database: Callable[[Stack], Database]
) -> None:
    other = new_database(bench.server).conninfo
    bench.send_many(1)
    for name in ONE_OF_EACH:
        with opened(name, other) as orm:
            assert "another database" in refusal(bench, orm.sessions, dsn=bench.dsn)
    settings: list[tuple[str, dict[str, Any], str]] = [
        ("sync psycopg2", {"isolation_level": "AUTOCOMMIT"}, "AUTOCOMMIT"),
        ("async asyncpg", {"isolation_level": "AUTOCOMMIT"}, "AUTOCOMMIT"),
        ("async asyncpg", {"isolation_level": "SERIALIZABLE"}, "isolation level serializable"),
        ("sync psycopg", {"isolation_level": "REPEATABLE READ"}, "lock each row that a handler reads"),
        ("sync psycopg", {"poolclass": StaticPool}, "StaticPool"),
        ("django", {"AUTOCOMMIT": False}, "AUTOCOMMIT"),
        ("django", {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}, "sqlite, not PostgreSQL"),
    ]
    for name, options, problem in settings:
        with opened(name, bench.dsn, **options) as orm:
            assert problem in refusal(bench, orm.sessions)
    assert "sqlite, not PostgreSQL" in refusal(bench, sessionmaker(create_engine("sqlite://")))
    assert "not bound to one engine" in refusal(bench, sessionmaker())
    assert "pass sessionmaker(engine)" in refusal(bench, Session())
    url = url_of(bench.dsn, "asyncpg")
    with_context = create_async_engine(url, connect_args={"ssl": ssl.create_default_context()})
    assert "pass dsn= as well" in refusal(bench, async_sessionmaker(with_context))
    wrong = async_sessionmaker(create_async_engine(url.set(database="missing", password="hunter2")))
    assert "hunter2" not in refusal(bench, wrong) + refusal(bench, wrong, dsn=bench.dsn)


def test_django_query_log_is_cleared_for_each_event_except_in_tests(bench: Bench) -> None:
    logged = []

    def placed(held: Any, event: Event) -> None:
        with held.cursor() as cursor:
            cursor.execute("SELECT 'of the handler'")
        logged.append(sum("of the handler" in query["sql"] for query in held.queries))

    with opened("django", bench.dsn) as orm, override_settings(DEBUG=True):
        app = app_of(bench, orm.sessions)
        app.handler("Placed")(placed)
        bench.send_many(3)
        with running(app):
            until(lambda: app.counters.processed == 3)
        orm.in_a_test(lambda held: app.test([Event("Placed", id=uuid7()) for _ in range(2)]))
    assert logged == [1, 1, 1, 1, 2]


def test_a_sync_or_async_mismatch_between_handler_and_session_is_rejected(bench: Bench) -> None:
    awaited = sqlalchemy_handlers.awaiting(print)
    pairs: list[tuple[object, Any, str]] = [
        (sessionmaker(), awaited, "is asynchronous, but its session is not"),
        (async_sessionmaker(), print, "is not asynchronous, but its session is"),
        (connection, awaited, "Django has no transactions in asynchronous code"),
    ]
    for sessions, handler, problem in pairs:
        for app in (app_of(bench, sessions), DurableInbox("jobs", sessions=sessions)):
            with pytest.raises(UsageError, match=problem):
                app.handler("Placed")(handler)


def test_misusing_the_consumer_test_helper_gives_a_clear_error(bench: Bench) -> None:
    bench.run(TABLES)
    given = [Event("Placed", {"n": 1})]
    with opened("sync psycopg", bench.dsn) as orm:
        app = app_of(bench, orm.sessions, table="missing")
        app.handler("Placed")(orm.write)
        with orm.sessions(close_resets_only=False) as session, pytest.raises(InboxUnusable, match="no table"):
            app.test(given, session)
        with pytest.raises(UsageError, match="closed"):
            app.test(given, session)
        with pytest.raises(UsageError, match="needs the test's session"):
            app.test(given)
        with pytest.raises(UsageError, match="needs a psycopg connection"):
            bench.app().test(given, session)
    with opened("django", bench.dsn) as orm:
        app = app_of(bench, orm.sessions)
        app.handler("Placed")(orm.write)
        with pytest.raises(UsageError, match="needs an open transaction"):
            app.test(given)
        with transaction.atomic():
            assert (app.test(given).processed, django_handlers.Outcome.objects.count()) == (1, 1)


def test_consumer_dsn_includes_sqlalchemy_connect_args_even_after_other_engines_are_freed() -> None:
    """SQLAlchemy remembers listeners by the id() of their target, for as long as the dialect lives."""
    dialects = []
    for _ in range(200):
        engine = create_async_engine(
            "postgresql+asyncpg://127.0.0.1:1/shop", connect_args={"user": "billing"}
        )
        assert "user=billing" in adapt(async_sessionmaker(engine)).dsn()
        dialects.append(engine.dialect)
        del engine
        gc.collect(1)
