"""Which connection a handler's session uses if it has several engines: in a consumer, and in `app.test`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any, Final

import pytest
import sqlalchemy
from packaging.version import Version
from sqlalchemy import (
    Column,
    Connection,
    Engine,
    Integer,
    MetaData,
    Table,
    func,
    insert,
    inspect,
    select,
    text,
)
from sqlalchemy import event as events
from sqlalchemy.ext.asyncio import async_session, async_sessionmaker
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from fixtures.consumer import Bench, running
from fixtures.stack import Database, Stack
from outbox_consumers import Consumer, Event, RetryStrategy
from outbox_consumers.inbox import schema
from support.kept_sessions import query
from support.orms import Orm, opened
from support.waiting import until

ONCE: Final = RetryStrategy(max_attempts=1, wait=0.05, exponential_wait=0)
TABLES: Final = """
CREATE TABLE invoice (n int);
CREATE SCHEMA acme CREATE TABLE invoice (n int);
CREATE SCHEMA zenith CREATE TABLE invoice (n int)
"""
INVOICE: Final = Table("invoice", MetaData(), Column("n", Integer))
WHERE_AM_I: Final = select(func.current_database())
DRIVERS: Final = ("sync psycopg", "async asyncpg")


class Base(DeclarativeBase):
    pass


class Invoice(Base):
    __tablename__ = "invoice"
    n: Mapped[int] = mapped_column(primary_key=True)


class RoutingSession(Session):
    """Uses the engine in `info`, as a session for tenants or replicas does."""

    def get_bind(self, *arguments: Any, **options: Any) -> Any:
        return self.info.get("engine") or super().get_bind(*arguments, **options)


def engine_of(orm: Orm) -> Engine:
    bind = orm.sessions.kw["bind"]
    engine: Engine = getattr(bind, "sync_engine", bind)
    return engine


def routing(orm: Orm) -> Any:
    if orm.asynchronous:
        return async_sessionmaker(orm.sessions.kw["bind"], sync_session_class=RoutingSession)
    return sessionmaker(orm.sessions.kw["bind"], class_=RoutingSession)


def with_tables(database: Database) -> Database:
    with database.connect() as conn:
        schema.apply(conn, schema.steps())
        conn.execute(TABLES)
    return database


def invoices(dsn: str) -> dict[str, list[int]]:
    return {
        name: sorted(n for (n,) in query(dsn, f"TABLE {name}.invoice"))
        for name in ("public", "acme", "zenith")
    }


def write(session: Session, engine: Engine | None, n: int) -> None:
    session.info["engine"] = engine
    session.execute(insert(INVOICE).values(n=n))


def for_tenant(engine: Engine, name: str) -> Engine:
    return engine.execution_options(schema_translate_map={None: name})


# -- A running consumer ----------------------------------------------------------------------------------


def consume(
    bench: Bench, orm: Orm, function: Callable[[Session, Event], None], count: int = 1, sessions: Any = None
) -> list[str]:
    """Handle the events with one attempt each, and return the errors of the dead letters."""
    app = bench.app(dsn="", sessions=sessions or routing(orm), retry=ONCE)
    app.handler("Placed", on_failure="dead_letter")(orm.handler(function))
    bench.send_many(count, keys=1)
    with running(app):
        until(lambda: app.counters.processed + app.counters.dead_letters == count)
    return [error for (error,) in bench.query("SELECT error FROM inbox_dead_letter")]


@pytest.mark.parametrize("name", DRIVERS)
def test_handler_writes_through_per_tenant_sqlalchemy_engines_join_the_event_transaction(
    bench: Bench, name: str
) -> None:
    bench.run(TABLES)
    with opened(name, bench.dsn, pool_size=1, max_overflow=0) as orm:

        def placed(session: Session, event: Event) -> None:
            n = event.data["n"]
            write(session, None, n)
            write(session, for_tenant(engine_of(orm), "acme"), 10 + n)
            write(session, None, 20 + n)
            write(session, for_tenant(engine_of(orm), "zenith"), 30 + n)
            if n == 1:
                raise LookupError

        assert len(consume(bench, orm, placed, count=3)) == 1
    assert invoices(bench.dsn) == {"public": [0, 2, 20, 22], "acme": [10, 12], "zenith": [30, 32]}


def test_schema_mapping_set_by_a_handler_is_kept_after_it_uses_another_engine(bench: Bench) -> None:
    def placed(session: Session, event: Event) -> None:
        session.connection(execution_options={"schema_translate_map": {None: "acme"}})
        write(session, None, 1)
        write(session, for_tenant(engine_of(orm), "zenith"), 2)
        write(session, None, 3)

    bench.run(TABLES)
    with opened("sync psycopg", bench.dsn) as orm:
        assert consume(bench, orm, placed) == []
    assert invoices(bench.dsn) == {"public": [], "acme": [1, 3], "zenith": [2]}


@pytest.mark.parametrize(("end", "in_acme"), [("commit", [1]), ("rollback", [])])
def test_schema_translate_map_set_by_a_handler_is_reset_on_commit_or_rollback(
    bench: Bench, end: str, in_acme: list[int]
) -> None:
    def placed(session: Session, event: Event) -> None:
        session.connection(execution_options={"schema_translate_map": {None: "acme"}})
        write(session, None, 1)
        getattr(session, end)()
        write(session, None, 2)

    bench.run(TABLES)
    default = {"schema_translate_map": {None: "zenith"}}
    with opened("sync psycopg", bench.dsn, execution_options=default) as orm:
        assert consume(bench, orm, placed) == []
    assert invoices(bench.dsn) == {"public": [], "acme": in_acme, "zenith": [2]}


def listen_once_before_insert(listener: Callable[[], object]) -> None:
    events.listen(Invoice, "before_insert", lambda *_: listener(), once=True)


def reads_another_tenant_in_a_flush(session: Session, acme: Engine, zenith: Engine) -> None:
    listen_once_before_insert(lambda: session.execute(select(INVOICE), bind_arguments={"bind": zenith}))
    session.bind_mapper(Invoice, acme)
    session.add(Invoice(n=1))


def keeps_the_connection_of_a_tenant(session: Session, acme: Engine, zenith: Engine) -> None:
    connection = session.connection(bind_arguments={"bind": acme})
    session.scalar(select(INVOICE), bind_arguments={"bind": zenith})
    connection.execute(insert(INVOICE).values(n=1))


def sends_text_on_the_connections_of_two_tenants(session: Session, acme: Engine, zenith: Engine) -> None:
    """As `outbox.add` does."""
    for engine in (acme, zenith):
        session.connection(bind_arguments={"bind": engine}).exec_driver_sql("SELECT 1")
    with session.begin_nested():
        write(session, acme, 1)


def commits_between_the_connections_of_two_tenants(session: Session, acme: Engine, zenith: Engine) -> None:
    session.connection(bind_arguments={"bind": zenith}).execute(select(INVOICE))
    session.commit()
    session.connection(bind_arguments={"bind": acme}).execute(insert(INVOICE).values(n=1))


def takes_the_connection_before_a_flush(session: Session, acme: Engine, zenith: Engine) -> None:
    """As `outbox.add` does in a listener that writes domain events."""
    events.listen(session, "before_flush", lambda *_: session.connection().execute(select(INVOICE)))
    session.info["engine"] = acme
    session.add(Invoice(n=1))


def sends_text_on_another_connection_after_a_flush(session: Session, acme: Engine, zenith: Engine) -> None:
    events.listen(session, "after_flush", lambda *_: session.connection().exec_driver_sql("SELECT 1"))
    session.bind_mapper(Invoice, acme)
    session.add(Invoice(n=1))


def writes_in_bulk_to_two_tenants(session: Session, acme: Engine, zenith: Engine) -> None:
    session.info["engine"] = zenith
    session.bulk_insert_mappings(inspect(Invoice), [{"n": 2}])
    session.execute(INVOICE.delete())
    session.info["engine"] = acme
    session.bulk_insert_mappings(inspect(Invoice), [{"n": 1}])


def keeps_the_connections_of_two_tenants(session: Session, acme: Engine, zenith: Engine) -> None:
    connection = session.connection(bind_arguments={"bind": acme})
    session.connection(bind_arguments={"bind": zenith})
    connection.execute(insert(INVOICE).values(n=1))


def takes_another_connection_in_a_flush(session: Session, acme: Engine, zenith: Engine) -> None:
    listen_once_before_insert(lambda: session.connection(bind_arguments={"bind": zenith}))
    session.bind_mapper(Invoice, acme)
    session.add(Invoice(n=1))


@pytest.mark.parametrize(
    ("work", "is_rejected"),
    [
        (reads_another_tenant_in_a_flush, False),
        (keeps_the_connection_of_a_tenant, False),
        (sends_text_on_the_connections_of_two_tenants, False),
        (commits_between_the_connections_of_two_tenants, False),
        (takes_the_connection_before_a_flush, False),
        (sends_text_on_another_connection_after_a_flush, False),
        (writes_in_bulk_to_two_tenants, False),
        (keeps_the_connections_of_two_tenants, True),
        (takes_another_connection_in_a_flush, True),
    ],
)
def test_a_handler_switching_tenant_engines_writes_to_the_right_schema_or_fails(
    bench: Bench, work: Callable[[Session, Engine, Engine], None], is_rejected: bool
) -> None:
    bench.run(TABLES)
    with opened("sync psycopg", bench.dsn) as orm:
        acme, zenith = (for_tenant(engine_of(orm), name) for name in ("acme", "zenith"))
        errors = consume(bench, orm, lambda session, event: work(session, acme, zenith))

    assert ["several values of schema_translate_map" in error for error in errors] == [True] * is_rejected
    assert invoices(bench.dsn) == {"public": [], "acme": [] if is_rejected else [1], "zenith": []}


@pytest.mark.parametrize("flushes_each", [True, False])
def test_a_handler_with_a_sqlalchemy_sharded_session_must_flush_each_tenant_separately(
    bench: Bench, flushes_each: bool
) -> None:
    def placed(session: Session, event: Event) -> None:
        session.add(Invoice(n=1))
        if flushes_each:
            session.flush()
        session.add(Invoice(n=2))

    bench.run(TABLES)
    with opened("sync psycopg", bench.dsn) as orm:
        sessions = sessionmaker(
            engine_of(orm),
            class_=ShardedSession,
            shards={name: for_tenant(engine_of(orm), name) for name in ("acme", "zenith")},
            shard_chooser=lambda mapper, invoice, clause=None: "acme" if invoice.n == 1 else "zenith",
            identity_chooser=lambda *arguments, **options: [],
            execute_chooser=lambda context: [],
        )
        errors = consume(bench, orm, placed, sessions=sessions)

    if flushes_each:
        assert (errors, invoices(bench.dsn)) == ([], {"public": [], "acme": [1], "zenith": [2]})
    else:
        assert "several values of schema_translate_map" in errors[0]
        assert invoices(bench.dsn) == {"public": [], "acme": [], "zenith": []}


def set_search_path(connection: Connection, *_: object) -> None:
    if schemas := connection.get_execution_options().get("schema_translate_map"):
        connection.exec_driver_sql(f"SET LOCAL search_path = {schemas[None]}")


def write_text(session: Session, engine: Engine) -> None:
    session.info["engine"] = engine
    session.execute(text("INSERT INTO invoice VALUES (1)"))


@pytest.mark.parametrize(
    ("first", "is_rejected"), [("nothing", False), ("a query and a commit", False), ("a query", True)]
)
def test_a_handler_fails_if_switching_sqlalchemy_engines_skips_an_after_begin_listener(
    bench: Bench, first: str, is_rejected: bool
) -> None:
    def placed(session: Session, event: Event) -> None:
        events.listen(session, "after_begin", lambda _, __, connection: set_search_path(connection))
        if "query" in first:
            session.scalar(WHERE_AM_I)
        if "commit" in first:
            session.commit()
        write_text(session, for_tenant(engine_of(orm), "acme"))

    bench.run(TABLES)
    with opened("sync psycopg", bench.dsn) as orm:
        errors = consume(bench, orm, placed)

    assert ["after_begin" in error for error in errors] == [True] * is_rejected
    assert invoices(bench.dsn) == {"public": [], "acme": [] if is_rejected else [1], "zenith": []}


@pytest.mark.skipif(Version(sqlalchemy.__version__) < Version("2.0.38"), reason="needs SQLAlchemy 2.0.38")
@pytest.mark.parametrize(
    ("owner", "name", "is_rejected"),
    [
        ("tenant", "begin", True),
        ("main", "begin", True),
        ("main", "engine_connect", True),
        ("tenant", "before_cursor_execute", True),
        ("main", "before_cursor_execute", False),  # as a tracer has
    ],
)
def test_a_handler_cannot_write_via_a_sqlalchemy_engine_whose_listeners_would_be_skipped(
    bench: Bench, owner: str, name: str, is_rejected: bool
) -> None:
    def listener(connection: Connection, *_: object) -> None:
        """Could set the tenant's search_path or role."""

    bench.run(TABLES)
    with opened("sync psycopg", bench.dsn) as orm:
        main = engine_of(orm).execution_options(isolation_level="READ COMMITTED")
        acme = for_tenant(main, "acme")
        events.listen(acme if owner == "tenant" else engine_of(orm), name, listener)
        sessions = sessionmaker(main, class_=RoutingSession)
        errors = consume(bench, orm, lambda session, _: write(session, acme, 1), sessions=sessions)

    assert ["listeners" in error for error in errors] == [True] * is_rejected
    assert invoices(bench.dsn) == {"public": [], "acme": [] if is_rejected else [1], "zenith": []}


