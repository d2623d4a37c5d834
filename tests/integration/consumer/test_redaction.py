"""The data that a database error quotes is stored in the dead letter, and appears nowhere else."""

from __future__ import annotations

import traceback
from typing import Any

import pytest
from sqlalchemy import text

from fixtures.consumer import Bench, running
from outbox_consumers import Event, RetryStrategy
from outbox_consumers.errors import Stopped
from support.named_application import ApplicationCommands
from support.orms import opened
from support.waiting import until

SECRET = "someone@example.com"
ONCE = RetryStrategy(max_attempts=1)
TABLE = "CREATE TABLE customer (email text, country text NOT NULL, age int)"
# The error, and the statement that causes it.
FAULTS = {
    "not-null constraint": "INSERT INTO customer (email) VALUES ({})",
    "type integer": "INSERT INTO customer (country, age) VALUES ('de', CAST(CAST({} AS text) AS int))",
}


def execute(orm_name: str, held: Any, statement: str, value: str) -> None:
    if orm_name == "django":
        held.cursor().execute(statement.format("%s"), [value])
    else:
        held.execute(text(statement.format(":value")), {"value": value})


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("name", ["sync psycopg", "sync psycopg2", "async asyncpg", "django"])
def test_a_database_error_shows_its_data_only_in_the_dead_letter(
    bench: Bench, on_app: ApplicationCommands, caplog: pytest.LogCaptureFixture, name: str, fault: str
) -> None:
    bench.run(TABLE)
    bench.send({"email": SECRET})
    bench.flush()
    with opened(name, bench.dsn) as orm:
        app = bench.app(dsn="", sessions=orm.sessions, retry=ONCE)
        handler = orm.handler(lambda held, event: execute(name, held, FAULTS[fault], event.data["email"]))
        app.handler("Placed", on_failure="dead_letter")(handler)
        with running(app):
            until(lambda: app.counters.dead_letters)

    assert fault in caplog.text
    assert "in execute" in caplog.text
    assert SECRET not in caplog.text
    assert SECRET not in on_app(bench.app(), "dead-letters list billing:app")
    assert SECRET in on_app(bench.app(), "dead-letters show billing:app")


@pytest.mark.parametrize("wrapper", ["{}", "{!r}", "group"])
def test_an_exception_that_wraps_a_database_error_does_not_show_its_data(bench: Bench, wrapper: str) -> None:
    bench.run(TABLE)
    bench.send({"email": SECRET})
    bench.flush()
    app = bench.app(retry=ONCE)

    @app.handler("Placed", on_failure="stop")
    def placed(conn: Any, event: Event) -> None:
        try:
            conn.execute("INSERT INTO customer (email) VALUES (%s)", [event.data["email"]])
        except Exception as error:
            if wrapper == "group":
                raise ExceptionGroup("two failures", [error, KeyError()]) from None
            raise LookupError("cannot save: " + wrapper.format(error)) from error

    with pytest.raises(Stopped) as stopped:
        app.run()
    shown = "".join(traceback.format_exception(stopped.value))
    assert "not-null constraint" in shown
    assert SECRET not in shown


def test_any_other_exception_is_logged_as_it_is(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    error = LookupError('no customer "42"\nin any region')
    app = bench.app(retry=ONCE)

    @app.handler("Placed", on_failure="dead_letter")
    def placed(conn: Any, event: Event) -> None:
        raise error

    bench.send_many(1)
    with running(app):
        until(lambda: app.counters.dead_letters)
    assert 'no customer "42" in any region' in caplog.text
    assert [record.exc_info[1] for record in caplog.records if record.exc_info] == [error]
