"""The heartbeat sender on a real server: it survives the server, keeps one session and stops when told."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg import sql

from fixtures.stack import Database, Stack, in_use, run
from local_stack.exports import variables
from local_stack.instance import load
from local_stack.layout import Layout
from outbox_connectors.definition_file import loading
from outbox_pipeline import sql as statements
from outbox_pipeline.servers.postgres import lsn
from outbox_pipeline.watch.actions import heartbeat_sender
from support.harness import Pipeline
from support.waiting import PATIENCE_SECONDS, until

ROOT = Path(__file__).parents[3]
DEFINITION = loading.load(ROOT / "connectors" / "outbox.yaml", {})


class Running:
    """A heartbeat sender in a thread of its own, with what it reported."""

    def __init__(self, conninfo: str, interval_seconds: float = 0.05) -> None:
        with psycopg.connect(conninfo, autocommit=True) as conn:
            conn.execute("DROP TABLE IF EXISTS outbox_heartbeat")
            conn.execute(
                sql.SQL(statements.get("heartbeat_create")).format(table=sql.Identifier("outbox_heartbeat"))
            )
        self.counts = heartbeat_sender.HeartbeatCounts()
        self.reports: list[str] = []
        self.stop = threading.Event()
        self.thread = threading.Thread(target=self._run, args=(conninfo, interval_seconds))

    def _run(self, conninfo: str, interval_seconds: float) -> None:
        heartbeat_sender.run(
            lambda: psycopg.connect(conninfo, autocommit=True, connect_timeout=5, application_name="t"),
            DEFINITION,
            interval_seconds=interval_seconds,
            stopped=self.stop.is_set,
            sleep=lambda seconds: void(self.stop.wait(seconds)),
            clock=time.monotonic,
            report=self.reports.append,
            counts=self.counts,
        )

    def __enter__(self) -> Running:
        self.thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop.set()
        self.thread.join()


def void(_: Any) -> None:
    """Drop a result."""


def test_heartbeats_advance_the_wal_position(database: Database) -> None:
    with database.connect() as conn:
        row = conn.execute("SELECT pg_current_wal_lsn()::text").fetchone()
        assert row is not None
    with Running(database.conninfo) as running:
        until(lambda: running.counts.sent >= 3)
        assert lsn.parse(running.counts.last_lsn) > lsn.parse(row[0])
    assert not running.thread.is_alive()
    assert running.reports == []


def test_heartbeat_sender_uses_one_connection_and_closes_it_when_stopped(database: Database) -> None:
    count = "SELECT count(DISTINCT pid) FROM pg_stat_activity WHERE datname = %s AND application_name = 't'"
    with database.connect() as conn:
        with Running(database.conninfo) as running:
            until(lambda: running.counts.sent >= 5)
            assert conn.execute(count, (database.name,)).fetchone() == (1,)
        until(lambda: conn.execute(count, (database.name,)).fetchone() == (0,))


def test_heartbeat_sender_reconnects_after_its_session_is_terminated(database: Database) -> None:
    with database.connect() as conn, Running(database.conninfo) as running:
        until(lambda: running.counts.sent >= 1)
        conn.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE datname = %s AND application_name = 't'",
            (database.name,),
        )
        until(lambda: running.counts.failed >= 1)
        sent = running.counts.sent
        until(lambda: running.counts.sent >= sent + 2)
    assert len(running.reports) == 2
    assert running.reports[0].startswith("no heartbeat: ")
    assert running.reports[1].startswith("heartbeats have resumed at ")


@pytest.fixture
def own_server() -> Iterator[Stack]:
    """A PostgreSQL that a test may kill."""
    with in_use("test-heartbeat"):
        run("test-heartbeat", "up", "postgres")
        yield Stack("test-heartbeat", variables(load(Layout(), "test-heartbeat")))


@pytest.mark.postgres
@pytest.mark.slow
def test_a_heartbeat_sender_survives_a_killed_server(own_server: Stack) -> None:
    with Running(own_server.conninfo(), interval_seconds=0.2) as running:
        until(lambda: running.counts.sent >= 2)
        own_server.kill("postgres")
        until(lambda: running.counts.failed >= 3)
        sent = running.counts.sent
        own_server.start("postgres")
        until(lambda: running.counts.sent >= sent + 2)
    assert len(running.reports) == 2  # one line for the failure, one for the recovery, however long it took


def outboxctl(database: Database, *arguments: str) -> subprocess.Popen[str]:
    """Run outboxctl against a test's database."""
    environ = {**os.environ, **database.server.environ, "OUTBOX_PG_ADMIN": database.conninfo}
    code = "from outbox_pipeline.cli import main; main()"
    command = [sys.executable, "-c", code, "-f", str(ROOT / "connectors" / "outbox.yaml"), *arguments]
    return subprocess.Popen(
        command, env=environ, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, cwd=ROOT
    )


@pytest.fixture
def registered(own_pipeline: Pipeline) -> Pipeline:
    """A pipeline whose connector `apply` has made, so that it takes heartbeats."""
    assert own_pipeline.run("apply", "--no-wait").code == 0
    return own_pipeline


def test_watch_sends_heartbeats_until_it_is_told_to_stop(registered: Pipeline) -> None:
    child = registered.start("--json", "watch", "--heartbeat-only")
    name = registered.site.definition.connect.connector
    assert child.stderr is not None
    assert child.stderr.readline() == f"sending a heartbeat every 10 s for connector {name}\n"
    with registered.site.database.connect() as conn:
        idle = (
            "SELECT count(*) FROM pg_stat_activity"
            " WHERE application_name = 'outboxctl watch' AND state = 'idle' AND datname = current_database()"
            " AND query LIKE '%outbox_heartbeat%'"
        )
        until(lambda: conn.execute(idle).fetchone() != (0,))
    child.send_signal(signal.SIGINT)
    out, err = child.communicate(timeout=PATIENCE_SECONDS)
    assert child.returncode == 0
    assert err == "stopped\n"
    # The heartbeat may be done on the server and not yet counted here when the signal arrives.
    assert json.loads(out)["failed"] == 0


def test_watch_in_heartbeat_only_mode_sends_one_heartbeat_when_run_once(registered: Pipeline) -> None:
    done = registered.run("watch", "--heartbeat-only", "--once")
    assert (done.code, done.err) == (0, "")
    assert done.out.startswith("heartbeats sent: 1, failed: 0, last at ")


def test_watch_refuses_to_send_a_heartbeat_if_the_connector_does_not_exist(untouched: Pipeline) -> None:
    done = untouched.run("watch", "--heartbeat-only", "--once")
    assert done.code == 7
    assert "no heartbeat is sent: there is no connector" in done.err


def test_heartbeat_only_watch_exits_if_an_untrusted_role_owns_a_pipeline_table(untouched: Pipeline) -> None:
    untouched.sql("CREATE TABLE outbox_replay (); ALTER TABLE outbox_replay OWNER TO pg_monitor")
    done = untouched.run("watch", "--heartbeat-only")
    assert (done.code, "not trusted" in done.err) == (7, True), done.err


def test_watch_once_prints_an_error_when_postgres_is_unreachable(postgres: Stack) -> None:
    gone = Database("shop", "host=127.0.0.1 port=1 user=postgres", postgres)
    out, err = outboxctl(gone, "watch", "--heartbeat-only", "--once").communicate(timeout=PATIENCE_SECONDS)
    assert out == ""
    assert err.startswith("error: PostgreSQL at 127.0.0.1:1: ")