@pytest.mark.parametrize("other", ["database", "pool", "isolation level"])
def test_a_handler_can_read_but_not_write_through_a_second_sqlalchemy_engine(
    bench: Bench, new_database: Callable[[Stack], Database], other: str
) -> None:
    bench.run(TABLES)
    target = with_tables(new_database(bench.server)) if other == "database" else bench.database
    read = []

    with opened("sync psycopg", bench.dsn) as orm, opened("sync psycopg", target.conninfo) as second:
        engine = engine_of(second)
        if other == "isolation level":
            engine = engine_of(orm).execution_options(isolation_level="AUTOCOMMIT")

        def placed(session: Session, event: Event) -> None:
            session.info["engine"] = engine
            read.append(session.scalar(WHERE_AM_I))
            write(session, engine, 1)

        (error,) = consume(bench, orm, placed)

    assert read == [target.name]
    assert "writes to another engine" in error
    assert invoices(target.conninfo) == {"public": [], "acme": [], "zenith": []}


# -- app.test ---------------------------------------------------------------------------------------------


@pytest.fixture(params=DRIVERS)
def development_and_test(
    request: pytest.FixtureRequest, database: Database, new_database: Callable[[Stack], Database]
) -> Iterator[tuple[Orm, Orm]]:
    """The application's engine, which must not connect, and the engine of a test, for `database`."""
    with ExitStack() as stack:
        development, test = (
            stack.enter_context(opened(request.param, with_tables(one).conninfo))
            for one in (new_database(database.server), database)
        )
        yield development, test
        assert "Connections in pool: 0" in engine_of(development).pool.status()


