"""A database error that a repository layer raises again as its own exception."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from sqlalchemy import text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session

from fixtures.consumer import Bench, running
from outbox_consumers import Consumer, Event, Reject, RetryStrategy, Skip, Timeouts
from support.commit_cutter import CommitCutter
from support.orms import ONE_OF_EACH, Orm, opened
from support.waiting import until

ONCE: Final = RetryStrategy(max_attempts=1, wait=0.05, exponential_wait=0)
WRITE: Final = "INSERT INTO effect (event_id, consumer) VALUES ('{}', 'billing')"
DEADLOCK: Final = "DO $$ BEGIN RAISE deadlock_detected; END $$"

Execute = Callable[[str], object]


class RepositoryError(Exception):
    pass


def in_repository(execute: Execute, statement: str) -> None:
    try:
        execute(statement)
    except Exception as error:
        raise RepositoryError("the operation failed") from error


def consumer(
    bench: Bench, orm: Orm | None, work: Callable[[Execute, Event], None], **settings: Any
) -> Consumer:
    """Return a consumer that gives each event one attempt, and send it one event."""
    bench.send_many(1)
    if orm is None:
        app = bench.app(retry=ONCE, **settings)
        app.handler("Placed", on_failure="dead_letter")(lambda conn, event: work(conn.execute, event))
        return app

    def placed(held: Any, event: Event) -> None:
        work(lambda statement: orm.execute(held, statement), event)

    app = bench.app(retry=ONCE, sessions=orm.sessions, **settings)
    app.handler("Placed", on_failure="dead_letter")(orm.handler(placed))
    return app


def outcome(app: Consumer) -> str:
    with running(app):
        until(lambda: app.counters.processed + app.counters.dead_letters == 1)
    return "dead letter" if app.counters.dead_letters else "done"


@pytest.mark.parametrize("name", [None, *ONE_OF_EACH])
def test_lock_and_connection_errors_wrapped_by_a_handler_do_not_use_up_retries(
    bench: Bench, name: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    calls = []

    def work(execute: Execute, event: Event) -> None:
        calls.append(event.id)
        if len(calls) == 3:
            migration.rollback()
            in_repository(execute, "SELECT pg_terminate_backend(pg_backend_pid())")
        in_repository(execute, WRITE.format(event.id))

    with psycopg.connect(bench.dsn) as migration, opened(name or "sync psycopg", bench.dsn) as orm:
        migration.execute("LOCK TABLE effect")
        assert outcome(consumer(bench, orm if name else None, work, timeouts=Timeouts(lock=0.1))) == "done"
    assert len(calls) == 4
    assert any("RepositoryError" in line and "lock timeout" in line for line in caplog.messages)
    bench.applied_once()


@pytest.mark.parametrize("name", ["sync psycopg", "async asyncpg"])
@pytest.mark.parametrize(("is_idle", "expected"), [(False, "done"), (True, "dead letter")])
def test_consumer_detects_a_lost_connection_even_if_the_handler_rolls_back_its_session(
    bench: Bench, name: str, is_idle: bool, expected: str
) -> None:
    calls = []

    def placed(session: Session, event: Event) -> None:
        calls.append(event.id)
        session.execute(text("SELECT 1"))
        if is_idle:
            time.sleep(1.5)
        elif len(calls) == 1:
            cutter.messages_until_cut = 1

        try:
            session.execute(text(WRITE.format(event.id)))
        except SQLAlchemyError as error:
            session.rollback()
            raise RepositoryError("the operation failed") from error

    bench.send_many(1)
    at = conninfo_to_dict(bench.dsn)
    with (
        CommitCutter(str(at["host"]), int(str(at["port"]))).running() as cutter,
        opened(name, make_conninfo(bench.dsn, port=cutter.port)) as orm,
    ):
        app = bench.app(retry=ONCE, sessions=orm.sessions, timeouts=Timeouts(idle=0.5 if is_idle else 60))
        app.handler("Placed", on_failure="dead_letter")(orm.handler(placed))
        assert outcome(app) == expected
    assert len(calls) == (1 if is_idle else 2)


@pytest.mark.slow
def test_a_long_lock_wait_uses_up_no_retry_even_if_the_handler_wraps_the_error(bench: Bench) -> None:
    calls = []

    def work(execute: Execute, event: Event) -> None:
        calls.append(event.id)
        if len(calls) == 2:
            migration.rollback()
        in_repository(execute, WRITE.format(event.id))

    with psycopg.connect(bench.dsn) as migration, opened("sync psycopg", bench.dsn) as orm:
        migration.execute("LOCK TABLE effect")
        assert outcome(consumer(bench, orm, work, timeouts=Timeouts(lock=60, handler=1))) == "done"
    bench.applied_once()


def violate_a_constraint(execute: Execute, event: Event) -> None:
    in_repository(execute, "INSERT INTO inbox (event_id) VALUES (NULL)")


def fail_while_handling_a_deadlock(execute: Execute, event: Event) -> None:
    try:
        execute(DEADLOCK)
    except psycopg.Error:
        _ = event.data["no such field"]


def stay_idle_too_long(execute: Execute, event: Event) -> None:
    execute("SELECT 1")
    time.sleep(1.5)
    in_repository(execute, "SELECT 1")


def run_too_long(execute: Execute, event: Event) -> None:
    in_repository(execute, "SELECT pg_sleep(60)")


def raise_after_a_deadlock(verdict: Exception) -> Callable[[Execute, Event], None]:
    def work(execute: Execute, event: Event) -> None:
        try:
            in_repository(execute, DEADLOCK)
        except RepositoryError as error:
            raise verdict from error

    return work


@pytest.mark.parametrize(
    ("work", "timeouts", "expected"),
    [
        pytest.param(violate_a_constraint, Timeouts(), "dead letter", id="a permanent error"),
        pytest.param(fail_while_handling_a_deadlock, Timeouts(), "dead letter", id="an unrelated error"),
        pytest.param(stay_idle_too_long, Timeouts(idle=0.5), "dead letter", id="the idle time-out"),
        pytest.param(run_too_long, Timeouts(handler=0.5), "dead letter", id="the time limit"),
        pytest.param(raise_after_a_deadlock(Reject("no")), Timeouts(), "dead letter", id="Reject"),
        pytest.param(raise_after_a_deadlock(Skip()), Timeouts(), "done", id="Skip"),
    ],
)
def test_permanent_database_errors_wrapped_by_a_handler_are_not_treated_as_transient(
    bench: Bench, work: Callable[[Execute, Event], None], timeouts: Timeouts, expected: str
) -> None:
    assert outcome(consumer(bench, None, work, timeouts=timeouts)) == expected
