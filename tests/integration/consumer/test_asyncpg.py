"""On asyncpg, the consumer's statements travel with the driver's own BEGIN and COMMIT.

See also test_round_trips.py and test_differential.py.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from sqlalchemy import event as events
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from fixtures.consumer import Bench, running
from outbox_consumers import Event, RetryStrategy
from support.asyncpg_setups import SETUPS, asyncpg_sessions
from support.commit_cutter import CommitCutter
from support.orms import opened
from support.waiting import until

ONCE: Final = RetryStrategy(max_attempts=1, wait=0.05, exponential_wait=0)
WRITE: Final = text("INSERT INTO effect (event_id, consumer, key, n) VALUES (:id, 'billing', :key, :n)")


async def write(session: AsyncSession, event: Event, n: int = 0) -> None:
    await session.execute(WRITE, {"id": event.id, "key": event.key, "n": n})


async def driver_of(session: AsyncSession) -> Any:
    return (await (await session.connection()).get_raw_connection()).driver_connection


def on_driver(statement: str) -> Callable[[AsyncSession], Awaitable[object]]:
    async def execute(session: AsyncSession) -> None:
        await (await driver_of(session)).execute(statement)

    return execute


def on_dbapi(method: str) -> Callable[[AsyncSession], Awaitable[object]]:
    return lambda session: session.run_sync(lambda same: getattr(same.connection().connection, method)())


async def roll_back_and_begin_on_the_driver(session: AsyncSession) -> None:
    await on_dbapi("rollback")(session)
    await on_driver("BEGIN")(session)


FORBIDDEN: Final = {
    "commit on the DBAPI connection": on_dbapi("commit"),
    "rollback on the DBAPI connection": on_dbapi("rollback"),
    "a transaction that SQLAlchemy does not know of": roll_back_and_begin_on_the_driver,
    **{
        statement: on_driver(statement)
        for statement in (
            "COMMIT",
            "COMMIT AND CHAIN",
            "ROLLBACK",
            "ROLLBACK; BEGIN",
            "SELECT 1 / 0",
            "INSERT INTO deferred VALUES (1), (1)",
            "SELECT pg_terminate_backend(pg_backend_pid())",
        )
    },
}


def test_asyncpg_handler_that_tampers_with_its_transaction_is_rolled_back_and_retried(bench: Bench) -> None:
    """Each handler hides the error of its first attempt. Only the second attempt may be committed."""
    bench.run("CREATE TABLE deferred (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
    attempts, callbacks = Counter[str | None](), Counter[str | None]()

    with opened("async asyncpg", bench.dsn, pool_size=1, max_overflow=0) as orm:
        app = bench.app(dsn="", sessions=orm.sessions)

        @app.handler("Placed")
        async def placed(session: AsyncSession, event: Event) -> None:
            attempts[event.key] += 1
            events.listen(session.sync_session, "after_commit", lambda _: callbacks.update([event.key]))
            await write(session, event, attempts[event.key])
            if attempts[event.key] == 1:
                with suppress(Exception):
                    await FORBIDDEN[str(event.key)](session)

        for name in FORBIDDEN:
            bench.send({}, key=name)
        bench.flush()
        with running(app):
            until(lambda: app.counters.processed == len(FORBIDDEN))

    assert sorted(bench.query("SELECT key, n FROM effect")) == [(name, 2) for name in sorted(FORBIDDEN)]
    assert callbacks == dict.fromkeys(FORBIDDEN, 1)


def test_asyncpg_handler_is_rolled_back_if_another_process_handles_the_event_first(bench: Bench) -> None:
    backends = set()

    with opened("async asyncpg", bench.dsn, pool_size=1, max_overflow=0) as orm:
        app = bench.app(dsn="", sessions=orm.sessions, retry=ONCE)

        @app.handler("Placed", on_failure="dead_letter")
        async def placed(session: AsyncSession, event: Event) -> None:
            await write(session, event, event.data["n"])
            backends.add((await driver_of(session)).get_server_pid())
            if event.data["n"] == 1:
                with psycopg.connect(bench.dsn) as other:
                    other.execute("INSERT INTO inbox (event_id, consumer) VALUES (%s, 'billing')", [event.id])

        bench.send_many(3, keys=1)
        with running(app):
            until(lambda: app.counters.processed == 2)

    assert (bench.effects(), app.counters.duplicates, app.counters.dead_letters) == ([0, 2], 1, 0)
    assert len(backends) == 1, "the connection stays usable"


@pytest.mark.slow
@pytest.mark.parametrize("setup", SETUPS)
def test_cutting_the_asyncpg_connection_at_any_point_does_not_lose_or_duplicate_events(
    bench: Bench, tmp_path: Path, setup: str
) -> None:
    """An event has one attempt, so a cut must not count as one either."""
    at = conninfo_to_dict(bench.dsn)
    with CommitCutter(str(at["host"]), int(str(at["port"]))).running() as cutter:
        through_cutter = make_conninfo(bench.dsn, port=cutter.port)
        with asyncpg_sessions(setup, through_cutter, tmp_path) as (orm, _):
            app = bench.app(sessions=orm.sessions, retry=ONCE)  # its own connection bypasses the cutter
            app.handler("Placed", on_failure="dead_letter")(write)

            def handle_one() -> None:
                bench.send_many(1)
                until(lambda: len(bench.query("SELECT FROM inbox")) == len(bench.sent))

            with running(app):
                handle_one()
                cuts = 0
                while cutter.messages_until_cut <= 0:  # until a transaction has fewer messages
                    cuts += 1
                    cutter.messages_until_cut = cuts
                    handle_one()
                cutter.messages_until_cut = 0

                cutter.cut("before")
                handle_one()
                cutter.cut("after")
                handle_one()
                handle_one()

    assert cuts > 3
    assert cutter.done == {"before": 1, "after": 1}
    assert app.counters.dead_letters == 0
    bench.applied_once()


def test_consumer_database_settings_do_not_leak_into_the_applications_asyncpg_pool(bench: Bench) -> None:
    with opened("async asyncpg", bench.dsn, pool_size=1, max_overflow=0) as orm:
        app = bench.app(dsn="", sessions=orm.sessions)
        app.handler("Placed")(write)
        bench.send_many(3)

        async def serve() -> tuple[object, ...]:
            async with app.running():
                await asyncio.to_thread(until, lambda: app.counters.processed == 3)
                async with orm.sessions.begin() as session:
                    seen = (
                        "SELECT current_setting('lock_timeout'), count(*) FROM pg_cursors WHERE is_holdable"
                    )
                    row = tuple((await session.execute(text(seen))).one())
            await orm.sessions.kw["bind"].dispose()
            return row

        assert asyncio.run(serve()) == ("0", 0)
    bench.applied_once()
