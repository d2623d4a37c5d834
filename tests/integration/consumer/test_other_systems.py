"""What an application can do on macOS and on Windows, both simulated."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import httpx
import psycopg
import pytest

from fixtures.consumer import Bench
from fixtures.stack import Database
from outbox_consumers.durable import steps
from outbox_consumers.inbox import schema
from support.free_port import free_port
from support.other_systems import MACOS, OUTBOXCTL, WINDOWS, python_on
from support.pages import ROOT
from support.waiting import PATIENCE_SECONDS, until

APPLICATION = """
import os
import outbox_consumers

topic = os.environ["BENCH_TOPIC"]
kafka = {"bootstrap.servers": os.environ["BENCH_KAFKA"], "group.id": topic}
app = outbox_consumers.KIND("billing", kafka=kafka, dsn=os.environ["BENCH_DSN"], topics=[topic])

@app.handler("Placed")
def placed(conn, event):
    conn.execute("INSERT INTO effect (event_id, consumer, n) VALUES (%s, 'billing', 0)", (event.id,))
"""

DJANGO_PROJECT = """
import django, psycopg
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction
from outbox_consumers import Consumer, Event, claim
from outbox_pipeline import outbox

settings.DATABASES["default"]["NAME"] = database = sys.argv[1]
django.setup()
call_command("migrate", verbosity=0, skip_checks=False)
with transaction.atomic():
    event_id = outbox.add(connection, {}, event_type="Placed", aggregate_type="order", aggregate_id=1)

app = Consumer("audit", kafka={"bootstrap.servers": "127.0.0.1:1"}, dsn=f"dbname={database}", topics=["t"])
app.handler("Placed")(lambda conn, event: print(conn.execute("SELECT count(*) FROM outbox").fetchone()[0]))
with psycopg.connect(dbname=database) as conn:
    print([len(claim(conn, "own", [event_id])) for _ in range(2)])
    app.test([Event("Placed", {})], conn)
"""
MANAGE = "from django.core.management import execute_from_command_line; execute_from_command_line()"


@pytest.mark.parametrize(("kind", "ports"), [("DurableInbox", 2), ("Consumer", 1)])
def test_consume_runs_a_single_worker_without_forking_on_macos(
    bench: Bench, tmp_path: Path, kind: str, ports: int
) -> None:
    with psycopg.connect(bench.dsn, autocommit=True) as conn:
        schema.apply(conn, steps())
    (tmp_path / "billing.py").write_text(APPLICATION.replace("KIND", kind))
    bench.send_many(3)

    port = free_port(ports)
    arguments = ["consume", "billing:app", "--workers=3", f"--listen=127.0.0.1:{port}"]
    process = subprocess.Popen(
        [*python_on(MACOS, OUTBOXCTL), *arguments],
        cwd=tmp_path,
        env=os.environ | bench.environ,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        until(lambda: len(bench.effects()) == 3 or process.poll() is not None, "three effects")
        for number in range(ports):
            assert httpx.get(f"http://127.0.0.1:{port + number}/metrics", timeout=PATIENCE_SECONDS).is_success
    finally:
        process.terminate()
        _, log = process.communicate(timeout=PATIENCE_SECONDS)
        print(log)

    assert process.returncode == 0
    assert log.count("one worker instead of 3") == 1


def run_on_windows(program: str, *arguments: str, **environ: str) -> subprocess.CompletedProcess[str]:
    """Run a program in the example project for Django."""
    return subprocess.run(
        [*python_on(WINDOWS, program), *arguments],
        cwd=ROOT / "examples" / "django",
        env={**os.environ, **environ, "DJANGO_SETTINGS_MODULE": "config.settings"},
        capture_output=True,
        text=True,
        timeout=PATIENCE_SECONDS,
    )


def test_django_project_can_migrate_write_events_and_test_handlers_on_windows(database: Database) -> None:
    done = run_on_windows(DJANGO_PROJECT, database.name, **database.server.environ)
    assert (done.returncode, done.stdout) == (0, "[1, 0]\n1\n"), done.stderr


@pytest.mark.parametrize(
    ("program", "arguments"),
    [(OUTBOXCTL, ["status"]), (MANAGE, ["outboxctl", "relay"]), (MANAGE, ["consume", "--skip-checks"])],
    ids=["outboxctl", "manage.py outboxctl", "manage.py consume"],
)
def test_unsupported_commands_on_windows_suggest_wsl_in_a_one_line_error(
    program: str, arguments: list[str]
) -> None:
    done = run_on_windows(program, *arguments)
    assert (done.returncode, done.stderr.count("\n")) == (2, 1), done.stderr
    assert "WSL" in done.stderr
