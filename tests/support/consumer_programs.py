"""Run a consumer of a bench as a separate program, and read its log."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fixtures.consumer import Bench
from support.waiting import PATIENCE_SECONDS

CONSUME: Final = ("-m", "outbox_pipeline", "consume", "worker:app")
_APP: Final = """
import json, os
from outbox_consumers import Consumer

TOPIC, DSN, EXTRA = os.environ["BENCH_TOPIC"], os.environ["BENCH_DSN"], os.environ.get("KAFKA", "{}")
kafka = {"bootstrap.servers": os.environ["BENCH_KAFKA"], "group.id": TOPIC} | json.loads(EXTRA)
app = Consumer("billing", kafka=kafka, dsn=DSN, topics=[TOPIC])

@app.handler("Placed")
def placed(conn, event):
    conn.execute("INSERT INTO effect (event_id, consumer) VALUES (%s, 'billing')", [event.id])
"""


@dataclass(frozen=True, slots=True)
class ConsumerProgram:
    process: subprocess.Popen[bytes]
    log_file: Path

    @property
    def log(self) -> str:
        return self.log_file.read_text()


@contextmanager
def consumer_program(
    bench: Bench,
    folder: Path,
    arguments: Sequence[str] = CONSUME,
    *,
    code: str = "",
    kafka: dict[str, object] | None = None,
) -> Iterator[ConsumerProgram]:
    """Run Python with `arguments` during the block. `code` is appended to worker.py, which defines `app`."""
    (folder / "worker.py").write_text(_APP + code)
    environ = os.environ | bench.environ | {"KAFKA": json.dumps(kafka or {})}

    with (
        (folder / "log").open("w") as log,
        subprocess.Popen([sys.executable, *arguments], cwd=folder, env=environ, stderr=log) as process,
    ):
        try:
            yield ConsumerProgram(process, folder / "log")
            process.terminate()
            process.wait(PATIENCE_SECONDS)
        finally:
            process.kill()
