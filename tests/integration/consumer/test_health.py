"""What a running consumer shows: health, metrics; and several processes under one parent."""

from __future__ import annotations

import json
import logging
import os
import signal
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

import psycopg
import pytest

from fixtures.consumer import Bench, running, write_effect
from outbox_connectors.errors import Unreachable
from outbox_connectors.shared.service.health_port import open_health_port
from outbox_consumers import Event
from support.named_application import ApplicationCommands
from support.waiting import PATIENCE_SECONDS, until

CONSUMERS = Path(__file__).parents[2] / "programs"


def get(port: int, path: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=PATIENCE_SECONDS) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


@pytest.mark.slow
def test_a_running_consumer_serves_health_and_metrics_over_http(bench: Bench) -> None:
    app = bench.applying()
    bench.send_many(50)
    with open_health_port(app._monitored(), "127.0.0.1", 0) as port:
        assert get(port, "/health")[0] == 503  # it does not run yet
        with running(app):
            until(lambda: app.counters.processed == 50)
            until(lambda: get(port, "/health")[0] == 200)
            document = json.loads(get(port, "/health")[1])
            assert (document["consumer"], document["held"], document["database"]) == ("billing", 0, True)
            until(lambda: get(port, "/metrics")[1].count(f'topic="{bench.topic}"') == 3)
            until(lambda: app.health().lag == 0)
            text = get(port, "/metrics")[1]
        assert 'outbox_consumer_events_total{consumer="billing",outcome="processed"} 50.0' in text
        assert 'outbox_consumer_healthy{consumer="billing"} 1.0' in text
        assert f'partition="0",topic="{bench.topic}"}} 0.0' in text
        assert get(port, "/health")[0] == 503  # it has ended
        assert get(port, "/nowhere")[0] == 404
        with (
            pytest.raises(Unreachable, match="choose another address with --listen"),
            open_health_port(app._monitored(), "127.0.0.1", port),
        ):
            pass


def test_a_hanging_handler_makes_the_consumer_unhealthy(bench: Bench) -> None:
    app = bench.app(kafka={"max.poll.interval.ms": 2000, "session.timeout.ms": 2000})
    go_on = threading.Event()

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        go_on.wait(PATIENCE_SECONDS)
        write_effect(conn, event)

    bench.send_many(1)
    with running(app):
        until(lambda: app.health().healthy)
        until(lambda: not app.health().healthy)
        go_on.set()
        until(lambda: app.counters.processed == 1)
        until(lambda: app.health().healthy)
    bench.applied_once()


def test_consumer_health_reports_blocked_records_and_a_lost_database_connection(bench: Bench) -> None:
    app = bench.app()
    broken = True

    @app.handler("Placed")
    def placed(conn: psycopg.Connection[Any], event: Event) -> None:
        if broken:
            raise RuntimeError
        write_effect(conn, event)

    for n in range(10):
        bench.send({"n": n}, partition=0)
    bench.flush()
    name = bench.database.name
    with running(app), psycopg.connect(bench.server.conninfo(), autocommit=True) as admin:
        until(lambda: app.health().held == 10)
        admin.execute(f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS false'.encode())
        admin.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s", (name,))
        until(lambda: not app.health().database)
        broken = False
        admin.execute(f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS true'.encode())
        until(lambda: app.health().healthy and app.counters.processed == 10)
    bench.applied_once()


@pytest.mark.slow
@pytest.mark.linux
def test_a_killed_consumer_worker_process_is_restarted_without_losing_events(
    bench: Bench, tmp_path: Path
) -> None:
    environ = bench.environ
    command = [
        str(Path(sys.executable).parent / "outboxctl"),
        "consume",
        "effect_consumer:app",
        "--workers",
        "3",
    ]
    log = (tmp_path / "log").open("w")
    parent = subprocess.Popen(command, cwd=CONSUMERS, env=os.environ | environ, stderr=log)

    def workers() -> set[int]:
        return {pid for (pid,) in bench.query("SELECT DISTINCT n FROM effect")}

    def send_until_there_are(count: int) -> None:
        def reached() -> bool:
            for partition in range(bench.partitions):
                bench.send({"n": 0}, key=str(partition), partition=partition)
            bench.flush()
            return len(workers()) >= count

        until(reached)

    try:
        send_until_there_are(3)
        children = subprocess.run(
            ["pgrep", "-P", str(parent.pid)], capture_output=True, text=True, check=True
        ).stdout.split()
        assert len(children) == 3
        os.kill(int(children[0]), signal.SIGKILL)
        send_until_there_are(4)
        until(lambda: len(bench.query("SELECT event_id FROM effect")) == len(bench.sent))
        parent.send_signal(signal.SIGTERM)
        assert parent.wait(PATIENCE_SECONDS) == 0
    finally:
        parent.kill()
        parent.wait()
        log.close()
    bench.applied_once()


@pytest.mark.slow
@pytest.mark.linux
def test_consume_exits_with_the_error_when_its_workers_cannot_start(bench: Bench) -> None:
    environ = bench.environ
    bench.run("DROP TABLE inbox")
    command = [
        str(Path(sys.executable).parent / "outboxctl"),
        "consume",
        "effect_consumer:app",
        "--workers",
        "2",
    ]
    command += ["--log-level", "error"]
    done = subprocess.run(
        command,
        cwd=CONSUMERS,
        env=os.environ | environ,
        capture_output=True,
        text=True,
        timeout=PATIENCE_SECONDS,
        check=False,
    )
    assert done.returncode == 1
    assert "there is no table inbox; run outboxctl inbox init" in done.stderr


@pytest.mark.parametrize(("option", "level"), [("", logging.WARNING), ("--log-level debug", logging.DEBUG)])
def test_a_given_log_level_outranks_that_of_the_application(
    bench: Bench, on_app: ApplicationCommands, caplog, option: str, level: int
) -> None:
    for name in "outbox_connectors", "outbox_consumers":
        caplog.set_level(logging.WARNING, name)  # and restores it afterwards
    bench.run("DROP TABLE inbox")
    on_app(bench.applying(), f"consume billing:app {option}", 1)
    assert logging.getLogger("outbox_consumers").level == level
