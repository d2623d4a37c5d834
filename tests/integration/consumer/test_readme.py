"""The example in docs/how-to/consume/consume.md is a program: it runs, and does what the text says."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest

from fixtures.consumer import Bench, running
from support import pages
from support.secret_files import from_file
from support.waiting import PATIENCE_SECONDS, until


@pytest.mark.core
def test_consumer_example_from_the_guide_runs_as_written(bench: Bench, tmp_path: Path) -> None:
    code = pages.code("how-to/consume/consume", "python")[0]
    assert sum(1 for line in code.splitlines() if line.strip() and not line.startswith("#")) <= 20
    (tmp_path / "billing.py").write_text(code.replace('"shop.event.order"', f'"{bench.topic}"'))
    bench.run("CREATE TABLE invoice (order_id text, total numeric)")
    for number, total in enumerate((5, 7, -1)):
        event_id = bench.send({"total": total}, kind="OrderPlaced", key=f"o{number}")
        bench.send({"total": total}, kind="OrderPlaced", key=f"o{number}", id=event_id)
    bench.flush()
    folder = Path(sys.executable).parent
    environ = os.environ | {
        "OUTBOX_KAFKA_BOOTSTRAP": bench.server.kafka,
        "BILLING_DSN": bench.dsn,
        "PATH": f"{folder}:{os.environ['PATH']}",
    }
    for line in pages.code("how-to/consume/consume", "sh")[0].splitlines():
        command = line.partition("#")[0].strip()
        if command.startswith("outboxctl inbox"):
            command += f' --dsn "{from_file(bench.dsn)}"'
            subprocess.run(command, shell=True, cwd=tmp_path, env=environ, check=True, capture_output=True)
    child = subprocess.Popen(["outboxctl", "consume", "billing:app"], cwd=tmp_path, env=environ)
    try:
        until(lambda: bench.query("SELECT count(*) FROM inbox") == [(3,)])
    finally:
        child.send_signal(signal.SIGTERM)
        assert child.wait(PATIENCE_SECONDS) == 0
    assert bench.query("SELECT order_id, total FROM invoice ORDER BY 1") == [("o0", 5), ("o1", 7)]


def test_documented_inbox_table_definition_matches_the_real_table(bench: Bench) -> None:
    columns = (
        "SELECT column_name, data_type, is_nullable, column_default, collation_name"
        " FROM information_schema.columns WHERE table_name = %s ORDER BY ordinal_position"
    )
    with psycopg.connect(bench.dsn, autocommit=True) as conn:
        made = conn.execute(columns.encode(), ("inbox",)).fetchall()
        conn.execute("DROP TABLE inbox")
        conn.execute(pages.code("how-to/consume/maintain-the-inbox", "sql")[0].encode())
        assert conn.execute(columns.encode(), ("inbox",)).fetchall() == made


def test_guide_for_starting_without_kafka_runs_a_job_as_written(bench: Bench, tmp_path: Path) -> None:
    page = "how-to/extras/start-without-kafka"
    jobs, application = (
        code.replace('"dbname=shop"', repr(bench.dsn)) for code in pages.code(page, "python")
    )
    init, consume = (
        [sys.executable, str(Path(sys.executable).with_name("outboxctl")), *command.split()[1:]]
        for command in pages.code(page, "sh")
    )
    (tmp_path / "jobs.py").write_text(jobs, "utf-8")
    init[init.index("dbname=shop")] = from_file(bench.dsn)
    subprocess.run(init, cwd=tmp_path, check=True)
    subprocess.run([sys.executable, "-c", application], cwd=tmp_path, check=True)
    with subprocess.Popen(consume, cwd=tmp_path) as worker:
        try:
            until(lambda: bench.query("SELECT * FROM invoice"))
        finally:
            worker.terminate()
    assert bench.query("SELECT * FROM invoice") == [("42", 99)]


def test_the_batch_handlers_of_the_guide_run_as_written(bench: Bench) -> None:
    app = bench.app()
    for code in pages.code("how-to/consume/consume", "python"):
        if code.startswith("@app.batch_handler"):
            exec(code, {"app": app})
    bench.run("CREATE TABLE page_view (page text); CREATE TABLE cart_log (cart text, change text)")
    for kind in ("CartFilled", "PageViewed", "CartEmptied"):
        bench.send({}, kind=kind, key="k")
    bench.flush()

    with running(app):
        until(lambda: app.counters.processed == 3)
    assert bench.query("SELECT * FROM page_view") == [("k",)]
    assert bench.query("SELECT * FROM cart_log") == [("k", "CartFilled"), ("k", "CartEmptied")]