def try_handler(
    sessions: Any, test: Orm, function: Callable[[Session, Event], None], read: Callable[[Session], object]
) -> tuple[list[Exception], object]:
    """Pass one event to `app.test`. Return the errors, and what `read` finds in the test's session."""
    app = Consumer("billing", kafka={"bootstrap.servers": "-"}, topics=["-"], sessions=sessions)
    app.handler("Placed")(test.handler(function))
    placed = [Event("Placed", {})]
    found = []

    def work(session: Any) -> None:
        found.append((app.test(placed, session).errors, read(session)))

    async def await_work(session: Any) -> None:
        found.append(((await app.test_async(placed, session)).errors, await session.run_sync(read)))

    test.in_a_test(await_work if test.asynchronous else work)
    return found[0]


def read_invoices(session: Session) -> list[int]:
    return list(session.scalars(select(INVOICE.c.n)))


def test_handler_under_test_uses_the_test_database_and_not_the_configured_one(
    development_and_test: tuple[Orm, Orm], database: Database
) -> None:
    development, test = development_and_test

    def placed(session: Session, event: Event) -> None:
        assert session.scalar(WHERE_AM_I) == database.name
        explicit = session.connection(bind_arguments={"bind": engine_of(development)})
        assert explicit.scalar(WHERE_AM_I) == database.name
        write(session, None, 1)
        with Session(session.bind) as second:
            assert second.scalar(WHERE_AM_I) == database.name

    assert try_handler(development.sessions, test, placed, read_invoices) == ([], [1])


