"""Middleware surrounds each attempt with its commit, and the recipes of its guide work."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import Any
from uuid import uuid4

import psycopg
import pytest
import sentry_sdk
import structlog
from django.db import transaction
from sentry_sdk.envelope import Envelope
from sentry_sdk.integrations.dedupe import DedupeIntegration
from sentry_sdk.integrations.logging import LoggingIntegration, unignore_logger
from sentry_sdk.transport import Transport

from fixtures.consumer import Bench, running, write_effect
from outbox_consumers import Attempt, Consumer, Event, Reject, Result, Skip, testing
from outbox_consumers.errors import NoConnection, UsageError
from support import pages
from support.durable_workers import JobDatabase, finish, new_inbox, running_workers
from support.orms import ONE_OF_EACH, opened
from support.waiting import until

PAGE = "how-to/consume/middleware"
INSERT = "INSERT INTO effect (event_id, n) VALUES (%s, %s)"
# n -> what the handler raises after its write. The write of 5 fails only at the commit.
RAISED: dict[int, type[Exception]] = {2: Skip, 3: Reject, 4: ValueError}
REFUSE_AT_COMMIT = """
    CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''too late''; END';
    CREATE CONSTRAINT TRIGGER refuse AFTER INSERT ON effect INITIALLY DEFERRED
    FOR EACH ROW WHEN (NEW.n = 5) EXECUTE FUNCTION refuse()
