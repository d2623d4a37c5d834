"""The command line for a durable inbox: run it, show its queue, retry and discard its dead jobs."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
import pytest
from uuid_utils.compat import uuid7

from fixtures.consumer import Bench
from outbox_consumers import DeadLetterLimit, DurableInbox, Event, Job, Reject
from outbox_consumers.durable import steps
from outbox_consumers.failures.dead_letter import DeadLetterLimiter, DeadLetters, FailureHistory
from outbox_consumers.inbox import schema
from outbox_consumers.inbox.claims import cursor_of
from outbox_consumers.processes.counters import ConsumerCounters
from outbox_pipeline.cli import main
from support.durable_workers import JobDatabase, finish, new_inbox, running_workers
from support.free_port import free_port
from support.secret_files import from_file
from support.waiting import PATIENCE_SECONDS, until

APP = """
import os
from outbox_consumers import DurableInbox, Reject

TOPIC = os.environ["BENCH_TOPIC"]
durable = DurableInbox(
    "billing",
    kafka={"bootstrap.servers": os.environ["BENCH_KAFKA"], "group.id": TOPIC},
    dsn=os.environ["BENCH_DSN"],
    topics=[TOPIC],
)

@durable.handler("Placed")
def placed(conn, event):
    if event.data["n"] < 0 and not conn.execute("SELECT FROM fixed").fetchall():
        raise Reject("no such order")
    conn.execute(
        "INSERT INTO effect (event_id, key, n) VALUES (%s, %s, %s)", (event.id, event.key, event.data["n"])
    )
"""


@pytest.fixture
def jobs_db(bench: Bench, tmp_path: Path) -> JobDatabase:
    with psycopg.connect(bench.dsn, autocommit=True) as conn:
        schema.apply(conn, steps())
        conn.execute("CREATE TABLE fixed ()")
    (tmp_path / "jobs_app.py").write_text(APP)
    return JobDatabase(bench.dsn, tmp_path, job_ids=bench.sent)


def get(port: int, path: str) -> tuple[int, str]:
    """Send a GET request; status 0 while nothing listens on the port."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=30) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()
    except OSError:
        return 0, ""


def healthy(port: int) -> bool:
    return get(port, "/health")[0] == 200


