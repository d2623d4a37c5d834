"""The rest of the application cannot tell a consumer or a worker from one plain transaction for each event.

Its requests lock the same rows, it reads on a second connection, and its listeners on pool, engine and
session depend on a context variable. The reference runs the same handler without the library.
"""

from __future__ import annotations

import asyncio
import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final

import psycopg
import pytest
import sqlalchemy
from django.db import transaction
from sqlalchemy.orm import Session
from uuid_utils.compat import uuid7

from fixtures.consumer import Bench, running
from outbox_consumers import DurableInbox, Event, Job
from outbox_consumers.inbox import job_tables, schema
from support.orms import ONE_OF_EACH, ORMS, Orm, opened
from support.run_length import LONG
from support.waiting import until

TENANT: Final = ContextVar("tenant", default="nobody")
ITEMS: Final = 4
EVENTS: Final = 12
TABLES: Final = """
DROP TABLE IF EXISTS stock, sale;
CREATE TABLE stock (item int PRIMARY KEY, sold int NOT NULL);
INSERT INTO stock SELECT generate_series(0, 3), 0;
CREATE TABLE sale (
    n int,
    by_pool text DEFAULT current_setting('shop.by_pool', true),
    by_engine text DEFAULT current_setting('shop.by_engine', true),
    by_session text DEFAULT current_setting('shop.by_session', true)
)
"""
SELL: Final = "UPDATE stock SET sold = sold + 1 WHERE item = {item}"
RECORD: Final = "INSERT INTO sale (n) VALUES ({n})"
DRIVERS: Final = ("psycopg", "psycopg async")
# The settings of each way to run handlers.
PATHS: Final[dict[str, dict[str, Any]]] = {
    "default": {},
    "concurrency": {"concurrency": 8, "pool_size": 2},
    "run_async": {},
    "jobs": {},
    "jobs, concurrency": {"concurrency": 8, "pool_size": 2},
}
# The paths besides the default that the short form takes with an ORM.
SHORT_PATHS: Final = {
    "sync psycopg2": ("concurrency", "jobs"),
    "async asyncpg": ("run_async", "jobs, concurrency"),
    "django": ("concurrency", "jobs"),
}


@dataclass
class Shop:
    """An application whose handler sells an item, and which notes what a second connection sees meanwhile."""

    second: psycopg.Connection[Any]
    orm: Orm | None
    asynchronous: bool
    observes: bool = True
    seen: list[tuple[object, ...]] = field(default_factory=list)

    def look(self, moment: str) -> None:
        if self.observes:
            free = self.second.execute("SELECT item FROM stock ORDER BY 1 FOR UPDATE SKIP LOCKED").fetchall()
            sold = self.second.execute("SELECT sum(sold), (SELECT count(*) FROM sale) FROM stock").fetchone()
            self.seen.append((moment, TENANT.get(), free, sold))

    def statements(self, event: Event) -> Iterator[str]:
        self.look("before the first statement")
        TENANT.set(f"tenant {event.data['n']}")  # and nobody resets it
        yield SELL.format(item=event.data["n"] % ITEMS)
        self.look("while a row is locked")
        time.sleep(0.002)
        yield RECORD.format(n=event.data["n"])
        if self.orm is not None and self.orm.name == "django":
            transaction.on_commit(lambda: self.look("after the commit"))

    @property
    def handler(self) -> Callable[[Any, Event], Any]:
        def sell(held: Any, event: Event) -> None:
            for statement in self.statements(event):
                if self.orm is None:
                    held.execute(statement)
                else:
                    self.orm.execute(held, statement)

        async def sell_async(conn: Any, event: Event) -> None:
            for statement in self.statements(event):
                await conn.execute(statement)

        if self.orm is not None:
            return self.orm.handler(sell)
        return sell_async if self.asynchronous else sell

    def listen(self, sessions: Any) -> None:
        """Tell the database the tenant in each of the three places where applications do."""
        engine = getattr(sessions.kw["bind"], "sync_engine", sessions.kw["bind"])

        class ShopSession(Session):
            pass

        if self.asynchronous:
            sessions.configure(sync_session_class=ShopSession)
        target = ShopSession if self.asynchronous else sessions

        def setting(name: str, scope: str) -> str:
            return f"SET {scope} shop.{name} = '{TENANT.get()}'"

        @sqlalchemy.event.listens_for(engine, "checkout")
        def on_checkout(dbapi_connection: Any, record: object, proxy: object) -> None:
            cursor = dbapi_connection.cursor()
            cursor.execute(setting("by_pool", "SESSION"))
            cursor.close()
            dbapi_connection.commit()

        @sqlalchemy.event.listens_for(engine, "begin")
        def on_begin(connection: sqlalchemy.Connection) -> None:
            cursor = connection.connection.cursor()
            cursor.execute(setting("by_engine", "LOCAL"))
            cursor.close()

        @sqlalchemy.event.listens_for(target, "after_begin")
        def after_begin(session: Session, begun: object, connection: sqlalchemy.Connection) -> None:
            connection.exec_driver_sql(setting("by_session", "LOCAL"))

        for moment in "before_commit", "after_commit":
            sqlalchemy.event.listen(target, moment, lambda session, moment=moment: self.look(moment))