def test_handler_test_helper_gives_unbound_sqlalchemy_sessions_the_test_connection(
    development_and_test: tuple[Orm, Orm],
) -> None:
    _, test = development_and_test
    sessions = async_sessionmaker() if test.asynchronous else sessionmaker()

    def placed(session: Session, event: Event) -> None:
        given: Any = async_session(session) or session
        assert given.bind.dialect.name == "postgresql"  # as Advanced Alchemy's repositories check
        write(session, None, 1)

    assert try_handler(sessions, test, placed, read_invoices) == ([], [1])


def test_tenant_schemas_set_by_a_handler_do_not_leak_into_the_rest_of_the_test(
    development_and_test: tuple[Orm, Orm],
) -> None:
    development, test = development_and_test

    def placed(session: Session, event: Event) -> None:
        write(session, None, 1)
        write(session, for_tenant(engine_of(development), "acme"), 2)
        session.connection()
        write(session, None, 3)
        assert isinstance(session.bind, Engine)
        write(session, for_tenant(session.bind, "acme"), 4)
        session.info.clear()
        session.connection().execution_options(schema_translate_map={None: "zenith"})

    def read(session: Session) -> object:
        return read_invoices(session), session.connection().exec_driver_sql("TABLE acme.invoice").all()

    assert try_handler(routing(development), test, placed, read) == ([], ([1, 3], [(2,), (4,)]))


def test_handler_test_helper_redirects_every_sqlalchemy_engine_to_the_test_connection(
    development_and_test: tuple[Orm, Orm], database: Database
) -> None:
    development, test = development_and_test

    with opened(development.name, database.server.conninfo("no_such_database")) as other:

        def placed(session: Session, event: Event) -> None:
            assert session.scalar(WHERE_AM_I, bind_arguments={"bind": engine_of(other)}) == database.name
            write(session, engine_of(other), 1)

        assert try_handler(routing(development), test, placed, read_invoices) == ([], [1])