def start(bench: Bench, folder: Path, *arguments: str) -> subprocess.Popen[str]:
    environ = bench.environ
    program = str(Path(sys.executable).parent / "outboxctl")
    return subprocess.Popen(
        [program, "--json", "consume", "jobs_app:durable", *arguments],
        cwd=folder,
        env=os.environ | environ,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


@pytest.mark.slow
@pytest.mark.linux
def test_consume_command_runs_a_job_queue_with_health_and_metrics_endpoints_per_process(
    bench: Bench, jobs_db: JobDatabase
) -> None:
    port = free_port(3)
    parent = start(bench, jobs_db.folder, "--workers", "2", "--listen", f"127.0.0.1:{port}")
    try:
        bench.send_many(200)
        until(lambda: len(jobs_db.effects()) == 200)
        for number in range(3):
            until(partial(healthy, port + number))
        worker, receiver = json.loads(get(port, "/health")[1]), json.loads(get(port + 2, "/health")[1])
        assert worker["consumer"] == receiver["consumer"] == "billing"
        assert worker["lease_seconds_left"] > 0
        assert receiver["database"]
        metrics = "".join(get(port + number, "/metrics")[1] for number in range(3))
        assert 'outbox_durable_jobs_total{consumer="billing",outcome="done"}' in metrics
        assert 'outbox_durable_worker_healthy{consumer="billing"} 1.0' in metrics
        assert 'outbox_consumer_events_total{consumer="billing",outcome="processed"} 200.0' in metrics
        parent.send_signal(signal.SIGTERM)
        output, log = parent.communicate(timeout=PATIENCE_SECONDS)
    finally:
        parent.kill()
        parent.communicate()
    assert parent.returncode == 0, log
    assert json.loads(output) == {"consumer": "billing", "workers": 2, "counters": None}
    jobs_db.assert_applied_once_in_order()
    assert jobs_db.query("SELECT count(*) FROM inbox_worker WHERE alive_until > now()") == [(0,)]


class Program:
    """Runs outboxctl on a database and returns its output."""

    def __init__(self, dsn: str, capsys: pytest.CaptureFixture[str]) -> None:
        self._dsn = dsn
        self._capsys = capsys

    def __call__(self, *arguments: str, code: int = 0) -> str:
        with pytest.raises(SystemExit) as caught:
            main([*arguments, "--dsn", from_file(self._dsn)])
        captured = self._capsys.readouterr()
        assert caught.value.code == code, captured.err
        return captured.out

    def dead(self, *filters: str) -> list[int]:
        listed = json.loads(self("dead-letters", "show", "--json", *filters))
        assert {letter["kind"] for letter in listed} <= {"job"}
        return [json.loads(letter["payload"])["n"] for letter in listed]


@pytest.fixture
def program(jobs_db: JobDatabase, capsys: pytest.CaptureFixture[str]) -> Program:
    return Program(jobs_db.dsn, capsys)


def durable_of(jobs_db: JobDatabase) -> DurableInbox:
    """Make an inbox that rejects jobs of negative orders until they are fixed."""
    durable = new_inbox(jobs_db.dsn)

    @durable.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        if event.data["n"] < 0 and not conn.execute("SELECT FROM fixed").fetchall():
            raise Reject("no such order")
        conn.execute(
            "INSERT INTO effect (event_id, key, n) VALUES (%s, %s, %s)",
            (event.id, event.key, event.data["n"]),
        )

    return durable


def test_dead_jobs_are_listed_retried_and_discarded(jobs_db: JobDatabase, program: Program) -> None:
    durable = durable_of(jobs_db)
    with psycopg.connect(jobs_db.dsn, autocommit=True) as conn:
        durable.put_many(
            conn, [Job("Placed", {"n": n}, key=f"k{n % 2}") for n in range(-4, 4)], allow_autocommit=True
        )
    finish(jobs_db, durable)
    assert sorted(jobs_db.effects()) == [0, 1, 2, 3]
    assert sorted(program.dead()) == [-4, -3, -2, -1]
    assert sorted(program.dead("--key", "k0", "--consumer", "billing")) == [-4, -2]
    assert program.dead("--type", "Paid") == program.dead("--consumer", "other") == []
    assert "Reject: no such order" in program("dead-letters", "list")
    would = program("dead-letters", "retry", "--key", "k0", "--dry-run")
    assert "2 dead letters would be retried" in would
    assert "1 dead letter discarded" in program("dead-letters", "discard", "--max", "1", "--yes")
    assert len(program.dead()) == 3
    jobs_db.run("INSERT INTO fixed DEFAULT VALUES")
    assert "3 dead letters retried" in program("dead-letters", "retry", "--rate", "50")
    finish(jobs_db, durable)
    assert program.dead() == []
    assert len(jobs_db.effects()) == 7
    for key in ("k0", "k1"):
        retried = [n for n in jobs_db.effects(key) if n < 0]
        assert retried == sorted(retried)


def test_dead_letter_commands_cover_both_failed_events_and_dead_jobs(
    jobs_db: JobDatabase, program: Program
) -> None:
    with psycopg.connect(jobs_db.dsn) as conn:
        book = DeadLetters("billing", "inbox", DeadLetterLimiter(DeadLetterLimit()), None, ConsumerCounters())
        event = Event("Placed", {"n": 1}, id=uuid7())
        book.add(cursor_of(conn), event, FailureHistory(1), Reject("an event"))
    durable = durable_of(jobs_db)
    with psycopg.connect(jobs_db.dsn, autocommit=True) as conn:
        durable.put(conn, "Placed", {"n": -1}, allow_autocommit=True)
    finish(jobs_db, durable)
    listed = json.loads(program("dead-letters", "list", "--json"))
    assert [letter["kind"] for letter in listed] == ["event", "job"]
    assert len(json.loads(program("dead-letters", "list", "--json", "--max", "1"))) == 1
    document = json.loads(program("dead-letters", "discard", "--yes", "--json"))
    assert len(document["discarded"]) == 2
    assert json.loads(program("dead-letters", "list", "--json")) == []


def test_inbox_status_shows_job_counts_by_state_and_running_workers(
    jobs_db: JobDatabase, program: Program
) -> None:
    durable = durable_of(jobs_db)
    assert json.loads(program("inbox", "status", "--json"))["queues"] == []
    with psycopg.connect(jobs_db.dsn, autocommit=True) as conn:
        durable.put_many(conn, [Job("Placed", {"n": n}) for n in (-1, 1)], allow_autocommit=True)
        durable.put(
            conn, "Placed", {"n": 2}, run_at=datetime.now(UTC) + timedelta(days=1), allow_autocommit=True
        )
    with running_workers(durable):
        until(lambda: jobs_db.states() == {"dead": 1, "later": 1})
        [queue] = json.loads(program("inbox", "status", "--json", code=4))["queues"]
        assert (queue["consumer"], queue["workers"]) == ("billing", 1)
        assert {state: n["jobs"] for state, n in queue["states"].items()} == {"dead": 1, "later": 1}
        text = program("inbox", "status", code=4)
    assert "jobs of billing, 1 workers running" in text
    assert "later" in text
