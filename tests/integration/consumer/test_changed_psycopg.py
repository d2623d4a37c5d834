"""A later psycopg may rename the undocumented attributes that a handler's connection relies on."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import psycopg
import pytest

from fixtures.consumer import Bench
from outbox_connectors.definition_file import loading
from outbox_connectors.errors import ExitCode
from outbox_pipeline.frameworks import ddl
from support.consumer_programs import consumer_program
from support.pages import ROOT
from support.waiting import PATIENCE_SECONDS, until

pytestmark = pytest.mark.slow

# For each attribute: the modules that have it, and the text that is renamed there.
RENAMED: Final = {
    "_pgconn": ("*cursor*.py", r"\b_pgconn\b"),
    "_prepared": ("*.py", r"(?<=\.)_prepared\b"),
    "result_queue": ("*.py", r"\bresult_queue\b"),
    "lock": ("*.py", r"(?<=\.)lock\b"),
    "wait": (
        "*.py",
        r"(?:(?<=conn\.)|(?<=connection\.)|(?<=self\.)|(?<=    def )|(?<=    async def ))wait\b",
    ),
}
WRITER: Final = """
import psycopg, worker
from outbox_pipeline import outbox

with psycopg.connect(worker.DSN) as conn:
    outbox.add(conn, {}, aggregate_type="order", aggregate_id=1, event_type="Placed")
"""
WITHOUT_THE_CHECK: Final = """
import asyncio, psycopg
from outbox_consumers import RetryStrategy
from outbox_consumers.handlers import psycopg_transaction

psycopg_transaction.require_psycopg_internals = lambda: None
retry = RetryStrategy(max_attempts=2, wait=0.05, exponential_wait=0)
app = Consumer("billing", kafka=kafka, dsn=DSN, topics=[TOPIC], concurrency=6, pool_size=2, retry=retry)

@app.handler("Placed", on_failure="dead_letter")
async def placed(conn, event):
    cursor = conn.cursor()
    await asyncio.sleep(event.data["n"] % 5 / 100)
    await cursor.execute("INSERT INTO effect (event_id, consumer) VALUES (%s, 'billing')", [event.id])
    if event.attempt == 1 and event.data["n"] % 3 == 0:
        await psycopg.AsyncCursor(conn).execute("COMMIT")
        raise LookupError
"""


def install_changed_psycopg(folder: Path, attribute: str) -> None:
    """Put a copy of psycopg without that attribute into the working directory of a program."""
    modules, usage = RENAMED[attribute]
    copy = shutil.copytree(psycopg.__path__[0], folder / "psycopg", ignore=shutil.ignore_patterns("*.pyc"))
    for path in Path(copy).glob(modules):
        path.write_text(re.sub(usage, "renamed", path.read_text()))


@pytest.mark.parametrize("attribute", RENAMED)
def test_incompatible_psycopg_stops_a_consumer_from_starting_but_not_an_outbox_writer(
    bench: Bench, tmp_path: Path, attribute: str
) -> None:
    install_changed_psycopg(tmp_path, attribute)
    bench.send_many(1)

    with consumer_program(bench, tmp_path) as program:
        assert program.process.wait(PATIENCE_SECONDS) == ExitCode.USAGE
    assert f"which lacks {attribute}; upgrade outbox-pipeline, or run pip install 'psycopg<" in program.log
    assert bench.query("TABLE inbox") == []

    bench.run(ddl.outbox_script(loading.load(ROOT / "connectors/outbox.yaml", {})))
    subprocess.run([sys.executable, "-c", WRITER], cwd=tmp_path, env=os.environ | bench.environ, check=True)
    assert len(bench.query("TABLE outbox")) == 1


@pytest.mark.parametrize("attribute", ["_pgconn", "wait"])
def test_async_handlers_apply_no_event_twice_with_an_incompatible_psycopg(
    bench: Bench, tmp_path: Path, attribute: str
) -> None:
    """An event may become a dead letter, but otherwise it has exactly one effect."""
    install_changed_psycopg(tmp_path, attribute)
    bench.send_many(60)

    with consumer_program(bench, tmp_path, code=WITHOUT_THE_CHECK) as program:
        until(lambda: len(bench.query("TABLE inbox")) == 60 or program.process.poll() is not None)

    assert program.process.returncode == 0, program.log[-2000:]
    dead = {event_id for (event_id,) in bench.query("SELECT event_id FROM inbox_dead_letter")}
    bench.sent[:] = set(bench.sent) - dead
    bench.applied_once()