@contextmanager
def shop_on(bench: Bench, name: str, path: str) -> Iterator[Shop]:
    bench.run(TABLES)
    with ExitStack() as stack:
        second = stack.enter_context(psycopg.connect(bench.dsn, autocommit=True))
        if name in DRIVERS:
            yield Shop(second, None, "async" in name)
            return
        # An application closes its pool before its event loop ends. Here, there is none to close.
        options = {"poolclass": sqlalchemy.NullPool} if path == "run_async" and "async" in name else {}
        orm = stack.enter_context(opened(name, bench.dsn, **options))
        shop = Shop(second, orm, orm.asynchronous)
        if name != "django":
            shop.listen(orm.sessions)
        yield shop


def handle_alone(bench: Bench, shop: Shop, event: Event) -> None:
    """Handle an event as an application without the library would: as a request of its own."""

    async def awaited() -> None:
        async with await psycopg.AsyncConnection.connect(bench.dsn) as conn:
            await shop.handler(conn, event)

    token = TENANT.set("nobody")
    if shop.orm is not None:
        assert shop.orm.alone(shop.handler, [event]) == []
    elif shop.asynchronous:
        asyncio.run(awaited())
    else:
        with psycopg.connect(bench.dsn) as conn:
            shop.handler(conn, event)
    TENANT.reset(token)


def handle_all(bench: Bench, shop: Shop, path: str, events: list[Event]) -> None:
    database = {"dsn": bench.dsn} if shop.orm is None else {"dsn": "", "sessions": shop.orm.sessions}
    settings: dict[str, Any] = database | PATHS[path]
    if shop.orm is not None and shop.orm.name == "django":  # which has a connection for each thread
        settings.pop("pool_size", None)
    if path.startswith("jobs"):
        queue = DurableInbox("jobs", **settings)
        queue.handler("Sold")(shop.handler)
        with psycopg.connect(bench.dsn) as conn:
            schema.apply(conn, job_tables.steps())
            queue.put_many(conn, [Job("Sold", event.data, event.key) for event in events])
        with ThreadPoolExecutor() as threads:
            worker = threads.submit(queue.work)
            try:
                until(lambda: queue.counters.done == len(events) or queue.counters.failed or worker.done())
            finally:
                queue.stop()
            worker.result()
        assert (queue.counters.failed, queue.counters.transient) == (0, 0)
        return
    app = bench.app(**settings)
    app.handler("Sold")(shop.handler)
    for event in events:
        bench.send(event.payload, kind="Sold", key=event.key, partition=0)
    bench.flush()
    with running(app, asynchronous=path == "run_async"):
        until(lambda: app.counters.processed == len(events) or app.counters.failures)
    assert (app.counters.failures, app.counters.transient) == (0, 0)


def cases(paths: tuple[str, ...]) -> list[Any]:
    quick = {("psycopg", path) for path in paths} | {(name, "default") for name in ONE_OF_EACH}
    return [
        pytest.param(name, path, marks=[] if (name, path) in quick else pytest.mark.slow)
        for name in (*DRIVERS, *ORMS)
        for path in paths
        if name in DRIVERS
        or path in ("default", *SHORT_PATHS.get(name, ()))
        or (LONG and name in ONE_OF_EACH)
    ]


@pytest.mark.parametrize(("name", "path"), cases(tuple(PATHS)))
def test_handlers_and_sqlalchemy_listeners_see_the_same_state_as_in_a_plain_transaction(
    bench: Bench, name: str, path: str
) -> None:
    events = [Event("Sold", {"n": n}, id=uuid7(), key="one key") for n in range(EVENTS)]
    with shop_on(bench, name, path) as shop:
        for event in events:
            handle_alone(bench, shop, event)
        wanted = shop.seen, bench.query("SELECT * FROM sale ORDER BY n")
    with shop_on(bench, name, path) as shop:
        handle_all(bench, shop, path, events)
        assert (shop.seen, bench.query("SELECT * FROM sale ORDER BY n")) == wanted


@pytest.mark.parametrize(("name", "path"), cases(("default", "concurrency", "jobs, concurrency")))
def test_application_transactions_that_lock_rows_in_order_never_deadlock_with_handlers(
    bench: Bench, name: str, path: str
) -> None:
    chance, finished = random.Random(1), threading.Event()
    numbers = chance.sample(range(80), 80)
    events = [Event("Sold", {"n": n}, id=uuid7(), key=str(n % 7)) for n in numbers]

    def serve_requests() -> int:
        served = 0
        with psycopg.connect(bench.dsn, autocommit=True) as conn:
            while not finished.wait(0.005):
                with conn.transaction():
                    for item in sorted(chance.sample(range(ITEMS), 2)):
                        conn.execute("UPDATE stock SET sold = sold WHERE item = %s", (item,))
                        time.sleep(0.002)
                served += 1
        return served

    with shop_on(bench, name, path) as shop, ThreadPoolExecutor() as threads:
        shop.observes = False
        clients = [threads.submit(serve_requests) for _ in range(2)]
        try:
            handle_all(bench, shop, path, events)
        finally:
            finished.set()
        assert all(client.result() for client in clients)
    assert bench.query("SELECT sum(sold) FROM stock") == [(len(events),)]
