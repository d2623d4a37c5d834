"""Many failed events are stored and worked off in few round trips, and a crash is traced to its event."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from benchmarks.distance import DatabaseProxy
from fixtures.consumer import Bench, running, write_effect
from outbox_connectors.shared.service.signals import Interruption
from outbox_consumers import DeadLetterLimit, Event, Policies, Reject, RetryStrategy
from outbox_consumers.event_ids import USUAL
from outbox_consumers.failures.parked import Parked
from outbox_consumers.inbox.claims import OwnStatements
from outbox_pipeline import cli
from outbox_pipeline.cli.consumers import dead_letters
from support.secret_files import from_file
from support.waiting import PATIENCE_SECONDS, until

EVENTS = 600
PATIENT = {
    "policies": Policies(dead_letter_limit=DeadLetterLimit(10**6, 1.0)),
    "retry": RetryStrategy(wait=3600, max_wait=3600),
}
CRASHING = """
import os, sys
from outbox_consumers import Consumer
topic = os.environ["BENCH_TOPIC"]
kafka = {"bootstrap.servers": os.environ["BENCH_KAFKA"], "group.id": topic, "group.instance.id": "one"}
dsn, concurrency = os.environ["BENCH_DSN"], int(sys.argv[1])
app = Consumer("billing", kafka=kafka, dsn=dsn, topics=[topic], concurrency=concurrency)

@app.handler("Placed")
def placed(conn, event):
    if event.data["n"] == 40:
        os._exit(9)
    insert = "INSERT INTO effect (event_id, consumer, key, n) VALUES (%s, 'billing', %s, %s)"
    conn.execute(insert, (event.id, event.key, event.data["n"]))

app.run()
"""


def outboxctl(bench: Bench, *words: str) -> None:
    assert cli.run([*words, "--dsn", from_file(bench.dsn)], Interruption()) == 0


def park(bench: Bench, events: int) -> None:
    with bench.database.connect() as conn:
        for number in range(events):
            event = Event("Placed", {"n": number}, key=str(number), offset=number)
            Parked("billing", "inbox", USUAL, None).park(OwnStatements(conn), event)


@contextmanager
def counting(bench: Bench) -> Iterator[tuple[DatabaseProxy, str]]:
    at = conninfo_to_dict(bench.dsn)
    with DatabaseProxy(at["host"], int(at["port"])).running() as proxy:
        yield proxy, make_conninfo(bench.dsn, host="127.0.0.1", port=proxy.port)


@pytest.mark.parametrize("concurrency", [1, 16])
@pytest.mark.parametrize("error", [Reject("no"), KeyError()], ids=["dead letters", "parked"])
def test_a_backlog_takes_few_round_trips(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, error: Exception, concurrency: int
) -> None:
    monkeypatch.setattr(dead_letters, "ROWS_AT_ONCE", 250)
    bench.send_many(EVENTS, keys=EVENTS // 2)
    faults = [error]
    with counting(bench) as (proxy, dsn):
        app = bench.app(dsn=dsn, concurrency=concurrency, **PATIENT)

        @app.handler("Placed", on_failure="park")
        def placed(conn, event):
            if faults:
                raise type(faults[0])("no")
            write_effect(conn, event)

        with running(app):
            until(lambda: app.counters.dead_letters + app.counters.parked == EVENTS)
            storing = proxy.round_trips

            faults.clear()
            outboxctl(bench, "dead-letters", "retry", *["--parked"] * isinstance(error, KeyError))
            bench.await_effects()
            working_off = proxy.round_trips - storing

    bench.applied_once()
    bench.applied_in_order()
    assert storing < 6.5 * EVENTS
    assert working_off < 4 * EVENTS


@pytest.mark.parametrize("concurrency", [1, 16])
def test_only_the_event_that_crashes_the_process_becomes_a_dead_letter(
    bench: Bench, concurrency: int
) -> None:
    park(bench, 100)
    command, environ = [sys.executable, "-c", CRASHING, str(concurrency)], os.environ | bench.environ
    for _ in range(3):
        assert subprocess.run(command, env=environ, timeout=PATIENCE_SECONDS).returncode == 9

    with subprocess.Popen(command, env=environ) as process:
        try:
            until(lambda: not bench.query("SELECT FROM inbox_job"))
        finally:
            process.kill()

    assert bench.query("SELECT key FROM inbox_dead_letter") == [(b"40",)]
    assert sorted(bench.effects()) == [number for number in range(100) if number != 40]


def test_a_stop_gives_back_the_events_that_were_leased_in_advance(bench: Bench) -> None:
    park(bench, 100)
    app = bench.app()

    @app.handler("Placed")
    def placed(conn, event):
        if event.data["n"] == 40:
            app.stop()

    app.run()
    assert bench.query("SELECT count(*), sum(taken), count(worker) FROM inbox_job") == [(59, 0, 0)]


def test_an_event_that_is_discarded_while_it_is_leased_has_no_effect(bench: Bench) -> None:
    park(bench, 100)
    app = bench.app()

    @app.handler("Placed")
    def placed(conn, event):
        if event.data["n"] == 40:
            bench.run("DELETE FROM inbox_job WHERE key IN ('40', '41')")
        write_effect(conn, event)

    with running(app):
        until(lambda: not bench.query("SELECT FROM inbox_job"))
    assert bench.effects() == [number for number in range(100) if number not in (40, 41)]
    assert (app.counters.failures, app.counters.dead_letters) == (0, 0)


def test_pages_keep_the_rate_and_the_limit_of_a_command(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(dead_letters, "ROWS_AT_ONCE", 4)
    app = bench.app(**PATIENT)

    @app.handler("Placed")
    def placed(conn, event):
        raise Reject("no")

    bench.send_many(30, keys=1)
    with running(app):
        until(lambda: app.counters.dead_letters == 30)

    outboxctl(bench, "--json", "dead-letters", "retry", "--max", "10", "--rate", "1")
    assert json.loads(capsys.readouterr().out)["retried"] == [str(one) for one in bench.sent[:10]]
    delays = "SELECT extract(epoch FROM due_at - min(due_at) OVER ()) FROM inbox_job ORDER BY position"
    assert [delay for (delay,) in bench.query(delays)] == list(range(10))

    outboxctl(bench, "--json", "dead-letters", "discard", "--max", "8", "--yes")
    assert json.loads(capsys.readouterr().out)["discarded"] == [str(one) for one in bench.sent[10:18]]
    assert bench.query("SELECT count(*) FROM inbox_dead_letter") == [(12,)]
