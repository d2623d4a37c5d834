"""Every failure logs where it happened, and the table that holds its event keeps the last traceback."""

from __future__ import annotations

import json
import threading
from typing import Any

import psycopg
import pytest

from fixtures.consumer import QUICK, Bench, running
from outbox_consumers import DurableInbox, Event, Policies, Reject, RetryStrategy
from outbox_consumers.inbox import job_tables, schema
from outbox_pipeline.cli import main
from support.secret_files import from_file
from support.waiting import until

TWICE = RetryStrategy(wait=0.05, exponential_wait=0, max_attempts=2)


def failing(conn: object, event: Event) -> None:
    if event.attempt == 1:
        raise KeyError("first")
    read_total(event)


def read_total(event: Event) -> None:
    raise ValueError("later\0\ud800" + "x" * 100_000)


def printed(bench: Bench, capsys: pytest.CaptureFixture[str], *words: str) -> str:
    with pytest.raises(SystemExit):
        main(["dead-letters", *words, "--dsn", from_file(bench.dsn)])
    return capsys.readouterr().out


def check_traceback(
    bench: Bench, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture, *options: str
) -> None:
    failures = [record for record in caplog.records if hasattr(record, "event_id")]
    assert len(failures) >= 2
    assert all(record.exc_info for record in failures)
    (shown,) = json.loads(printed(bench, capsys, "show", *options, "--json"))
    assert shown["error"].startswith("ValueError: later")
    assert "in read_total" in shown["traceback"]
    assert "outbox_consumers" not in shown["traceback"]
    assert any(line.endswith("in failing") for line in printed(bench, capsys, "show", *options).splitlines())
    assert "Traceback" not in printed(bench, capsys, "list", *options, "--json")
    assert printed(bench, capsys, "list", *options, "--json", "--error", "read_total") == "[]\n"


@pytest.mark.parametrize(
    ("on_failure", "retry", "options"),
    [("dead_letter", TWICE, ()), ("park", TWICE, ()), ("park", QUICK, ("--parked",))],
)
def test_the_traceback_of_a_failed_handler_is_logged_and_stored_with_the_failed_event(
    bench: Bench,
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
    on_failure: Any,
    retry: RetryStrategy,
    options: tuple[str, ...],
) -> None:
    app = bench.app(retry=retry)
    app.handler("Placed", on_failure=on_failure)(failing)
    bench.send({})
    bench.flush()
    with running(app):
        until(lambda: app.counters.dead_letters or (options and app.counters.failures > 1))
    check_traceback(bench, capsys, caplog, *options)


def test_the_traceback_of_a_dead_job_is_logged_and_stored(
    bench: Bench, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    queue = DurableInbox("billing", dsn=bench.dsn, retry=TWICE)
    queue.handler("Placed")(failing)
    with psycopg.connect(bench.dsn, autocommit=True) as conn:
        schema.apply(conn, job_tables.steps())
        queue.put(conn, "Placed", {}, allow_autocommit=True)
        worker = threading.Thread(target=queue.work)
        worker.start()
        try:
            until(lambda: queue.counters.dead)
        finally:
            queue.stop()
            worker.join()
        assert "in read_total" in (queue.dead(conn)[0].traceback or "")
    check_traceback(bench, capsys, caplog)


def test_a_dead_letter_has_a_traceback_only_if_a_handler_rejected_the_event(bench: Bench) -> None:
    app = bench.app(policies=Policies(unknown="dead_letter"))

    @app.handler("Placed")
    def placed(conn: object, event: Event) -> None:
        try:
            read_total(event)
        except ValueError as error:
            raise Reject("no total") from error

    bench.send({})
    bench.send({}, kind="Unknown")
    bench.flush()
    with running(app):
        until(lambda: app.counters.dead_letters == 2)
    (rejected,), (unknown,) = bench.query("SELECT error FROM inbox_dead_letter ORDER BY position")
    assert rejected.startswith("Reject: no total\n")
    assert "in read_total" in rejected
    assert unknown == "Reject: no handler for this event type"
