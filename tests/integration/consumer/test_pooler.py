"""A consumer behind PgBouncer in transaction mode: nothing it needs may be left in a server's session."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
import pytest

from fixtures.consumer import Bench, running
from fixtures.pooler import left_in, pgbouncer
from outbox_consumers import Consumer, Event, Timeouts
from outbox_consumers.errors import UndeclaredPooler
from support.durable_workers import JobDatabase, new_inbox
from support.durable_workers import write_effect as write_job_effect
from support.waiting import until

pytestmark = [
    pytest.mark.needs("pgbouncer"),
]


@pytest.fixture
def pooled(bench: Bench, tmp_path: Path) -> Iterator[str]:
    """A dsn that leads through PgBouncer to the bench's database."""
    with pgbouncer(bench.dsn, tmp_path) as dsn:
        yield dsn


def _more_batches(apps: list[Consumer], before: int) -> bool:
    return sum(app.counters.batches for app in apps) > before


@pytest.mark.slow
def test_consumers_behind_pgbouncer_do_not_lose_or_duplicate_events(bench: Bench, pooled: str) -> None:
    settings = {"group.id": f"{bench.topic}.g"}
    apps = [bench.applying(dsn=pooled, pooler=True, batch_size=20, kafka=settings) for _ in range(3)]
    bench.send_many(600)
    for event_id in random.Random(1).sample(bench.sent, 100):
        bench.send({"n": bench.sent.index(event_id)}, id=event_id)
    bench.flush()
    ended = 0
    with ExitStack() as members:
        for app in apps:
            members.enter_context(running(app))
        # A member that loses its connection while it starts raises Unreachable instead of waiting.
        until(lambda: all(app.health().healthy for app in apps), "all members have started")

        while ended < 3:
            before = sum(app.counters.batches for app in apps)
            bench.send_many(50)
            until(partial(_more_batches, apps, before))
            ended += bench.query(
                "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity"
                " WHERE datname = current_database() AND pid <> pg_backend_pid()"
            )[0][0]
        until(lambda: sum(app.counters.processed for app in apps) == len(set(bench.sent)))
    bench.applied_once()


@pytest.mark.parametrize("concurrency", [1, 4])
def test_consumer_transaction_settings_do_not_leak_through_pgbouncer(
    bench: Bench, concurrency: int, pooled: str
) -> None:
    app = bench.app(
        dsn=pooled, pooler=True, timeouts=Timeouts(lock=7, idle=8), concurrency=concurrency, pool_size=2
    )
    told: list[tuple[Any, ...] | None] = []

    @app.handler("Placed")
    async def placed(conn: psycopg.AsyncConnection[Any], event: Event) -> None:
        cursor = await conn.execute(
            "SELECT current_setting('lock_timeout'), current_setting('idle_in_transaction_session_timeout'),"
            " current_setting('synchronous_commit'), current_setting('transaction_isolation')"
        )
        told.append(await cursor.fetchone())

    bench.run("ALTER ROLE CURRENT_USER IN DATABASE " + bench.database.name + " SET synchronous_commit = off")
    with running(app):
        bench.send_many(20)
        until(lambda: app.counters.processed == 20)
        bench.send_many(20)
        until(lambda: app.counters.processed == 40)
    assert set(told) == {("7s", "8s", "on", "read committed")}
    for _ in range(4):
        with psycopg.connect(pooled) as conn:
            assert conn.execute("SHOW lock_timeout").fetchone() == ("0",)
            assert conn.execute("SELECT count(*) FROM pg_prepared_statements").fetchone() == (0,)


def test_consumer_rejects_pgbouncer_unless_the_pooler_option_is_set(bench: Bench, pooled: str) -> None:
    app = bench.applying(dsn=pooled)
    before = left_in(pooled)
    for _ in range(3):
        with pytest.raises(UndeclaredPooler, match="pooler=True"):
            app.run()
    assert left_in(pooled) == before


def test_durable_inbox_rejects_a_connection_through_pgbouncer(jobs_db: JobDatabase, tmp_path: Path) -> None:
    with pgbouncer(jobs_db.dsn, tmp_path) as dsn:
        durable = new_inbox(dsn)
        durable.handler("Work")(write_job_effect)
        before = left_in(dsn)
        with pytest.raises(UndeclaredPooler, match="DurableInbox always needs a direct connection"):
            durable.work()
        assert left_in(dsn) == before
