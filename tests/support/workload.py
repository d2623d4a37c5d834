"""A pipeline with a writer at one end, a consumer at the other, and a ledger of ids from commit to effect."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from enum import StrEnum
from pathlib import Path
from typing import Any

import psycopg
from psycopg import sql

from fixtures.provision import PROGRAM, Pipeline, Site, overlaid, site_document
from fixtures.stack import Database, Stack
from support.effect_ledger import EFFECT_TABLE, Ledger, Writer, read_effects
from support.kafka_tools import kafka_tools
from support.secret_files import from_file
from support.waiting import PATIENCE_SECONDS, until

PROGRAMS = Path(__file__).parents[1] / "programs"
STALL_SECONDS = 20.0  # the operator of a pipeline with transactions looks at its status after this time


class Publisher(StrEnum):
    CONNECTOR = "connector"
    RELAY = "relay"


def create_database(stack: Stack, name: str) -> Database:
    """Create a database on a stack that is reset afterwards."""
    with psycopg.connect(stack.conninfo(), autocommit=True) as conn:
        conn.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name)))
    return Database(name, stack.conninfo(name), stack)


def define_pipeline(database: Database, folder: Path, **sections: Mapping[str, Any]) -> Pipeline:
    """Define a pipeline that is named like its database, for the events of `effect_ledger.Writer`."""
    document = site_document(database.name, database, database.server.environ["OUTBOX_CDC_PASSWORD"])
    document = overlaid(document, {"outbox": {"writers": []}, "kafka": {"aggregates": {"count": {}}}})
    return Pipeline(Site(database, overlaid(document, sections)), folder)


class LedgerPipeline:
    """Runs a consumer, and a relay or a heartbeat sender. None of them may exit by itself."""

    def __init__(
        self, pipeline: Pipeline, publisher: Publisher, *, rate: int, transactions: bool = False
    ) -> None:
        if transactions:
            pipeline = pipeline.changed(connect={"exactly_once": True})
        self.pipeline, self.publisher, self.transactions = pipeline, publisher, transactions
        self.database, self.name = pipeline.site.database, pipeline.site.database.name
        self.effects = self.database  # the consumer's
        self.writer = Writer(self.database.conninfo, rate)
        self.followed: list[str] = []  # the verdicts whose steps were needed
        self._writing: threading.Thread | None = None
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._file = pipeline.folder / f"{self.name}.yaml"
        self._environ = os.environ | {
            "PATH": f"{pipeline.folder / 'bin'}:{PROGRAM.parent}:{os.environ['PATH']}",
            "OUTBOX_KAFKA_BOOTSTRAP": self.database.server.kafka,
            "LEDGER_GROUP": self.name,
            "LEDGER_TOPIC": pipeline.site.definition.kafka.topic_of("count"),
            "PYTHONPATH": str(PROGRAMS),
        }

    # -- the processes

    @contextmanager
    def running(self) -> Iterator[LedgerPipeline]:
        """Provision the pipeline and start its processes, but not its writer."""
        self._file.write_text(json.dumps(self.pipeline.site.document))
        is_relayed = self.publisher is Publisher.RELAY
        self.succeed(*(("relay", "--init") if is_relayed else ("apply", "--no-wait")))
        self.succeed("inbox", "init", "--dsn", from_file(self.effects.conninfo))
        with self.effects.connect() as conn:
            conn.execute(EFFECT_TABLE)
        if self.transactions:
            kafka_tools(self.pipeline.folder / "bin", self.database.server.name)

        try:
            self._start("consume", "ledger_consumer:app")
            self.start_relay() if is_relayed else self._start("watch", "--heartbeat-only")
            yield self
        finally:
            self.writer.stopped.set()
            for process in self._processes.values():
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()

    def succeed(self, *arguments: str) -> None:
        answer = self.pipeline.run(*arguments)
        assert answer.code == 0, answer

    def start_relay(self) -> None:
        self._start("relay")

    @property
    def relay(self) -> subprocess.Popen[bytes]:
        return self._processes["relay"]

    def _start(self, command: str, *arguments: str) -> None:
        with (self.pipeline.folder / f"{self.name}-{command}.log").open("ab") as log:
            self._processes[command] = subprocess.Popen(
                [PROGRAM, "-f", self._file, command, *arguments],
                env=self._environ | {"LEDGER_DSN": self.effects.conninfo},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    # -- the application

    def start_writing(self) -> None:
        self.stop_writing()
        self.writer.stopped.clear()
        self._writing = threading.Thread(target=self.writer.run, daemon=True)
        self._writing.start()

    def stop_writing(self) -> None:
        self.writer.stopped.set()
        if self._writing is not None:
            self._writing.join(PATIENCE_SECONDS)

    # -- the ledger

    def ledger(self) -> Ledger:
        written = frozenset(self.writer.committed.copy())
        with self.effects.connect() as conn:
            return Ledger(written, read_effects(conn))

    def await_effects(self) -> None:
        """Wait until every event that is committed now has taken effect, and check that none did so twice.

        Only a pipeline with transactions may need help: the steps of a critical `status` are then followed.
        Republished events arrive after newer ones, so the order is checked only until that has happened.
        """
        written, stalled_at = self.ledger().missing, time.monotonic() + STALL_SECONDS

        def is_complete() -> bool:
            exited = {name: one.returncode for name, one in self._processes.items() if one.poll() is not None}
            assert not exited, f"see the logs in {self.pipeline.folder}"
            return not written & self.ledger().missing

        def is_complete_or_was_helped() -> bool:
            return is_complete() or (self.transactions and time.monotonic() > stalled_at and self._help())

        for _ in range(5):  # one step can reveal another fault
            until(is_complete_or_was_helped, f"the effects of {self.name}", pause_seconds=1)
            if is_complete():
                break
            stalled_at = time.monotonic() + STALL_SECONDS

        ledger = self.ledger()
        assert (written & ledger.missing, ledger.duplicated) == (set(), 0), self.name
        assert self.followed or not ledger.out_of_order(), self.name

    def _help(self) -> bool:
        """Paste the step of `status` if it is critical, and return whether there was one."""
        status = self.pipeline.run("--json", "status").document()
        commands = status["next_step"]["commands"]
        summary = f"{status['verdict']} ({status['severity']}): {status['cause']}"
        print(
            time.strftime("%X"), f"{self.name}: {len(self.ledger().missing)} missing; {summary}", flush=True
        )
        if status["severity"] != "critical" or not commands:
            time.sleep(5)
            return False

        self.followed.append(status["verdict"])
        done = subprocess.run(
            ["bash", "-c", " && ".join(commands)],
            cwd=self.pipeline.folder,
            env=self._environ,
            capture_output=True,
            text=True,
            check=False,
        )
        print(
            f"{self.name}: the step exits {done.returncode}: {done.stdout.strip() or done.stderr}", flush=True
        )
        return True

    def summary(self) -> str:
        ledger = self.ledger()
        return (
            f"{self.name}: {len(ledger.written):,} written, {len(ledger.missing)} missing, "
            f"{ledger.duplicated} applied twice, {len(ledger.out_of_order())} out of order; "
            f"steps followed: {', '.join(self.followed) or 'none'}"
        )