"""
OUTCOMES = {1: "done", 2: "skipped", 3: "rejected", 4: "failed", 5: "failed"}


def handle(conn: Any, event: Event) -> None:
    conn.execute(INSERT, (event.id, event.data["n"]))
    if event.data["n"] in RAISED:
        raise RAISED[event.data["n"]]


async def handle_async(conn: Any, event: Event) -> None:
    await conn.execute(INSERT, (event.id, event.data["n"]))
    if event.data["n"] in RAISED:
        raise RAISED[event.data["n"]]


def swallowing(database: Bench | JobDatabase, seen: dict[int, object], *, asynchronous: bool) -> Any:
    """Return a middleware that hides every error, and notes the outcome and what another session sees."""

    def note(attempt: Attempt) -> None:
        n = attempt.event.data["n"]
        seen[n] = attempt.outcome, bool(database.query("SELECT FROM effect WHERE n = %s", n))

    def swallow(attempt: Attempt) -> Iterator[None]:
        with suppress(BaseException):
            yield
        note(attempt)

    async def swallow_async(attempt: Attempt) -> AsyncIterator[None]:
        await asyncio.sleep(0)
        with suppress(BaseException):
            yield
        await asyncio.to_thread(note, attempt)

    return swallow_async if asynchronous else swallow


kinds = pytest.mark.parametrize(
    ("handler", "asynchronous"), [(handle, False), (handle_async, False), (handle_async, True)]
)


@kinds
def test_consumer_middleware_sees_each_outcome_after_commit_and_cannot_swallow_errors(
    bench: Bench, handler: Any, asynchronous: bool
) -> None:
    app = bench.app()
    seen: dict[int, object] = {}
    app.handler("Placed", on_failure="dead_letter")(handler)
    app.middleware(swallowing(bench, seen, asynchronous=asynchronous))
    bench.run(REFUSE_AT_COMMIT)
    for n in OUTCOMES:
        bench.send({"n": n}, key=str(n))
    bench.flush()
    with running(app):
        until(lambda: (app.counters.processed, app.counters.dead_letters) == (2, 3))
    assert seen == {n: (outcome, n < 3) for n, outcome in OUTCOMES.items()}
    [(error,)] = bench.query("SELECT error FROM inbox_dead_letter WHERE key = '4'")
    assert f"in {handler.__name__}" in error
    assert "in swallow" not in error


@kinds
def test_durable_inbox_middleware_sees_each_outcome_and_cannot_swallow_errors(
    jobs_db: JobDatabase, handler: Any, asynchronous: bool
) -> None:
    durable = new_inbox(jobs_db.dsn)
    seen: dict[int, object] = {}
    durable.middleware(swallowing(jobs_db, seen, asynchronous=asynchronous))
    durable.handler("Work", max_attempts=1)(handler)
    jobs_db.run(REFUSE_AT_COMMIT)
    jobs_db.add_jobs(6)
    finish(jobs_db, durable)
    assert seen == {n: (outcome, n < 3) for n, outcome in ({0: "done"} | OUTCOMES).items()}
    assert jobs_db.states() == {"dead": 3}


def unconnected(**settings: Any) -> Consumer:
    return Consumer("billing", kafka={"bootstrap.servers": "127.0.0.1:1"}, topics=["orders"], **settings)


def placed(n: int, **settings: Any) -> Event:
    return Event("Placed", {"n": n}, id=uuid4(), **settings)


def try_out(database: JobDatabase, app: Consumer, *events: Event) -> tuple[Result, list[int]]:
    with testing.connection(database.dsn) as conn:
        result = app.test(events, conn)
        return result, [n for (n,) in conn.execute("SELECT n FROM effect ORDER BY place")]


@kinds
def test_consumer_test_helper_runs_middleware_for_every_event_except_duplicates(
    jobs_db: JobDatabase, handler: Any, asynchronous: bool
) -> None:
    app = unconnected()
    seen: dict[int, object] = {}
    app.handler("Placed")(handler)
    app.middleware(swallowing(jobs_db, seen, asynchronous=asynchronous))
    jobs_db.run(REFUSE_AT_COMMIT)
    events = [placed(n) for n in OUTCOMES]
    result, effects = try_out(jobs_db, app, *events, events[0])
    assert (result.processed, result.dead, result.failed, result.duplicates, effects) == (2, 1, 2, 1, [1, 2])
    assert seen == {n: (outcome, False) for n, outcome in OUTCOMES.items()}


def raising(before: BaseException | None = None, after: BaseException | None = None) -> Any:
    def middleware(attempt: Attempt) -> Iterator[None]:
        if before is not None:
            raise before
        try:
            yield
        finally:
            if after is not None:
                raise after

    return middleware


def without_yield(attempt: Attempt) -> Iterator[None]:
    yield from ()


def retrying(attempt: Attempt) -> Iterator[None]:
    with suppress(Exception):
        yield
    yield


@pytest.mark.parametrize(
    ("middleware", "n", "outcome", "effects"),
    [
        (raising(before=Skip()), 1, "skipped", []),
        (raising(before=Reject()), 1, "rejected", []),
        (raising(before=KeyError()), 1, "failed", []),
        (raising(before=SystemExit()), 1, "failed", []),
        (without_yield, 1, "failed", []),
        (raising(after=KeyError()), 1, "done", [1]),
        (raising(after=Reject()), 1, "done", [1]),
        (raising(after=KeyError()), 3, "rejected", []),
        (raising(after=Skip()), 4, "failed", []),
        (raising(after=Reject()), 4, "rejected", []),
        (retrying, 4, "failed", []),
    ],
)
def test_middleware_can_skip_reject_or_fail_an_event(
    jobs_db: JobDatabase, middleware: Any, n: int, outcome: str, effects: list[int]
) -> None:
    app = unconnected()
    seen: dict[int, object] = {}
    app.middleware(swallowing(jobs_db, seen, asynchronous=False))
    app.middleware(middleware)
    app.handler("Placed")(handle)
    result, written = try_out(jobs_db, app, placed(n))
    assert (seen, written) == ({n: (outcome, False)}, effects)
    assert (result.dead, result.failed) == (outcome == "rejected", outcome == "failed")


def test_middleware_cannot_turn_a_database_outage_into_a_dead_letter(jobs_db: JobDatabase) -> None:
    app = unconnected()
    app.middleware(raising(after=Reject()))
    app.middleware(raising(before=NoConnection("the server is away")))
    app.handler("Placed")(handle)
    assert [type(error) for error in try_out(jobs_db, app, placed(1))[0].errors] == [NoConnection]


def test_cancellation_inside_a_middleware_is_not_recorded_as_a_failure(bench: Bench) -> None:
    app, waiting = bench.app(), threading.Event()
    seen: dict[int, object] = {}
    app.handler("Placed", on_failure="park")(handle_async)
    app.middleware(swallowing(bench, seen, asynchronous=False))

    @app.middleware
    async def wait(attempt: Attempt) -> AsyncIterator[None]:
        waiting.set()
        await asyncio.Event().wait()
        yield

    async def cancel() -> None:
        task = asyncio.create_task(app.run_async())
        await asyncio.to_thread(until, waiting.is_set)
        task.cancel()
        await asyncio.wait([task])

    bench.send({"n": 1})
    bench.flush()
    asyncio.run(cancel())
    assert seen == {1: ("cancelled", False)}
    assert bench.query("SELECT FROM inbox") == []


def test_per_event_middleware_sees_each_event_of_a_batch_handler(bench: Bench) -> None:
    app = bench.app()
    seen: list[int] = []

    @app.batch_handler("Placed")
    def write(conn: Any, events: list[Event]) -> None:
        for event in events:
            write_effect(conn, event)

    @app.middleware
    def note(attempt: Attempt) -> Iterator[None]:
        seen.append(attempt.event.data["n"])
        yield

    bench.send_many(20)
    with running(app):
        until(lambda: app.counters.processed == 20)
    bench.applied_once()
    assert sorted(seen) == list(range(20))


def test_an_invalid_middleware_is_rejected_at_registration() -> None:
    async def asynchronous(attempt: Attempt) -> AsyncIterator[None]:
        yield

    wrong: list[Any] = [lambda attempt: None, contextmanager(retrying), lambda: (yield), "sentry"]
    for function in wrong:
        with pytest.raises(UsageError, match="one `yield`"):
            unconnected().middleware(function)
    for order in (1, -1):
        app = unconnected()
        steps: list[tuple[Any, Any]] = [(app.middleware, asynchronous), (app.handler("Placed"), handle)]
        (first, first_function), (second, second_function) = steps[::order]
        first(first_function)
        with pytest.raises(UsageError, match="is asynchronous, but the handler of Placed is not"):
            second(second_function)


def test_middleware_that_wraps_the_handler_in_django_atomic_is_rejected(jobs_db: JobDatabase) -> None:
    with opened("django", jobs_db.dsn) as orm:
        durable = new_inbox(jobs_db.dsn, sessions=orm.sessions)
        durable.handler("Work", max_attempts=1)(lambda conn, event: None)

        @durable.middleware
        def atomic(attempt: Attempt) -> Iterator[None]:
            with transaction.atomic():
                yield

        jobs_db.add_jobs(1)
        finish(jobs_db, durable)
    assert "remove the atomic()" in jobs_db.query("SELECT error FROM inbox_job")[0][0]


def test_first_example_of_the_middleware_guide_prints_a_failed_attempt(
    jobs_db: JobDatabase, capsys: pytest.CaptureFixture[str]
) -> None:
    app = unconnected()
    app.handler("Placed")(handle)
    pages.example(PAGE, "Middleware: Sentry, logs and tenants", app=app, time=time)
    try_out(jobs_db, app, placed(4))
    assert " failed " in capsys.readouterr().out


class KeptEvents(Transport):
    def __init__(self) -> None:
        super().__init__()
        self.events: list[Any] = []

    def capture_envelope(self, envelope: Envelope) -> None:
        if (event := envelope.get_event()) is not None:
            self.events.append(event)


@pytest.fixture
def sentry() -> Iterator[KeptEvents]:
    """The SDK with those of its integrations that matter here; the others would patch libraries for good."""
    transport = KeptEvents()
    integrations = [LoggingIntegration(), DedupeIntegration()]
    sentry_sdk.init(
        "http://key@127.0.0.1:1/1", transport=transport, default_integrations=False, integrations=integrations
    )
    yield transport
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)
    unignore_logger("outbox_consumers")


@dataclass
class Placed:
    n: int


def test_sentry_middleware_reports_each_failure_once_with_the_event_id(
    jobs_db: JobDatabase, sentry: KeptEvents
) -> None:
    durable = new_inbox(jobs_db.dsn, concurrency=4)
    pages.example(PAGE, "Report failures to Sentry", app=durable)
    durable.handler("Work", max_attempts=1)(handle_async)
    durable.handler(Placed)(lambda conn, event: None)
    jobs_db.add_jobs(5)
    with psycopg.connect(jobs_db.dsn) as conn:
        durable.put(conn, "Placed", {"renamed": 1}, id=(invalid := uuid4()))
    with running_workers(durable):
        until(lambda: jobs_db.left() == 1 and jobs_db.query("SELECT FROM inbox_job WHERE incompatible"))
    errors = {event["tags"]["event_id"]: event["exception"]["values"][-1] for event in sentry.events}
    assert len(sentry.events) == 3
    assert {event_id: error["type"] for event_id, error in errors.items()} == {
        str(jobs_db.job_ids[3]): "Reject",
        str(jobs_db.job_ids[4]): "ValueError",
        str(invalid): "IncompatiblePayload",
    }
    assert errors[str(jobs_db.job_ids[4])]["stacktrace"]["frames"][-1]["function"] == "handle_async"


def test_structlog_middleware_adds_the_right_event_id_in_concurrent_handlers(jobs_db: JobDatabase) -> None:
    durable, lines = new_inbox(jobs_db.dsn, concurrency=10), structlog.testing.LogCapture()
    log = structlog.wrap_logger(None, [structlog.contextvars.merge_contextvars, lines])
    pages.example(PAGE, "Name the event in every line of structlog", app=durable)

    @durable.handler("Work")
    async def work(conn: Any, event: Event) -> None:
        await asyncio.sleep(0.05)
        log.info("working", n=event.data["n"])

    jobs_db.add_jobs(10)
    finish(jobs_db, durable)
    assert {line["n"]: line["event_id"] for line in lines.entries} == dict(
        enumerate(map(str, jobs_db.job_ids))
    )


@pytest.mark.parametrize("name", ["plain", "plain async", *ONE_OF_EACH])
def test_tenant_middleware_writes_each_event_to_the_schema_of_its_tenant(
    jobs_db: JobDatabase, name: str
) -> None:
    insert = "INSERT INTO effect (n) VALUES (1)"
    for schema in ("tenant_acme", "tenant_globex"):
        jobs_db.run(f"CREATE SCHEMA {schema}; CREATE TABLE {schema}.effect (n int)")

    async def write_async(conn: Any, event: Event) -> None:
        await conn.execute(insert)

    with ExitStack() as stack:
        if name in ONE_OF_EACH:
            orm = stack.enter_context(opened(name, jobs_db.dsn))

            def write(held: Any, event: Event) -> None:
                if name != "django":
                    held.rollback()  # which must not undo the setting
                orm.execute(held, insert)

            durable = new_inbox(jobs_db.dsn, sessions=orm.sessions)
            durable.handler("Work")(orm.handler(write))
        else:
            durable = new_inbox(jobs_db.dsn)
            handler: Any = write_async if name == "plain async" else lambda conn, event: conn.execute(insert)
            durable.handler("Work")(handler)
        pages.example(PAGE, "Use the tenant's schema", app=durable)
        with psycopg.connect(jobs_db.dsn) as conn:
            for tenant in ("acme", "globex", "public", "acme"):
                durable.put(conn, "Work", headers={"tenant": tenant})
        finish(jobs_db, durable)
    schemas = ("tenant_acme", "tenant_globex", "public")
    assert [len(jobs_db.query(f"TABLE {schema}.effect")) for schema in schemas] == [2, 1, 0]
    assert jobs_db.states() == {"dead": 1}
