"""A pipeline with its applications, operated from a shell, and the ledger of its events."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import LiteralString

from local_stack.layout import REPOSITORY
from support import pages
from support.harness import PROGRAM, Pipeline
from support.waiting import PATIENCE_SECONDS, until

WITH_CONNECTOR, WITH_RELAY, FOR_INBOX, AFTERWARDS = pages.code("how-to/change/upgrade", "sh")
PROGRAMS = REPOSITORY / "tests" / "programs"
CONSUMERS = ("billing", "mailing")
TABLES = """
    CREATE TABLE written (id uuid);
    CREATE TABLE effect (consumer text, id uuid, key text, n int, applied serial)
"""
MISSING = """
    SELECT count(*) FROM written CROSS JOIN unnest(ARRAY['billing', 'mailing']) AS consumer
    LEFT JOIN effect USING (id, consumer) WHERE applied IS NULL
"""
REPEATED = "SELECT count(*) - count(DISTINCT (consumer, id)) FROM effect"
OUT_OF_ORDER = """
    SELECT count(*) FROM (
        SELECT n < lag(n) OVER (PARTITION BY key ORDER BY applied) AS late
        FROM effect WHERE consumer = 'billing'
    ) AS effects WHERE late
"""


@dataclass(frozen=True, slots=True)
class Deployment:
    """A pipeline and the environment of its processes."""

    pipeline: Pipeline
    environ: Mapping[str, str]

    @classmethod
    def of(cls, pipeline: Pipeline) -> Deployment:
        site, file = pipeline.site, pipeline.folder / "outbox.yaml"
        file.write_text(json.dumps(site.document), "utf-8")
        own = {
            "PATH": f"{PROGRAM.parent}:{os.environ['PATH']}",
            "PGDATABASE": site.database.name,
            "OUTBOX_FILE": str(file),
            "XDG_STATE_HOME": str(pipeline.folder),
            "UPGRADE_TOPIC": site.definition.kafka.topic_of("order"),
        }
        return cls(pipeline, {**os.environ, **site.database.server.environ, **own})

    def with_variables(self, **variables: str) -> Deployment:
        return Deployment(self.pipeline, {**self.environ, **variables})

    def shell(self, line: str, *, codes: tuple[int, ...] = (0,)) -> str:
        """Run a command line and return its output; it must exit with one of the codes."""
        print(f"$ {line.strip()}", flush=True)
        done = subprocess.run(
            ["bash", "-ec", line], cwd=PROGRAMS, env=self.environ, input="", capture_output=True, text=True
        )
        assert done.returncode in codes, done.stdout + done.stderr
        return done.stdout

    def follow(self, block: str) -> None:
        """Run the commands of the guide. A comment names a further exit code that a command may have."""
        for line in block.splitlines():
            command, _, code = line.partition("# exits ")
            self.shell(command, codes=(0, int(code.split()[0])) if code else (0,))

    def set_up(self, *, relay: bool) -> None:
        self.pipeline.sql(TABLES)
        self.shell("outboxctl apply && outboxctl inbox init --durable")
        if relay:
            self.shell("outboxctl relay --init && outboxctl switch --to relay")

    def write(self, count: int, *, transient: bool = False) -> None:
        self.shell(f"python upgraded_application.py {count}{' transient' * transient}")

    def count(self, query: LiteralString) -> int:
        return int(self.pipeline.sql(query)[0][0])

    @contextmanager
    def consuming(self) -> Iterator[None]:
        commands = [
            [str(PROGRAM), "consume", f"upgraded_application:{name}", "--log-level=error"]
            for name in CONSUMERS
        ]
        processes = [subprocess.Popen(command, cwd=PROGRAMS, env=self.environ) for command in commands]
        try:
            yield
            assert [process.poll() for process in processes] == [None] * len(processes)
        finally:
            for process in processes:
                process.terminate()
                process.wait(PATIENCE_SECONDS)

    def await_effects(self) -> None:
        until(lambda: not self.count(MISSING), "every event has its effects", pause_seconds=0.5)

    def check_ledger(self, *, replayed: int = 0) -> None:
        """Wait for the effects; each must exist once, and no record twice unless it was replayed."""
        self.await_effects()
        ledger = {
            "missing effects": self.count(MISSING),
            "repeated effects": self.count(REPEATED),
            "out of order": self.count(OUT_OF_ORDER),
            "repeated records": json.loads(self.shell("outboxctl audit --json"))["duplicated"] - replayed,
        }
        print("ledger of", self.count("SELECT count(*) FROM written"), "events:", ledger)
        assert set(ledger.values()) == {0}

    def check_health(self) -> None:
        """Nothing differs from the definition, and nothing is critical, such as an open gap."""
        self.shell("outboxctl plan")
        print(self.shell("outboxctl status", codes=(0, 4)).splitlines()[0])
        self.shell("outboxctl doctor", codes=(0, 4))
