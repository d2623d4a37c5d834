"""An exception in a TaskGroup has the effect that it has alone, in handlers and in middleware."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack
from typing import Any

import pytest
from sqlalchemy import text

from fixtures.consumer import Bench, running
from outbox_consumers import Attempt, Consumer, DurableInbox, Event, Job, Reject, RetryStrategy, Skip
from outbox_consumers.inbox import job_tables, schema
from support.durable_workers import running_workers
from support.orms import opened
from support.waiting import until

ONCE = RetryStrategy(max_attempts=1, wait=0.05, exponential_wait=0)
RAISED = {0: Skip, 1: Reject, 2: LookupError}
RAISED_BY_MIDDLEWARE = {5: Skip, 6: Reject}
EVENTS = 7


async def fail(error: type[Exception]) -> None:
    raise error("in a task")


def register(app: Consumer | DurableInbox, *, with_session: bool, **options: Any) -> None:
    """An event has one attempt, so it would be given up if a temporary error counted as one."""
    temporary = {
        3: "DO $$ BEGIN RAISE lock_not_available; END $$",
        4: "SELECT pg_terminate_backend(pg_backend_pid())",
    }

    @app.middleware
    async def in_a_group(attempt: Attempt) -> AsyncIterator[None]:
        async with asyncio.TaskGroup():
            if error := RAISED_BY_MIDDLEWARE.get(attempt.event.data["n"]):
                await fail(error)
            yield

    @app.handler("Placed", **options)
    async def placed(held: Any, event: Event) -> None:
        n, statement = event.data["n"], text if with_session else str
        await held.execute(statement(f"INSERT INTO effect (consumer, n) VALUES ('billing', {n})"))  # noqa: S608
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.sleep(0.01))
            if n in RAISED:
                group.create_task(fail(RAISED[n]))
            if n in temporary:
                group.create_task(held.execute(statement(temporary.pop(n))))


@pytest.mark.parametrize("kind", ["connection", "session", "job"])
def test_handler_exceptions_from_a_task_group_are_treated_like_unwrapped_exceptions(
    bench: Bench, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    with ExitStack() as stack:
        if kind == "job":
            durable, table = DurableInbox("billing", dsn=bench.dsn, retry=ONCE), "inbox_job"
            register(durable, with_session=False)
            with bench.database.connect() as conn:
                schema.apply(conn, job_tables.steps())
                jobs = [Job("Placed", {"n": n}) for n in range(EVENTS)]
                durable.put_many(conn, jobs, allow_autocommit=True)
            stack.enter_context(running_workers(durable))
            until(lambda: durable.counters.done + durable.counters.dead == EVENTS)
        else:
            orm = stack.enter_context(opened("async asyncpg", bench.dsn)) if kind == "session" else None
            app, table = bench.app(retry=ONCE, sessions=orm and orm.sessions), "inbox_dead_letter"
            register(app, with_session=orm is not None, on_failure="dead_letter")
            bench.send_many(EVENTS, keys=1)
            stack.enter_context(running(app))
            until(lambda: app.counters.processed + app.counters.dead_letters == EVENTS)
    assert sorted(bench.effects()) == [0, 3, 4]
    errors = bench.query(f"SELECT split_part(error, ':', 1) FROM {table} ORDER BY position")  # noqa: S608
    assert errors == [("Reject",), ("LookupError",), ("Reject",)]
    assert "failed after its attempt" not in caplog.text


def test_a_handler_fails_if_skipping_its_event_in_a_task_group_cancels_a_running_query(bench: Bench) -> None:
    app = bench.app(retry=ONCE)

    async def skip_soon() -> None:
        await asyncio.sleep(0.2)
        raise Skip

    @app.handler("Placed", on_failure="dead_letter")
    async def placed(conn: Any, event: Event) -> None:
        await conn.execute("INSERT INTO effect (consumer, n) VALUES ('billing', 0)")
        async with asyncio.TaskGroup() as group:
            group.create_task(conn.execute("SELECT pg_sleep(20)"))
            group.create_task(skip_soon())

    bench.send_many(1)
    with running(app):
        until(lambda: app.counters.processed + app.counters.dead_letters)
    ((error,),) = bench.query("SELECT error FROM inbox_dead_letter")
    assert "statements was cancelled" in error
